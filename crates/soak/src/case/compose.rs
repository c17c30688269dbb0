//! Pure. The stack file of a project. Each service is one line of JSON, which is also YAML.

use serde_json::{Value, json};

use super::project::{Kind, Mode, Mount, Placement, Project, Service, Source};

const SLOT: &str = "{{.Task.Slot}}";

impl Project {
    pub fn stack_file(&self) -> String {
        let mut text = format!("name: {}\nservices:\n", self.name);
        for service in &self.services {
            text += &format!("  {}: {}\n", service.name, self.service(service));
        }
        let is_used = |index: &usize| self.services.iter().any(|service| service.mounts_volume(*index));
        let used: Vec<usize> = (0..self.volumes.len()).filter(is_used).collect();
        if !used.is_empty() {
            text += "volumes:\n";
        }
        for index in used {
            text += &format!("  {}: {}\n", self.volumes[index].key, self.volume(index));
        }
        text
    }

    /// `operator/service.sh` reads the environment.
    fn service(&self, service: &Service) -> Value {
        let accesses = self
            .accesses(service, SLOT)
            .into_iter()
            .map(|access| format!("{},{},{}", if access.writes { "rw" } else { "ro" }, access.directory, access.store));
        let mode = match service.kind {
            Kind::Job => "once",
            Kind::Server | Kind::Sidecar { .. } if service.crashes => "crash",
            Kind::Server | Kind::Sidecar { .. } if service.saves_at_shutdown => "save",
            Kind::Server | Kind::Sidecar { .. } if service.stops_slowly => "slow",
            Kind::Server | Kind::Sidecar { .. } => "serve",
        };
        let mut keys = json!({
            "image": "box:1",
            "command": ["service", mode],
            "environment": {
                "TASK": format!("{} {}.{SLOT} {{{{.Node.Hostname}}}} {}", self.key(service), service.role, service.revision),
                "MODE": mode,
                "STORES": accesses.collect::<Vec<_>>().join(" "),
            },
            "volumes": service.mounts.iter().map(|mount| self.mount(mount)).collect::<Vec<_>>(),
        });
        if self.failover.is_some() {
            keys["environment"]["FSYNC"] = json!("yes");
        }
        match service.kind {
            Kind::Server if service.replicas == 1 => {}
            Kind::Server => keys["deploy"]["replicas"] = json!(service.replicas),
            Kind::Job => keys["deploy"]["mode"] = json!("replicated-job"),
            Kind::Sidecar { .. } => keys["network_mode"] = json!(format!("service:{}", self.leader_of(service).name)),
        }
        let mut constraints = Vec::from_iter(self.spares_first_host.then_some("node.hostname != node1"));
        match service.placement {
            Some(Placement::Pinned) => constraints.push("node.hostname == node2"),
            Some(Placement::Excluded) => constraints.push("node.hostname != node2"),
            Some(Placement::Spread) => keys["deploy"]["placement"]["max_replicas_per_node"] = json!(1),
            Some(Placement::Global) => keys["deploy"]["mode"] = json!("global"),
            None => {}
        }
        if !constraints.is_empty() {
            keys["deploy"]["placement"]["constraints"] = json!(constraints);
        }
        if let Some(dependency) = service.depends_on.and_then(|role| self.with_role(role)) {
            let is_job = dependency.kind == Kind::Job;
            let condition = if is_job { "service_completed_successfully" } else { "service_started" };
            keys["depends_on"][&dependency.name]["condition"] = json!(condition);
        }
        if service.starts_first {
            keys["deploy"]["update_config"]["order"] = json!("start-first");
        }
        if service.pre_start {
            keys["pre_start"] = json!([{"command": ["service", "once"]}]);
        }
        if service.canary {
            keys["x-stack-canary"] = json!(1);
        }
        keys
    }

    fn mount(&self, mount: &Mount) -> String {
        let source = match &mount.source {
            Source::Named(index) => format!("{}:", self.volumes[*index].key),
            Source::Anonymous => String::new(),
            Source::Relative(path) => format!("./{path}:"),
            Source::Absolute(path) => format!("${{WORK}}/{path}:"),
        };
        format!("{source}{}{}", mount.source.target(), if mount.read_only { ":ro" } else { "" })
    }

    fn volume(&self, index: usize) -> Value {
        let (volume, mut keys) = (&self.volumes[index], json!({}));
        if volume.per_replica {
            keys["x-stack-per-replica"] = json!(true);
        }
        if volume.standby && self.can_have_standby(index) {
            keys["x-stack-standby"] = match self.failover {
                None => json!({"every": "2s"}),
                Some(Mode::Rounds) => json!({"failover": "auto", "every": "2s", "max_loss": "2m"}),
                Some(Mode::Sync) => json!({"failover": "auto", "mode": "sync", "size": "128M"}),
            };
        }
        if volume.backup {
            // Only `stack backup run` may write one, so that the operator knows the age of the newest.
            keys["x-stack-backup"] = json!({"schedule": "0 3 29 2 *", "to": "${WORK}/backups"});
        }
        keys
    }
}
