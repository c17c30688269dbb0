//! Operations during which the daemon is killed.

use serde_json::{Value, json};
use stack_testenv::registry::Registry;
use stack_testenv::root::busybox_tar;

use super::world::{DaemonGone, HostSnapshot, World};

/// An operation on a host.
pub type Step = fn(&Host) -> Result<(), DaemonGone>;

/// One change to a host.
pub struct Scenario {
    pub name: &'static str,
    /// The setup.
    pub before: Step,
    /// The change.
    pub act: Step,
    /// Acceptable outcomes besides "unchanged" and "complete": the states reached by running these steps after the
    /// change.
    pub or: &'static [Step],
    /// Prefixes of snapshot lines that may match neither the before nor the after state.
    pub ignored: &'static [&'static str],
}

/// Files that the first start creates and that the container keeps until it is removed.
const OWN: &[&str] = &[
    "file state/containers/#/exit.json",
    "file state/containers/#/hostname",
    "file state/containers/#/hosts",
    "file state/containers/#/logs",
    "file state/containers/#/resolv.conf",
    "file state/seccomp/#",
    "file state/volumes/#own_anonymous",
    "volume #own_anonymous",
];
/// Downloaded content may remain until the next image removal, which speeds up a retry.
const CONTENT: &[&str] = &["file state/images/blobs/", "file state/images/layers/"];
/// Steps that finished before the crash, and shared files that their containers created.
const STEPS: &[&str] = &["file state/images/blobs/", "file state/images/layers/", "file state/seccomp/#"];
/// Execs may or may not be remembered while their container is running.
const EXECS: &[&str] = &["file run/containers/#/exec"];

const NOTHING: Step = |_| Ok(());

impl Scenario {
    const fn new(name: &'static str, before: Step, act: Step) -> Self {
        Self { name, before, act, or: &[], ignored: &[] }
    }

    const fn or(self, or: &'static [Step]) -> Self {
        Self { or, ..self }
    }

    const fn ignoring(self, ignored: &'static [&'static str]) -> Self {
        Self { ignored, ..self }
    }
}

/// Creating containers.
pub const MAKING: &[Scenario] = &[
    Scenario::new("create", NOTHING, |host| host.create("subject", json!({}))),
    Scenario::new("start", |host| host.create("subject", everything()), |host| host.start("subject"))
        .or(&[|host| host.kill("subject")])
        .ignoring(OWN),
    Scenario::new(
        "start again",
        |host| {
            host.run("subject", everything())?;
            host.kill("subject")
        },
        |host| host.start("subject"),
    )
    .ignoring(OWN),
];

/// Stopping and removing containers.
pub const ENDING: &[Scenario] = &[
    Scenario::new(
        "stop",
        |host| host.run("subject", everything()),
        |host| host.post("/containers/subject/stop?t=10", &Value::Null),
    ),
    Scenario::new(
        "stop one that does not listen",
        |host| host.run("subject", json!({"Cmd": ["sh", "-c", "trap '' TERM; while :; do sleep 0.1; done"]})),
        |host| host.post("/containers/subject/stop?t=0", &Value::Null),
    ),
    Scenario::new(
        "kill",
        |host| host.run("subject", json!({"HostConfig": {"RestartPolicy": {"Name": "unless-stopped"}}})),
        |host| host.kill("subject"),
    )
    // It was killed before the daemon recorded that it should stay stopped.
    .or(&[|host| host.start("subject")]),
    Scenario::new("end", |host| host.create("subject", json!({"Cmd": ["true"]})), |host| host.start("subject"))
        .ignoring(OWN),
    Scenario::new(
        "end of one that goes with it",
        |host| host.run("subject", with(everything(), json!({"AutoRemove": true}))),
        |host| host.kill("subject"),
    ),
    Scenario::new(
        "remove",
        |host| {
            host.run("subject", everything())?;
            host.kill("subject")
        },
        |host| host.request("DELETE", "/containers/subject?v=1"),
    ),
    Scenario::new(
        "remove without its volumes",
        |host| {
            host.run("subject", everything())?;
            host.kill("subject")
        },
        |host| host.request("DELETE", "/containers/subject"),
    ),
    Scenario::new(
        "remove one that runs",
        |host| host.run("subject", everything()),
        |host| host.request("DELETE", "/containers/subject?force=1&v=1"),
    )
    // It was stopped before the daemon recorded its removal.
    .or(&[|host| {
        host.run("subject", everything())?;
        host.kill("subject")
    }]),
];

/// Changing running containers.
pub const CHANGING: &[Scenario] = &[
    Scenario::new(
        "rename",
        |host| host.run("subject", everything()),
        |host| host.post("/containers/subject/rename?name=other", &Value::Null),
    ),
    Scenario::new(
        "update",
        |host| host.run("subject", json!({"HostConfig": {"Memory": 64 << 20}})),
        |host| host.post("/containers/subject/update", &json!({"Memory": 32 << 20, "MemorySwap": 32 << 20})),
    ),
    Scenario::new(
        "pause",
        |host| host.run("subject", json!({})),
        |host| host.post("/containers/subject/pause", &Value::Null),
    ),
    Scenario::new(
        "exec",
        |host| host.run("subject", json!({})),
        |host| {
            let made = host.world.post("/containers/subject/exec", &json!({"Cmd": ["sleep", "10000"]}))?;
            let id = made["Id"].as_str().unwrap();
            host.post(&format!("/exec/{id}/start"), &json!({"Detach": true}))
        },
    )
    .ignoring(EXECS),
    Scenario::new("copy into one that runs", |host| host.run("subject", everything()), Host::copy_in),
    Scenario::new("copy into one that does not", |host| host.create("subject", everything()), Host::copy_in)
        .ignoring(OWN),
    Scenario::new(
        "connect",
        |host| host.run("subject", json!({})),
        |host| host.post("/networks/shared/connect", &json!({"Container": "subject"})),
    ),
    Scenario::new(
        "disconnect",
        |host| host.run("subject", everything()),
        |host| host.post("/networks/shared/disconnect", &json!({"Container": "subject"})),
    ),
];

/// Adding and removing images.
pub const IMAGES: &[Scenario] = &[
    Scenario::new(
        "commit",
        |host| {
            host.run("subject", json!({}))?;
            host.copy_in()
        },
        |host| host.post("/commit?container=subject&repo=committed&tag=1", &Value::Null),
    )
    .ignoring(CONTENT),
    // Finished steps are kept for the next build.
    Scenario::new("build", NOTHING, Host::build).ignoring(STEPS),
    Scenario::new("push", NOTHING, |host| {
        host.post(&format!("/images/{}/push?tag=base", host.repository()), &Value::Null)
    }),
    Scenario::new("pull", NOTHING, |host| {
        host.post(&format!("/images/create?fromImage={}&tag=small", host.repository()), &Value::Null)
    })
    .ignoring(CONTENT),
    Scenario::new(
        "look into an image for the first time",
        |host| {
            let name = format!("{}:small", host.repository());
            host.post(&format!("/images/create?fromImage={}&tag=small", host.repository()), &Value::Null)?;
            host.post("/containers/create?name=subject", &json!({"Image": name, "Cmd": ["small"]}))
        },
        |host| host.request("GET", "/containers/subject/changes"),
    ),
    Scenario::new(
        "remove an image",
        |host| host.post(&format!("/images/create?fromImage={}&tag=small", host.repository()), &Value::Null),
        |host| host.request("DELETE", &format!("/images/{}:small", host.repository())),
    ),
];

/// Adding and removing volumes and networks.
pub const SURROUNDINGS: &[Scenario] = &[
    Scenario::new("make a volume", NOTHING, |host| host.post("/volumes/create", &json!({"Name": "made"}))),
    Scenario::new(
        "remove a volume",
        |host| host.post("/volumes/create", &json!({"Name": "made"})),
        |host| host.request("DELETE", "/volumes/made"),
    ),
    Scenario::new("make a network", NOTHING, |host| host.post("/networks/create", &json!({"Name": "made"}))),
    Scenario::new(
        "remove a network",
        |host| host.post("/networks/create", &json!({"Name": "made"})),
        |host| host.request("DELETE", "/networks/made"),
    ),
    Scenario::new("make a network on a link of the host", NOTHING, |host| host.post("/networks/create", &on_a_link())),
    Scenario::new(
        "start a container on a link of the host",
        |host| {
            host.post("/networks/create", &on_a_link())?;
            host.create("subject", json!({"HostConfig": {"NetworkMode": "made"}}))
        },
        |host| host.start("subject"),
    )
    .or(&[|host| host.kill("subject")])
    .ignoring(OWN),
];

/// Scenarios that run on one host, one after another.
pub struct Group {
    pub name: &'static str,
    pub scenarios: &'static [Scenario],
    /// The crash points they must reach: all with a prefix (`start` for `start.spawned`), or a single one. A single one
    /// takes precedence over another group's prefix.
    pub reaches: &'static [&'static str],
}

pub const GROUPS: [Group; 5] = [
    Group {
        name: "making",
        scenarios: MAKING,
        reaches: &["attach", "create", "filter", "network_record", "record", "snapshot", "start", "volume.mounted"],
    },
    Group {
        name: "ending",
        scenarios: ENDING,
        reaches: &["clear", "detach", "end", "kill", "record.removed", "remove", "snapshot.discarded", "stop"],
    },
    Group {
        name: "changing",
        scenarios: CHANGING,
        reaches: &["connect", "copy", "disconnect", "exec", "joining", "leaving", "pause", "rename", "update"],
    },
    Group { name: "images", scenarios: IMAGES, reaches: &["blob", "commit", "image", "layer", "pull", "push"] },
    Group { name: "surroundings", scenarios: SURROUNDINGS, reaches: &["attach.child", "network", "volume"] },
];

/// A macvlan network on the parent interface that every test host has.
fn on_a_link() -> Value {
    json!({"Name": "made", "Driver": "macvlan", "Options": {"parent": "parent0"}})
}

/// A container with one of everything: networks with and without DNS, a port, all kinds of volumes, and a custom
/// seccomp filter.
fn everything() -> Value {
    json!({
        "Volumes": {"/anonymous": {}},
        "ExposedPorts": {"80/tcp": {}},
        "HostConfig": {
            "NetworkMode": "shared",
            "PortBindings": {"80/tcp": [{"HostPort": "18081"}]},
            "Mounts": [
                {"Type": "volume", "Source": "mounted", "Target": "/mounted"},
                {"Type": "tmpfs", "Target": "/memory"},
            ],
            "CapAdd": ["SYS_TIME"],
        },
    })
}

fn with(mut config: Value, host_config: Value) -> Value {
    config["HostConfig"].as_object_mut().unwrap().extend(host_config.as_object().unwrap().clone());
    config
}

/// A test host with a registry and the fixtures that every scenario may use.
pub struct Host {
    pub world: World,
    registry: Registry,
    /// A container that no scenario touches.
    bystander: i64,
    /// The baseline snapshot.
    pub clean: HostSnapshot,
}

impl Host {
    pub fn make(name: &str) -> Self {
        let world = World::make(name);
        let registry = Registry::start().unwrap();
        let mut host = Self { world, registry, bystander: 0, clean: HostSnapshot::default() };
        host.set_up().expect("nobody kills the daemon yet");
        host
    }

    fn set_up(&mut self) -> Result<(), DaemonGone> {
        let mut small = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(5);
        header.set_mode(0o644);
        small.append_data(&mut header, "small", &b"small"[..]).unwrap();
        for (name, archive) in [("base", busybox_tar()), ("small", small.into_inner().unwrap())] {
            let path = format!("/images/create?fromSrc=-&repo={}&tag={name}", self.repository());
            self.world.request("POST", &path, Some(("application/x-tar", &archive)))?;
        }
        self.post(&format!("/images/{}/push?tag=small", self.repository()), &Value::Null)?;
        self.request("DELETE", &format!("/images/{}:small", self.repository()))?;
        self.post("/networks/create", &json!({"Name": "shared"}))?;
        let mounted = json!({"type": "tmpfs", "device": "tmpfs"});
        self.post("/volumes/create", &json!({"Name": "mounted", "DriverOpts": mounted}))?;
        self.run("bystander", with(json!({"HostConfig": {}}), json!({"NetworkMode": "shared"})))?;
        // Create the objects that are made once and then kept, such as the default network.
        self.run("subject", json!({}))?;
        self.bystander = self.world.pid("bystander");
        self.clear();
        self.clean = self.world.at_rest();
        Ok(())
    }

    pub fn repository(&self) -> String {
        format!("{}/app", self.registry.address())
    }

    pub fn is_bystander_untouched(&self) -> bool {
        self.world.pid("bystander") == self.bystander
            && std::path::Path::new(&format!("/proc/{}", self.bystander)).exists()
    }

    /// Removes everything that a scenario created.
    pub fn clear(&self) {
        let names = |path: &str, list: &str, key: &str| -> Vec<String> {
            let response = self.world.get(path);
            let all = if list.is_empty() { &response } else { &response[list] };
            all.as_array().unwrap().iter().map(|one| one[key].as_str().unwrap().to_owned()).collect()
        };
        for container in self.world.get("/containers/json?all=1").as_array().unwrap() {
            if container["Names"][0] != "/bystander" {
                self.world.delete(&format!("/containers/{}?force=1&v=1", container["Id"].as_str().unwrap()));
            }
        }
        for volume in names("/volumes", "Volumes", "Name").iter().filter(|name| *name != "mounted") {
            self.world.delete(&format!("/volumes/{volume}"));
        }
        self.world.delete("/networks/made");
        for image in self.world.get("/images/json?all=1").as_array().unwrap() {
            if !image["RepoTags"].to_string().contains(":base") {
                self.world.delete(&format!("/images/{}?force=1", image["Id"].as_str().unwrap()));
            }
        }
        self.world.request("POST", "/build/prune", None).expect("the daemon runs");
        self.world.request("POST", "/images/prune", None).expect("the daemon runs");
        // A compiled filter is cached for the next container that needs it.
        for filter in std::fs::read_dir(self.world.path().join("state/seccomp")).into_iter().flatten() {
            std::fs::remove_file(filter.unwrap().path()).unwrap();
        }
    }

    pub fn post(&self, path: &str, body: &Value) -> Result<(), DaemonGone> {
        self.world.post(path, body).map(drop)
    }

    pub fn request(&self, method: &str, path: &str) -> Result<(), DaemonGone> {
        self.world.request(method, path, None).map(drop)
    }

    pub fn create(&self, name: &str, mut config: Value) -> Result<(), DaemonGone> {
        config["Image"] = json!(format!("{}:base", self.repository()));
        if config["Cmd"].is_null() {
            config["Cmd"] = json!(["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 0.1; done"]);
        }
        self.post(&format!("/containers/create?name={name}"), &config)
    }

    pub fn start(&self, name: &str) -> Result<(), DaemonGone> {
        self.post(&format!("/containers/{name}/start"), &Value::Null)
    }

    pub fn run(&self, name: &str, config: Value) -> Result<(), DaemonGone> {
        self.create(name, config)?;
        self.start(name)
    }

    /// Kills a container and waits for it to exit.
    fn kill(&self, name: &str) -> Result<(), DaemonGone> {
        self.post(&format!("/containers/{name}/kill"), &Value::Null)?;
        let path = format!("/containers/{name}/wait");
        match self.world.ask("POST", &path, None) {
            // It may have been auto-removed on exit.
            Ok(_) => Ok(()),
            Err(error) => Err(DaemonGone(error.to_string())),
        }
    }

    fn build(&self) -> Result<(), DaemonGone> {
        let dockerfile =
            format!("FROM {}:base\nCOPY file /file\nRUN cat /file >/made\nCOPY file /made\n", self.repository());
        let mut archive = tar::Builder::new(Vec::new());
        for (name, text) in [("Dockerfile", dockerfile.as_str()), ("file", "text")] {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len().try_into().unwrap());
            header.set_mode(0o644);
            archive.append_data(&mut header, name, text.as_bytes()).unwrap();
        }
        let archive = archive.into_inner().unwrap();
        self.world.request("POST", "/build?t=built", Some(("application/x-tar", &archive))).map(drop)
    }

    fn copy_in(&self) -> Result<(), DaemonGone> {
        let mut archive = tar::Builder::new(Vec::new());
        for number in 0..20 {
            let mut header = tar::Header::new_gnu();
            header.set_size(4);
            header.set_mode(0o644);
            archive.append_data(&mut header, format!("file{number}"), &b"text"[..]).unwrap();
        }
        let archive = archive.into_inner().unwrap();
        self.world.request("PUT", "/containers/subject/archive?path=/", Some(("application/x-tar", &archive))).map(drop)
    }
}
