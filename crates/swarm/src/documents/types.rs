//! Pure. The documents of the Swarm API, as clients send and read them. An absent field has its zero value.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Labels, options and variables.
pub type StringMap = BTreeMap<String, String>;

fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The desired state of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub struct ServiceSpec {
    /// Unique in the cluster.
    pub name: String,
    /// The labels. Always serialized, because clients do not check whether the field is present.
    pub labels: StringMap,
    /// The template for each task.
    pub task_template: TaskSpec,
    pub mode: Mode,
    /// The rolling update policy. Durations are in nanoseconds.
    #[serde(skip_serializing_if = "is_empty")]
    pub update_config: Option<UpdateConfig>,
    /// The rollback policy.
    #[serde(skip_serializing_if = "is_empty")]
    pub rollback_config: Option<UpdateConfig>,
    /// Deprecated location of the networks.
    #[serde(skip_serializing_if = "is_empty")]
    pub networks: Vec<NetworkAttachment>,
    /// Published ports.
    #[serde(skip_serializing_if = "is_empty")]
    pub endpoint_spec: Option<EndpointSpec>,
}

/// A task template.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub struct TaskSpec {
    #[serde(skip_serializing_if = "is_empty")]
    pub container_spec: Option<ContainerSpec>,
    /// Used only by plugins.
    #[serde(skip_serializing_if = "is_empty")]
    pub plugin_spec: Option<Value>,
    /// Used only by standalone containers.
    #[serde(skip_serializing_if = "is_empty")]
    pub network_attachment_spec: Option<Value>,
    /// Limits and reservations.
    #[serde(skip_serializing_if = "is_empty")]
    pub resources: Option<Resources>,
    /// When to restart an exited task.
    #[serde(skip_serializing_if = "is_empty")]
    pub restart_policy: Option<RestartPolicy>,
    /// Where the task may run.
    #[serde(skip_serializing_if = "is_empty")]
    pub placement: Option<Placement>,
    /// The attached networks.
    #[serde(skip_serializing_if = "is_empty")]
    pub networks: Vec<NetworkAttachment>,
    /// The log driver.
    #[serde(skip_serializing_if = "is_empty")]
    pub log_driver: Option<Driver>,
    /// Changing this counter forces new tasks.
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
    ContainerSpec {
        /// With or without a digest.
        image: String,
        labels: StringMap,
        /// Replaces the entrypoint.
        command: Vec<String>,
        /// Replaces the command.
        args: Vec<String>,
        hostname: String,
        /// `NAME=VALUE`.
        env: Vec<String>,
        /// The working directory.
        dir: String,
        /// The user to run as.
        user: String,
        groups: Vec<String>,
        /// Security settings.
        privileges: Option<Privileges>,
        /// Whether to run an init process.
        init: Option<bool>,
        /// The signal used to stop the container.
        stop_signal: String,
        /// Whether to allocate a TTY.
        #[serde(rename = "TTY")]
        tty: bool,
        /// Whether to keep stdin open.
        open_stdin: bool,
        /// Whether the root file system is read-only.
        read_only: bool,
        mounts: Vec<Mount>,
        /// In nanoseconds.
        stop_grace_period: Option<i64>,
        /// Overrides the image's health check.
        healthcheck: Option<Healthcheck>,
        /// `ADDRESS NAME`.
        hosts: Vec<String>,
        /// DNS settings.
        #[serde(rename = "DNSConfig")]
        dns_config: Option<DnsConfig>,
        secrets: Vec<SecretReference>,
        configs: Vec<ConfigReference>,
        /// Windows only.
        isolation: String,
        /// Kernel parameters.
        sysctls: StringMap,
        /// Capabilities to add, such as `CAP_NET_ADMIN`.
        capability_add: Vec<String>,
        /// Capabilities to drop, such as `CAP_NET_RAW`.
        capability_drop: Vec<String>,
        ulimits: Vec<Ulimit>,
        /// From -1000 to 1000.
        oom_score_adj: i64,
    }
    /// Security settings.
    Privileges {
        /// Windows only.
        credential_spec: Option<Value>,
        /// SELinux labels.
        #[serde(rename = "SELinuxContext")]
        selinux_context: Option<SelinuxContext>,
        /// The seccomp profile.
        seccomp: Option<Seccomp>,
        /// The AppArmor profile.
        app_armor: Option<AppArmor>,
        /// Prevents gaining privileges through setuid binaries.
        no_new_privileges: bool,
    }
    /// SELinux labels.
    SelinuxContext {
        /// Disables labeling.
        disable: bool,
        user: String,
        role: String,
        r#type: String,
        level: String,
    }
    /// The seccomp profile.
    Seccomp {
        /// `default`, `unconfined` or `custom`.
        mode: String,
        /// The profile, as base64.
        profile: String,
    }
    /// The AppArmor profile.
    AppArmor {
        /// `default` or `disabled`.
        mode: String,
    }
    /// A process resource limit.
    Ulimit {
        /// The limit's name, such as `nofile`.
        name: String,
        /// The enforced limit.
        soft: i64,
        /// The ceiling for the soft limit.
        hard: i64,
    }
    /// DNS settings.
    DnsConfig {
        nameservers: Vec<String>,
        search: Vec<String>,
        /// Resolver options.
        options: Vec<String>,
    }
    /// A health check. Durations are in nanoseconds.
    Healthcheck {
        /// `CMD` with arguments, `CMD-SHELL` with a command line, or `NONE`.
        test: Vec<String>,
        /// Time between probes.
        interval: i64,
        /// Timeout of a single probe.
        timeout: i64,
        /// Failures during this period do not count.
        start_period: i64,
        /// Time between probes during the start period.
        start_interval: i64,
        /// Consecutive failures before the container is unhealthy.
        retries: i64,
    }
    /// A container mount.
    Mount {
        /// `bind`, `volume`, `tmpfs` or `image`.
        r#type: String,
        /// A path, a volume name or an image.
        source: String,
        /// The path in the container.
        target: String,
        read_only: bool,
        /// macOS only.
        consistency: String,
        bind_options: Option<BindOptions>,
        volume_options: Option<VolumeOptions>,
        image_options: Option<ImageOptions>,
        tmpfs_options: Option<TmpfsOptions>,
        /// Options for cluster volumes.
        cluster_options: Option<Value>,
    }
    /// Bind mount options.
    BindOptions {
        /// The mount propagation, such as `rprivate`.
        propagation: String,
        /// Excludes submounts.
        non_recursive: bool,
        /// Creates the path if it is missing.
        create_mountpoint: bool,
        /// Leaves submounts writable.
        read_only_non_recursive: bool,
        /// Fails if submounts cannot be made read-only.
        read_only_force_recursive: bool,
    }
    /// Volume mount options.
    VolumeOptions {
        /// Do not populate an empty volume from the image.
        no_copy: bool,
        labels: StringMap,
        /// The subdirectory to mount.
        subpath: String,
        driver_config: Option<Driver>,
    }
    /// Image mount options.
    ImageOptions {
        /// The subdirectory to mount.
        subpath: String,
    }
    /// tmpfs mount options.
    TmpfsOptions {
        /// In bytes.
        size_bytes: i64,
        /// Permissions.
        mode: u32,
        /// Options as in mount(8).
        options: Vec<Vec<String>>,
    }
    /// A driver and its options.
    Driver {
        name: String,
        options: StringMap,
    }
    /// The file for a secret or config in a container.
    FileTarget {
        /// A path.
        name: String,
        #[serde(rename = "UID")]
        uid: String,
        #[serde(rename = "GID")]
        gid: String,
        /// Permissions.
        mode: u32,
    }
    /// A secret in a container.
    SecretReference {
        /// The target file.
        file: Option<FileTarget>,
        #[serde(rename = "SecretID")]
        secret_id: String,
        secret_name: String,
    }
    /// A config in a container.
    ConfigReference {
        /// The target file.
        file: Option<FileTarget>,
        /// Used only for Windows credential specs.
        runtime: Option<Value>,
        #[serde(rename = "ConfigID")]
        config_id: String,
        config_name: String,
    }
    /// Limits and reservations.
    Resources {
        limits: Option<Amounts>,
        reservations: Option<Amounts>,
        swap_bytes: Option<i64>,
        memory_swappiness: Option<i64>,
    }
    Amounts {
        /// CPUs, in billionths.
        #[serde(rename = "NanoCPUs")]
        nano_cpus: i64,
        memory_bytes: i64,
        /// Number of processes.
        pids: i64,
        /// User-defined resources.
        generic_resources: Vec<Value>,
    }
    /// When to restart an exited task. Durations are in nanoseconds.
    RestartPolicy {
        /// `none`, `on-failure` or `any`.
        condition: String,
        /// Delay before each restart.
        delay: Option<i64>,
        /// Maximum number of restarts.
        max_attempts: Option<u64>,
        /// The window in which attempts are counted.
        window: Option<i64>,
    }
    /// Where tasks may run.
    Placement {
        /// Constraints, such as `node.role == manager`.
        constraints: Vec<String>,
        /// Spread preferences.
        preferences: Vec<Preference>,
        /// Maximum number of replicas per node.
        max_replicas: u64,
        /// The image's platforms, filled in by clients.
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
    /// A placement preference.
    Preference {
        spread: Option<Spread>,
    }
    /// Spreads tasks evenly over the values of a label.
    Spread {
        /// The label to spread over, such as `node.labels.zone`.
        spread_descriptor: String,
    }
    /// A service's network attachment.
    NetworkAttachment {
        /// The network id or name.
        target: String,
        /// Additional DNS names for the service on this network.
        aliases: Vec<String>,
        /// No options are supported.
        driver_opts: StringMap,
    }
    /// The service mode. Exactly one field is set.
    Mode {
        /// A fixed number of tasks.
        replicated: Option<Replicated>,
        /// One task on each node.
        global: Option<Nothing>,
        /// A fixed number of tasks that run to completion.
        replicated_job: Option<ReplicatedJob>,
        /// One task on each node that runs to completion.
        global_job: Option<Nothing>,
    }
    Nothing {}
    /// A number of tasks.
    Replicated {
        /// Defaults to 1.
        replicas: Option<u64>,
    }
    /// A number of tasks that run to completion.
    ReplicatedJob {
        /// Maximum number of tasks that run concurrently.
        max_concurrent: Option<u64>,
        /// Total number of tasks to complete.
        total_completions: Option<u64>,
    }
    /// Published ports.
    EndpointSpec {
        /// `vip` or `dnsrr`.
        mode: String,
        ports: Vec<Port>,
    }
    /// A published port.
    Port {
        name: String,
        /// `tcp`, `udp` or `sctp`.
        protocol: String,
        /// The port in the container.
        target_port: u32,
        /// The port on the hosts. 0 allocates a free one.
        published_port: u32,
        /// `ingress` or `host`.
        publish_mode: String,
    }
}

/// The rolling update policy. Durations are in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "PascalCase")]
pub struct UpdateConfig {
    /// Number of tasks updated at once; 0 means all. Always serialized, because absence would mean 0.
    pub parallelism: u64,
    /// Delay between batches.
    #[serde(skip_serializing_if = "is_empty")]
    pub delay: i64,
    /// `pause`, `continue` or `rollback`.
    #[serde(skip_serializing_if = "is_empty")]
    pub failure_action: String,
    /// How long each updated task is monitored for failure.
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
    fn docker_document_round_trips() {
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
