//! Pure. The options and commands of sequences. No result may depend on timing.

use super::{Action, Command, Program, Sequence};
use crate::random::Random;

/// Only a few targets, so that mounts overlap with each other, with links, and with the generated files.
const TARGETS: &str = "«/data¦/data/sub¦/mnt¦/mnt/sub¦/new/deep¦@RUN@¦/tmp¦/srv¦/etc»";

const USER: &str = r#"User="«app¦1000¦1234¦app:staff¦5:6¦root¦0:50¦nobody¦«missing¦app:missing¦:50¦app:»»""#;
const ENV: &str = r#"Env=["«A=1¦A=¦A=b=c d¦BASE¦BASE=own¦HOME=¦HOME=/h¦PATH=/bin¦HOSTNAME=h¦TERM=vt100»"]"#;
const WORKING_DIR: &str =
    r#"WorkingDir="«/data¦/root/app¦/new/dir¦/var/run¦/tmp/¦/mnt/sub¦«relative¦/etc/passwd¦/srv/w»»""#;

const CONFIG: &[&str] = &[
    USER,
    USER,
    ENV,
    ENV,
    WORKING_DIR,
    r#"Hostname="«web¦mail.example.test»""#,
    r#"Domainname="domain.test""#,
    "«Tty¦OpenStdin»=true",
    r#"Labels={"«a¦b.c»":"«¦1»"}"#,
    r#"ExposedPorts={"«80/tcp¦53/udp»":{}}"#,
    r#"StopSignal="«SIGINT¦USR1¦15¦SIGKILL¦«SIGTERM¦NOTHING»»""#,
    "StopTimeout=«-1¦100»",
    r#"Healthcheck={"Test":«["NONE"]¦["CMD","true"]»,"Interval":3600000000000}"#,
];

/// Fields of `HostConfig`.
const HOST_CONFIG: &[&str] = &[
    "«ReadonlyRootfs¦ReadonlyRootfs¦Privileged¦AutoRemove»=true",
    r#"Cap«Add¦Drop»=["«NET_ADMIN¦CAP_CHOWN¦net_raw¦DAC_OVERRIDE¦SYS_PTRACE»"]"#,
    r#"CapDrop=["ALL"]"#,
    r#"SecurityOpt=["«no-new-privileges¦no-new-privileges=false¦seccomp=unconfined»"]"#,
    r#"GroupAdd=["«staff¦77¦wheel¦0»"]"#,
    r#"Ulimits=[{"Name":"«nofile¦core»","Soft":«512¦1024»,"Hard":1024}]"#,
    r#"Sysctls={"«kernel.msgmax¦net.core.somaxconn¦net.ipv4.ip_unprivileged_port_start»":"2000"}"#,
    r#"ExtraHosts=["«db:192.0.2.7¦six:2001:db8::1¦db:192.0.2.8»"]"#,
    r#"«Dns=["192.0.2.1"]¦DnsSearch=["«a.test¦.»"]¦DnsOptions=["«ndots:2¦rotate»"]»"#,
    "«ShmSize=1048576¦OomScoreAdj=500»",
    r#"«IpcMode="«none¦shareable¦private»"¦UTSMode="host"¦PidMode="host"¦CgroupnsMode="private"»"#,
    r#"Devices=[{"PathOnHost":"/dev/zero","PathInContainer":"«/dev/own¦/mnt/zero»","CgroupPermissions":"«r¦rwm»"}]"#,
    r#"«MaskedPaths¦ReadonlyPaths»=[«¦"/data"¦"/etc/group"»]"#,
    r#"LogConfig={"Type":"«local¦json-file»","Config":{"max-size":"1m"}}"#,
];

/// Fields of `HostConfig` that `docker update` also accepts.
const RESOURCES: &[&str] = &[
    "Memory=«67108864¦134217728¦«1000¦268435456»»",
    "«MemorySwap=«-1¦268435456»¦MemoryReservation=«33554432¦100663296»»",
    "«CpuShares=2048¦NanoCpus=900000000¦CpuQuota=«80000¦-1»»",
    r#"CpusetCpus="0""#,
    "PidsLimit=«100¦200¦-1¦0»",
    r#"RestartPolicy=«{"Name":"no"}¦{"Name":"on-failure","MaximumRetryCount":1}»"#,
];

const MOUNTS: &[&str] = &[
    r#"Volumes={"@TARGET@":{}}"#,
    r#"HostConfig.Binds=["@CASE@-volume:@TARGET@«¦:ro¦:nocopy»"]"#,
    r#"HostConfig.Binds=["@HOST@/«directory¦missing»:@TARGET@«¦/¦:ro»"]"#,
    r#"HostConfig.Binds=["@HOST@/file:«@RUN@/file¦/data/seed¦/mnt/file¦/etc/hosts»«¦:ro»"]"#,
    r#"HostConfig.Tmpfs={"@TARGET@":"«¦¦size=1m¦exec¦ro¦uid=1000,gid=50¦mode=700»"}"#,
    r#"HostConfig.Mounts=[{"Type":"tmpfs","Target":"@TARGET@"«¦,"TmpfsOptions":{"SizeBytes":1048576}»}]"#,
    r#"HostConfig.Mounts=[{"Type":"volume","Target":"@TARGET@"«¦,"Source":"@CASE@-other"«¦,"ReadOnly":true»¦,"VolumeOptions":{"NoCopy":true}»}]"#,
    r#"HostConfig.Mounts=[{"Type":"bind","Target":"@TARGET@","Source":"@HOST@/«directory¦directory¦directory¦absent»"«¦,"ReadOnly":true»}]"#,
];

/// Only for long-running programs. Others would restart forever or race with their health check.
const FOR_SERVERS: &[&str] = &[
    r#"HostConfig.RestartPolicy={"Name":"«always¦unless-stopped»"}"#,
    r#"Healthcheck={"Test":["CMD","/bin/true"],"Interval":3600000000000,"StartPeriod":3600000000000,"StartInterval":50000000}"#,
];

const FOR_SECOND: &[&str] = &[
    r#"HostConfig.VolumesFrom=["@CASE@-a«¦:ro»"]"#,
    r#"HostConfig.«NetworkMode¦NetworkMode¦IpcMode»="container:@CASE@-a""#,
];

const SCRIPTS: &[&str] = &[
    "echo new >«/data/new¦/tmp/new¦/data/seed¦/mnt/new¦/run/new¦/srv/new»",
    "«rm -r /data/seed /usr/lib¦chmod 700 /srv¦mkdir -p /new/made¦mv /home /tmp/home»",
    "echo out; echo error >&2; exit 5",
    "echo '192.0.2.9 added' >>/etc/hosts",
    "kill -«KILL¦TERM» $$",
];

const REQUESTS: &[(&str, &str)] = &[
    ("start", "POST /containers/@ID@/start"),
    ("start", "POST /containers/@ID@/start"),
    ("pause", "POST /containers/@ID@/pause"),
    ("unpause", "POST /containers/@ID@/unpause"),
    ("rm", "DELETE /containers/@ID@«¦¦?v=1¦?force=1»"),
    ("rename", "POST /containers/@ID@/rename?name=@CASE@-«new¦new¦a¦b¦in/valid»"),
    ("diff", "GET /containers/@ID@/changes"),
    ("wait", "POST /containers/@ID@/wait"),
    ("resize", "POST /containers/@ID@/resize?w=90&h=30"),
    (
        "cp-out",
        "GET /containers/@ID@/archive?path=«/data¦/data/.¦/data/seed¦/lib¦/lib/¦/mnt¦/new¦/tmp¦/data/seed/¦/etc/hostname»",
    ),
    ("ps", "GET /containers/json?«all=1&¦»filters=%7B%22id%22:%5B%22@ID@%22%5D%7D"),
    ("volume-rm", "DELETE /volumes/@CASE@-volume"),
];

pub fn sequence(random: &mut Random) -> Sequence {
    let containers: &[char] = if random.percent(15) { &['a', 'b'] } else { &['a'] };
    let mut commands = Vec::new();
    // Use one spelling per sequence, because Docker mounts /var/run and /run/file in random order.
    let run = random.pick(&["/run", "/run", "/var/run"]);
    for &container in containers {
        commands.push(create(random, container, run));
        if random.percent(88) {
            commands.push(Command { container, action: request(random, REQUESTS[0]), options: Vec::new() });
        }
    }
    for _ in 0..2 + random.below(6) {
        let (action, options) = action(random);
        commands.push(Command { container: random.pick(containers), action, options });
    }
    Sequence { commands }
}

fn create(random: &mut Random, container: char, run: &str) -> Command {
    let program = match random.below(20) {
        0..13 => Program::Server,
        13..16 => Program::IgnoresSignals,
        16..19 => Program::Exits(random.pick(&[0, 3])),
        _ => Program::Broken(random.pick(&["missing", "/bin/missing", "/etc/passwd", "/usr"])),
    };
    let mut options = Vec::new();
    if random.percent(35) {
        options.push(random.text(&[r#"HostConfig.NetworkMode="«bridge¦bridge¦host¦@CASE@-network»""#]));
    }
    for _ in 0..1 + random.below(7) {
        options.push(match random.below(20) {
            0 if matches!(program, Program::Server | Program::IgnoresSignals) => random.text(FOR_SERVERS),
            0..7 => random.text(CONFIG),
            7..13 => format!("HostConfig.{}", random.text(HOST_CONFIG)),
            13..15 => format!("HostConfig.{}", random.text(RESOURCES)),
            _ => random.text(MOUNTS).replace("@TARGET@", &random.text(&[TARGETS])).replace("@RUN@", run),
        });
    }
    // Docker populates a volume that has two targets from a random one of them.
    for volume in ["@CASE@-volume", "@CASE@-other"] {
        let mut seen = false;
        options.retain(|option| !option.contains(volume) || !std::mem::replace(&mut seen, true));
    }
    if container == 'b' {
        options.push(random.text(FOR_SECOND));
    }
    Command { container, action: Action::Create(program), options }
}

fn request(random: &mut Random, (name, template): (&'static str, &str)) -> Action {
    Action::Request { name, request: random.text(&[template]) }
}

fn action(random: &mut Random) -> (Action, Vec<String>) {
    let mut options = Vec::new();
    let action = match random.below(28) {
        0..3 => Action::Stop(random.pick(&["stop", "stop", "restart"])),
        3..5 => Action::Kill(random.pick(&["KILL", "TERM", "SIGINT", "10", "HUP", "NOTHING"])),
        5..7 => Action::Exec(Some(random.text(SCRIPTS))),
        7..9 => {
            let choices = [USER, ENV, WORKING_DIR, "«Tty¦Privileged»=true"];
            options.extend((0..random.below(3)).map(|_| random.text(&choices)));
            Action::Exec(None)
        }
        9..11 => {
            options.extend((0..=random.below(2)).map(|_| random.text(RESOURCES)));
            request(random, ("update", "POST /containers/@ID@/update"))
        }
        11..13 => Action::CopyIn(random.text(&["path=«/data¦/tmp¦/var/run¦/mnt¦/etc/passwd»«¦¦&copyUIDGID=1»"])),
        13 => Action::Commit(random.text(&["«ENV C=1¦CMD echo¦USER app¦EXPOSE 81¦VOLUME /v¦LABEL c=d¦WORKDIR /w»"])),
        14 => {
            options.push(r#"Container="@ID@""#.to_owned());
            let choice = random.pick(&[
                ("connect", "POST /networks/@CASE@-network/connect"),
                ("disconnect", "POST /networks/«@CASE@-network¦bridge»/disconnect"),
            ]);
            request(random, choice)
        }
        _ => {
            let choice = random.pick(REQUESTS);
            request(random, choice)
        }
    };
    (action, options)
}
