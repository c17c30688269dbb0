//! Pure. The documents of Swarm's half of the API, as clients send and read them. An absent field is its zero value.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Labels, options and variables.
pub type Words = BTreeMap<String, String>;

fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What a service is to be.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub struct ServiceSpec {
    /// Unique in the cluster.
    pub name: String,
    /// Of the service. Always written: clients look into it without asking.
    pub labels: Words,
    /// What each task runs.
    pub task_template: TaskSpec,
    /// How many tasks.
    pub mode: Mode,
    /// How a change reaches the tasks.
    #[serde(skip_serializing_if = "is_empty")]
    pub update_config: Option<UpdateConfig>,
    /// How a failed change is undone.
    #[serde(skip_serializing_if = "is_empty")]
    pub rollback_config: Option<UpdateConfig>,
    /// The former place of the networks.
    #[serde(skip_serializing_if = "is_empty")]
    pub networks: Vec<NetworkAttachment>,
    /// Published ports.
    #[serde(skip_serializing_if = "is_empty")]
    pub endpoint_spec: Option<EndpointSpec>,
}

/// What a task runs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub struct TaskSpec {
    /// The container.
    #[serde(skip_serializing_if = "is_empty")]
    pub container_spec: Option<ContainerSpec>,
    /// Of plugins.
    #[serde(skip_serializing_if = "is_empty")]
    pub plugin_spec: Option<Value>,
    /// Of containers that are no tasks.
    #[serde(skip_serializing_if = "is_empty")]
    pub network_attachment_spec: Option<Value>,
    /// Limits and reservations.
    #[serde(skip_serializing_if = "is_empty")]
    pub resources: Option<Resources>,
    /// After an end.
    #[serde(skip_serializing_if = "is_empty")]
    pub restart_policy: Option<RestartPolicy>,
    /// Where it may run.
    #[serde(skip_serializing_if = "is_empty")]
    pub placement: Option<Placement>,
    /// The networks that it is on.
    #[serde(skip_serializing_if = "is_empty")]
    pub networks: Vec<NetworkAttachment>,
    /// Where its output goes.
    #[serde(skip_serializing_if = "is_empty")]
    pub log_driver: Option<Driver>,
    /// Another number means new tasks.
    pub force_update: u64,
    /// `container`.
    #[serde(skip_serializing_if = "is_empty")]
    pub runtime: String,
}

macro_rules! documents {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $kind:ty,)* })*) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
            #[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
            pub struct $name {
                $($(#[$field_doc])* #[serde(skip_serializing_if = "is_empty")] pub $field: $kind,)*
            }
        )*
    };
}

documents! {
    /// A container.
    ContainerSpec {
        /// With or without a digest.
        image: String,
        /// Of the container.
        labels: Words,
        /// Replaces the entrypoint.
        command: Vec<String>,
        /// Replaces the command.
        args: Vec<String>,
        /// Its host name.
        hostname: String,
        /// `NAME=VALUE`.
        env: Vec<String>,
        /// The working directory.
        dir: String,
        /// Who it runs as.
        user: String,
        /// Further groups.
        groups: Vec<String>,
        /// Security settings.
        privileges: Option<Privileges>,
        /// Whether an init process runs.
        init: Option<bool>,
        /// The signal that asks it to end.
        stop_signal: String,
        /// It has a terminal.
        #[serde(rename = "TTY")]
        tty: bool,
        /// Its standard input stays open.
        open_stdin: bool,
        /// Its root file system cannot be written to.
        read_only: bool,
        /// File systems.
        mounts: Vec<Mount>,
        /// In nanoseconds.
        stop_grace_period: Option<i64>,
        /// Replaces the image's.
        healthcheck: Option<Healthcheck>,
        /// `ADDRESS NAME`.
        hosts: Vec<String>,
        /// Name servers.
        #[serde(rename = "DNSConfig")]
        dns_config: Option<DnsConfig>,
        /// Secrets.
        secrets: Vec<SecretReference>,
        /// Configs.
        configs: Vec<ConfigReference>,
        /// Of Windows.
        isolation: String,
        /// Kernel parameters.
        sysctls: Words,
        /// `CAP_NET_ADMIN`.
        capability_add: Vec<String>,
        /// `CAP_NET_RAW`.
        capability_drop: Vec<String>,
        /// Limits of processes.
        ulimits: Vec<Ulimit>,
        /// From -1000 to 1000.
        oom_score_adj: i64,
    }
    /// Security settings.
    Privileges {
        /// Of Windows.
        credential_spec: Option<Value>,
        /// Labels of SELinux.
        #[serde(rename = "SELinuxContext")]
        selinux_context: Option<SelinuxContext>,
        /// Filter of system calls.
        seccomp: Option<Seccomp>,
        /// Profile of AppArmor.
        app_armor: Option<AppArmor>,
        /// A setuid program gains nothing.
        no_new_privileges: bool,
    }
    /// Labels of SELinux.
    SelinuxContext {
        /// No label.
        disable: bool,
        /// The user.
        user: String,
        /// The role.
        role: String,
        /// The type.
        r#type: String,
        /// The level.
        level: String,
    }
    /// Filter of system calls.
    Seccomp {
        /// `default`, `unconfined` or `custom`.
        mode: String,
        /// The profile, as base64.
        profile: String,
    }
    /// Profile of AppArmor.
    AppArmor {
        /// `default` or `disabled`.
        mode: String,
    }
    /// A limit of processes.
    Ulimit {
        /// `nofile`.
        name: String,
        /// The limit that counts.
        soft: i64,
        /// The highest that the process may set.
        hard: i64,
    }
    /// Name servers.
    DnsConfig {
        /// Addresses.
        nameservers: Vec<String>,
        /// Domains.
        search: Vec<String>,
        /// Of the resolver.
        options: Vec<String>,
    }
    /// A health check. Times in nanoseconds.
    Healthcheck {
        /// `CMD` and arguments, `CMD-SHELL` and a line, or `NONE`.
        test: Vec<String>,
        /// Between two probes.
        interval: i64,
        /// Of one probe.
        timeout: i64,
        /// Failures in it do not count.
        start_period: i64,
        /// Between two probes in the start period.
        start_interval: i64,
        /// Failures in a row.
        retries: i64,
    }
    /// A file system in a container.
    Mount {
        /// `bind`, `volume`, `tmpfs` or `image`.
        r#type: String,
        /// A path, the name of a volume, or an image.
        source: String,
        /// In the container.
        target: String,
        /// It cannot be written to.
        read_only: bool,
        /// Of macOS.
        consistency: String,
        /// Of paths.
        bind_options: Option<BindOptions>,
        /// Of volumes.
        volume_options: Option<VolumeOptions>,
        /// Of images.
        image_options: Option<ImageOptions>,
        /// Of memory.
        tmpfs_options: Option<TmpfsOptions>,
        /// Of volumes of the cluster.
        cluster_options: Option<Value>,
    }
    /// Options of a path of the host.
    BindOptions {
        /// `rprivate`.
        propagation: String,
        /// Without the mounts below it.
        non_recursive: bool,
        /// A missing path is made.
        create_mountpoint: bool,
        /// Mounts below it can be written to.
        read_only_non_recursive: bool,
        /// Refused where mounts below it could be written to.
        read_only_force_recursive: bool,
    }
    /// Options of a volume.
    VolumeOptions {
        /// An empty one stays empty.
        no_copy: bool,
        /// Of the volume.
        labels: Words,
        /// A directory in it.
        subpath: String,
        /// Its driver.
        driver_config: Option<Driver>,
    }
    /// Options of an image.
    ImageOptions {
        /// A directory in it.
        subpath: String,
    }
    /// Options of memory.
    TmpfsOptions {
        /// In bytes.
        size_bytes: i64,
        /// Permissions.
        mode: u32,
        /// As mount(8) has them.
        options: Vec<Vec<String>>,
    }
    /// A driver and its options.
    Driver {
        /// Its name.
        name: String,
        /// Its options.
        options: Words,
    }
    /// Where a secret or config is in a container.
    FileTarget {
        /// A path.
        name: String,
        /// The owner.
        #[serde(rename = "UID")]
        uid: String,
        /// The group.
        #[serde(rename = "GID")]
        gid: String,
        /// Permissions.
        mode: u32,
    }
    /// A secret in a container.
    SecretReference {
        /// Its place.
        file: Option<FileTarget>,
        /// Its id.
        #[serde(rename = "SecretID")]
        secret_id: String,
        /// Its name.
        secret_name: String,
    }
    /// A config in a container.
    ConfigReference {
        /// Its place.
        file: Option<FileTarget>,
        /// Only the credentials of Windows are read from it.
        runtime: Option<Value>,
        /// Its id.
        #[serde(rename = "ConfigID")]
        config_id: String,
        /// Its name.
        config_name: String,
    }
    /// Limits and reservations.
    Resources {
        /// The most.
        limits: Option<Amounts>,
        /// Kept free.
        reservations: Option<Amounts>,
        /// Swap space.
        swap_bytes: Option<i64>,
        /// Readiness to swap.
        memory_swappiness: Option<i64>,
    }
    /// Amounts of resources.
    Amounts {
        /// Processors, in billionths.
        #[serde(rename = "NanoCPUs")]
        nano_cpus: i64,
        /// Memory.
        memory_bytes: i64,
        /// Processes.
        pids: i64,
        /// Counted by the user.
        generic_resources: Vec<Value>,
    }
    /// After an end. Times in nanoseconds.
    RestartPolicy {
        /// `none`, `on-failure` or `any`.
        condition: String,
        /// Before the next start.
        delay: Option<i64>,
        /// The most starts.
        max_attempts: Option<u64>,
        /// In which attempts count.
        window: Option<i64>,
    }
    /// Where tasks may run.
    Placement {
        /// `node.role == manager`.
        constraints: Vec<String>,
        /// Even distribution.
        preferences: Vec<Preference>,
        /// On one node.
        max_replicas: u64,
        /// Of the image; written by clients.
        platforms: Vec<Platform>,
    }
    /// A platform that tasks may run on.
    Platform {
        /// `amd64`, `x86_64`.
        architecture: String,
        /// `linux`.
        #[serde(rename = "OS")]
        os: String,
    }
    /// Even distribution.
    Preference {
        /// Over the values of a label.
        spread: Option<Spread>,
    }
    /// Even distribution over the values of a label.
    Spread {
        /// `node.labels.zone`.
        spread_descriptor: String,
    }
    /// A network of a service.
    NetworkAttachment {
        /// Its id or name.
        target: String,
        /// Further names of the service there.
        aliases: Vec<String>,
        /// None are known.
        driver_opts: Words,
    }
    /// How many tasks. One of these is given.
    Mode {
        /// A number.
        replicated: Option<Replicated>,
        /// One on each node.
        global: Option<Nothing>,
        /// A number that runs to completion.
        replicated_job: Option<ReplicatedJob>,
        /// One on each node that runs to completion.
        global_job: Option<Nothing>,
    }
    /// An empty document.
    Nothing {}
    /// A number of tasks.
    Replicated {
        /// One, if nothing is said.
        replicas: Option<u64>,
    }
    /// A number of tasks that run to completion.
    ReplicatedJob {
        /// At once.
        max_concurrent: Option<u64>,
        /// In total.
        total_completions: Option<u64>,
    }
    /// Published ports.
    EndpointSpec {
        /// `vip` or `dnsrr`.
        mode: String,
        /// The ports.
        ports: Vec<Port>,
    }
    /// A published port.
    Port {
        /// For people.
        name: String,
        /// `tcp`, `udp` or `sctp`.
        protocol: String,
        /// In the container.
        target_port: u32,
        /// On the hosts; 0: a free one.
        published_port: u32,
        /// `ingress` or `host`.
        publish_mode: String,
    }
}

/// How a change reaches the tasks. Times in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub struct UpdateConfig {
    /// Tasks at once; 0 is all. It is always written: its absence would be 0.
    pub parallelism: u64,
    /// Between two batches.
    #[serde(skip_serializing_if = "is_empty")]
    pub delay: i64,
    /// `pause`, `continue` or `rollback`.
    #[serde(skip_serializing_if = "is_empty")]
    pub failure_action: String,
    /// A failure in this time counts.
    #[serde(skip_serializing_if = "is_empty")]
    pub monitor: i64,
    /// From 0 to 1.
    pub max_failure_ratio: f64,
    /// `stop-first` or `start-first`.
    #[serde(skip_serializing_if = "is_empty")]
    pub order: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use stack_docker_api::decode::json;

    #[test]
    fn a_document_of_docker_is_read_and_written_again() {
        let text = r#"{"Name":"web","Labels":{"a":"b"},"TaskTemplate":{"ContainerSpec":{"Image":"x:1","Privileges":{"CredentialSpec":null,
            "SELinuxContext":null,"NoNewPrivileges":true},"TTY":true},"ForceUpdate":0,"Runtime":"container"},
            "Mode":{"Replicated":{"Replicas":2}},"EndpointSpec":{"Mode":"vip"}}"#;
        let spec: ServiceSpec = json::read(text.as_bytes()).unwrap();
        assert_eq!(spec.mode.replicated.as_ref().and_then(|mode| mode.replicas), Some(2));
        let again: ServiceSpec = json::read(&serde_json::to_vec(&spec).unwrap()).unwrap();
        assert_eq!(again, spec);
        let global: ServiceSpec = json::read(br#"{"Mode":{"Global":{}}}"#).unwrap();
        assert_eq!(serde_json::to_value(&global.mode).unwrap(), serde_json::json!({"Global": {}}));
        let wrong = json::read::<ServiceSpec>(br#"{"TaskTemplate":{"Colour":"red"}}"#).unwrap_err().to_string();
        assert!(wrong.contains("Colour"), "{wrong}");
    }
}
