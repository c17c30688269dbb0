//! Pure. The list of deliberate differences from Docker. Every other difference is a bug.

use crate::compare::Difference;

struct Deliberate {
    /// Prefixes of fact keys.
    keys: &'static [&'static str],
    /// Also receives the text of the case. Keep it narrow, because it hides bugs too.
    when: fn(&Difference, &str) -> bool,
    reason: &'static str,
}

const LIST: &[Deliberate] = &[
    // Builds. Their keys start with `build.`, `image.`, `file.`, `run.` and `loaded.`. The grammar avoids one
    // difference: `COPY --link` into an existing directory. We link, as Docker does with the containerd store; the
    // reference uses overlay2, which ignores the flag.
    Deliberate {
        keys: &["image.history"],
        when: |found, _| found.ours.contains("HEALTHCHECK {Test:") && found.docker.contains("HEALTHCHECK &{"),
        reason: "the history of HEALTHCHECK has the text of newer BuildKit; 0.25 prints the retries as a control character",
    },
    Deliberate {
        keys: &["build.step"],
        when: |found, case| found.ours.is_empty() && case.contains("WORKDIR") && adds_epoch(found, case),
        reason: "a new SOURCE_DATE_EPOCH runs no step again, as times change only at the export; Docker has it in the key of WORKDIR",
    },
    Deliberate {
        keys: &["build.step"],
        when: |found, case| {
            let edits_directory = case.lines().any(|line| line.starts_with("  $ ") && line.contains(" dir/"));
            found.ours.is_empty()
                && edits_directory
                && case.lines().any(|line| line.contains("--exclude") && line.contains(" dirlink "))
        },
        reason: "a file that `--exclude` leaves out runs no step again; in Docker it does if the source is a link to a directory",
    },
    // End of builds.

    // Containers: requests and state.
    Deliberate {
        keys: &["status."],
        when: |found, _| found.docker == "500" && found.ours.starts_with('4'),
        reason: "a mistake of the client gets a 4xx status, also where Docker answers 500",
    },
    Deliberate {
        keys: &["status.cp-in"],
        when: |found, _| found.ours == "403" && docker_says(found, "read-only"),
        reason: "a copy into a read-only place gets 403, as the API reference says",
    },
    Deliberate {
        keys: &["status.cp-"],
        when: |found, _| {
            docker_says(found, "path escapes from parent")
                || (docker_says(found, "openat etc/") && docker_says(found, "read-only"))
        },
        reason: "Docker cannot copy if a mount lies behind an absolute link such as /var/run, or if /etc is read-only",
    },
    Deliberate {
        keys: &["status.", "State."],
        when: |found, _| docker_says(found, "non-shareable IPC"),
        reason: "the IPC namespace of each container can be shared: it needs no mount on the host",
    },
    Deliberate {
        keys: &["status.create", "State.Status"],
        when: |found, _| docker_says(found, "get: no such volume"),
        reason: "Docker fails at --volumes-from a container with a tmpfs mount",
    },
    Deliberate {
        keys: &["status.create", "State.Status"],
        when: |found, _| found.notes[0].contains("would affect the host"),
        reason: "a sysctl of a host namespace is refused at the creation, and not only at each start",
    },
    Deliberate {
        keys: &[
            "status.update",
            "HostConfig.MemorySwap",
            "inside.cgroup memory/memory.memsw",
            "inside.cgroup memory.swap",
        ],
        when: |found, case| match found.aspect() {
            "status.update" => docker_says(found, "already set memoryswap"),
            _ => has_command(case, &["/update", " Memory="]) && !case.contains("MemorySwap="),
        },
        reason: "a swap limit that nobody has set follows an update of the memory limit",
    },
    Deliberate {
        keys: &["inside.cgroup cpu"],
        when: |_, case| case.contains("NanoCpus") && case.contains("CpuQuota=-1"),
        reason: "--cpus is applied also beside --cpu-quota=-1; Docker shows that limit without applying it",
    },
    Deliberate {
        keys: &["HostConfig.CgroupnsMode"],
        when: |found, _| found.ours == "private",
        reason: "containers do not see the cgroups of the host, also with version 1",
    },
    Deliberate {
        keys: &["HostConfig.SecurityOpt"],
        when: |found, _| without(&found.docker, "\"label=disable\"") == found.ours,
        reason: "SecurityOpt comes back as it was sent; ProcessLabel shows whether there is a label",
    },
    Deliberate {
        keys: &["State.Health", "ps.Status"],
        when: |found, case| {
            found.docker.contains("unhealthy")
                && !found.ours.is_empty()
                && (case.contains("/pause") || case.contains("commit"))
        },
        reason: "a pause, also that of a commit, does not make a container unhealthy until its next check",
    },
    Deliberate {
        keys: &["commit.Env"],
        when: |found, _| without(&found.docker, "\"BASE\"") == found.ours,
        reason: "an unset variable is missing in a committed image: the image specification has no names without values",
    },
    Deliberate {
        keys: &["status.", "State."],
        when: |found, _| docker_says(found, "kernel.domainname"),
        reason: "with the host's UTS namespace a domain name goes only into /etc/hosts; Docker fails to start",
    },
    Deliberate {
        keys: &["status.create", "State.Status"],
        when: |found, _| {
            found.notes[0].contains("Duplicate mount point") || found.notes[0].contains("No such container")
        },
        reason: "a tmpfs on the target of another mount, and the namespace of a missing container, are refused at the creation",
    },
    Deliberate {
        keys: &["status.create", "State.Status"],
        when: |found, _| docker_says(found, "Cannot mkdir"),
        reason: "a creation does not mount the image, so a file as the working directory fails at the start",
    },
    Deliberate {
        keys: &["status.volume-rm"],
        when: |found, case| found.ours == "404" && has_duplicate_target(case),
        reason: "a refused creation leaves no volumes",
    },
    Deliberate {
        keys: &["State.Status"],
        when: |found, case| {
            found.ours == "running"
                && case.contains("RestartPolicy")
                && (found.step.ends_with("kill 10") || found.step.ends_with("kill SIGINT"))
        },
        reason: "only SIGKILL and the stop signal turn the restart policy off; in Docker a signal for a reload does, too",
    },
    Deliberate {
        keys: &["status.connect"],
        when: |found, _| found.docker == "200" && found.notes[0].contains("already exists"),
        reason: "a second connection to a network is refused also for a stopped container",
    },
    Deliberate {
        keys: &["status.update"],
        when: |found, _| found.ours == "404" && found.docker == "400",
        reason: "a missing container is reported before a wrong body",
    },
    Deliberate {
        keys: &["status.update", "event.update"],
        when: |found, case| {
            found.notes[0].contains("always set the Memory limit")
                || (found.aspect() == "event.update"
                    && found.ours.len() < found.docker.len()
                    && has_command(case, &["/update", "MemorySwap=2"]))
        },
        reason: "an update to a swap limit without a memory limit is refused; Docker stores it, or fails and sends an event",
    },
    Deliberate {
        keys: &["status.update"],
        when: |found, _| found.ours == "200" && docker_says(found, "Nano CPUs cannot be updated"),
        reason: "an update of --cpus replaces a CPU quota",
    },
    Deliberate {
        keys: &["exec.ExitCode"],
        when: |found, _| found.ours == "126" && found.step.contains("WorkingDir=\"/etc/passwd"),
        reason: "an exec in a file as its working directory ends with 126: nothing is missing",
    },
    Deliberate {
        keys: &["Config.Hostname"],
        when: |found, _| found.step.contains("NetworkMode=\"container:"),
        reason: "a container on the network of another has its host name from the creation on, not only from the start",
    },
    Deliberate {
        keys: &["State.ExitCode", "wait.StatusCode"],
        when: |found, case| found.ours == "128" && case.contains("=\"container:"),
        reason: "a failed start has its own exit code; Docker can keep an earlier one",
    },
    Deliberate {
        keys: &["diff "],
        when: |found, case| {
            let before = case.split("/changes").next().unwrap_or_default();
            let is_working_dir = case.contains(&format!("WorkingDir=\"{}", found.key.trim_start_matches("diff ")));
            found.ours.is_empty() && is_working_dir && !before.contains("/start")
        },
        reason: "a creation does not mount the image, so `diff` has a new working directory only after the first start",
    },
    // Containers: events.
    Deliberate {
        keys: &["event.exec_"],
        when: |found, case| {
            case.contains("StartInterval") && without_failed_starts(&found.ours).len() < found.docker.len()
        },
        reason: "health checks send no exec events, which would push all others out of the history",
    },
    Deliberate {
        keys: &["event.unpause"],
        when: |found, _| found.ours.len() > found.docker.len(),
        reason: "a paused container that is thawed for its end always sends `unpause`",
    },
    Deliberate {
        keys: &["event.die", "event.exec_die"],
        when: |found, _| without_failed_starts(&found.ours) == without_failed_starts(&found.docker),
        reason: "a failed start sends `die` or `exec_die` with its exit code, so that monitors see it",
    },
    Deliberate {
        keys: &["event.stop"],
        when: |_, case| case.contains("AutoRemove"),
        reason: "with --rm, `stop` may come after `destroy` in both daemons, and is not read then",
    },
    // Containers: the view from inside.
    Deliberate {
        keys: &["inside.sysctl kernel/domainname"],
        when: |_, case| case.contains("Domainname") && case.contains("NetworkMode=\"container:"),
        reason: "a container on the network of another keeps its own domain name",
    },
    Deliberate {
        keys: &["inside.file", "cp-out"],
        when: |found, _| {
            ["/hosts", "/hostname", "/resolv.conf", "/file", "/seed"].iter().any(|name| found.key.ends_with(name))
                && [("-rw-r--r-- 0:0", "-rwxr-xr-x 0:0"), ("Regular 644 0:0 ", "Regular 755 0:0 ")]
                    .contains(&(&found.ours, &found.docker))
        },
        reason: "an empty file that is made as a mount point is not executable",
    },
    Deliberate {
        keys: &["inside.process.G", "status.", "State.", "exec.ExitCode"],
        when: |found, case| {
            (mounts_etc(case) || case.contains("MaskedPaths=[\"/etc/group"))
                && (found.key.starts_with("inside.") || found.notes[0].contains("find the user"))
        },
        reason: "users and groups come from the files that the container sees; Docker reads those of the image below a mount",
    },
    Deliberate {
        keys: &["inside.mount /data/"],
        when: |found, case| {
            case.contains(r#"ReadonlyPaths=["/data"]"#)
                && found.ours.replace(",mode=770", "").replace(" ro,", " rw,") == found.docker
        },
        reason: "a path of ReadonlyPaths is read-only with the mounts below it",
    },
    Deliberate {
        keys: &["inside.file /etc/mtab"],
        when: |found, case| found.ours.is_empty() && mounts_etc(case) && case.contains("/archive"),
        reason: "/etc/mtab is made at the start, so a volume on /etc that an earlier copy has filled lacks it",
    },
    Deliberate {
        keys: &["inside.mount"],
        when: |found, _| {
            found.ours.starts_with("tmpfs")
                && ["750", "755", "770", "2775"]
                    .iter()
                    .any(|mode| found.ours.replace(&format!(",mode={mode}"), "") == found.docker)
        },
        reason: "the inherited mode of a tmpfs is a mount option, and not a later chmod",
    },
    Deliberate {
        keys: &["inside.file"],
        when: |found, case| found.ours.starts_with("drwx------") && case.contains("mode=700"),
        reason: "`mode=` of a tmpfs counts also where the image has the directory",
    },
    Deliberate {
        keys: &["inside.file /mnt", "inside.file /new", "inside.file ."],
        when: |found, _| found.ours.replace("drwxrwxrwt", "drwxr-xr-x") == found.docker,
        reason: "a tmpfs on a new directory is 1777 at each start; in Docker only at the first",
    },
    Deliberate {
        keys: &["inside.hosts"],
        when: |found, _| without(&found.ours, "127.0.1.1\t") == found.docker,
        reason: "without a network the own name is 127.0.1.1: Java and sudo fail or wait if it does not resolve",
    },
    Deliberate {
        keys: &["inside.hosts"],
        when: |_, case| has_command(case, &["NetworkMode=\"host\"", "ExtraHosts"]),
        reason: "on the host's network --add-host adds to the host's names; Docker drops them",
    },
    Deliberate {
        keys: &["inside.mount"],
        when: |found, _| {
            let as_docker = found.ours.replace("tmpfs ro,relatime rw,size=4k", "tmpfs ro,relatime ro");
            let is_masked_file = !found.ours.is_empty()
                && found.key != "inside.mount /dev"
                && found.docker.contains("size=65536k,mode=755");
            let is_masked_directory =
                [&found.ours, &found.docker].iter().all(|all| all.starts_with("tmpfs ro,relatime "));
            as_docker == found.docker || is_masked_file || is_masked_directory
        },
        reason: "masks are the host's /dev/null and a tmpfs of one block: nothing of the container can stand in for them",
    },
    Deliberate {
        keys: &["inside.process.SigIgn"],
        when: |found, _| found.ours == found.docker.replace("000000018", "000000000").replace("000000008", "000000000"),
        reason: "signals 32 and 33 are never ignored; Docker passes on what it has inherited",
    },
    Deliberate {
        keys: &["inside.process.Seccomp"],
        when: |found, _| has_command(&found.step, &["exec", "Privileged=true"]),
        reason: "a privileged exec has no seccomp filter, which would deny what its capabilities are for",
    },
];

fn docker_says(found: &Difference, words: &str) -> bool {
    found.notes[1].contains(words)
}

/// Whether one line of the case contains all these parts.
fn has_command(case: &str, parts: &[&str]) -> bool {
    case.lines().any(|line| parts.iter().all(|part| line.contains(part)))
}

/// The values of a fact, except those that contain `part`.
fn without(values: &str, part: &str) -> String {
    values.split(" | ").filter(|value| !value.contains(part)).collect::<Vec<_>>().join(" | ")
}

fn without_failed_starts(events: &str) -> String {
    [" 126", " 127", " 128"].iter().fold(events.to_owned(), |all, code| without(&all, code))
}

/// The paths in the options of a command.
fn paths(line: &str) -> impl Iterator<Item = &str> {
    line.split(['"', ':']).filter(|word| word.starts_with('/')).map(|path| path.trim_end_matches('/'))
}

fn mounts_etc(case: &str) -> bool {
    paths(case).any(|path| path == "/etc")
}

fn has_duplicate_target(case: &str) -> bool {
    case.lines().any(|line| paths(line).any(|path| paths(line).filter(|other| *other == path).count() > 1))
}

/// Whether the differing build is the first in its case to set `SOURCE_DATE_EPOCH`, after an earlier one without it.
fn adds_epoch(found: &Difference, case: &str) -> bool {
    let first =
        case.lines().filter(|line| line.contains("$ docker build")).position(|line| line.contains("SOURCE_DATE_EPOCH"));
    first.is_some_and(|index| index > 0 && found.step == format!("build {}", index + 1))
}

/// Why this difference is deliberate, if it is.
pub fn reason(difference: &Difference, case: &str) -> Option<&'static str> {
    let has_key = |entry: &&Deliberate| entry.keys.iter().any(|key| difference.key.starts_with(key));
    LIST.iter().filter(has_key).find(|entry| (entry.when)(difference, case)).map(|entry| entry.reason)
}
