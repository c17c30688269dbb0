//! Pure. The list of deliberate differences from Docker. Every other difference is a fault.

use crate::compare::Difference;

struct Deliberate {
    /// Beginnings of the keys of facts.
    keys: &'static [&'static str],
    /// Gets the text of the case, too. Keep it narrow: it hides faults as well.
    when: fn(&Difference, &str) -> bool,
    reason: &'static str,
}

const LIST: &[Deliberate] = &[
    // Builds. Their keys begin with `build.`, `image.`, `file.`, `run.` and `loaded.`.
    // The grammar avoids one: `COPY --link` into an existing directory. We link, as Docker with the containerd store does; the
    // reference has overlay2, which ignores the flag.
    Deliberate {
        keys: &["image.history"],
        when: |found, _| found.ours.contains("HEALTHCHECK {Test:") && found.docker.contains("HEALTHCHECK &{"),
        reason: "the history of HEALTHCHECK has the text of newer BuildKit; 0.25 prints the retries as a control character",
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
        when: |found, _| docker_says(found, "path escapes from parent"),
        reason: "Docker cannot copy if a mount lies behind an absolute link such as /var/run",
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
        when: |found, _| found.notes[0].contains("would change the host"),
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
    // Containers: events.
    Deliberate {
        keys: &["event.exec_"],
        when: |found, case| case.contains("StartInterval") && found.ours.len() < found.docker.len(),
        reason: "health checks send no exec events, which would push all others out of the history",
    },
    Deliberate {
        keys: &["event.unpause"],
        when: |found, _| found.ours.len() > found.docker.len(),
        reason: "a paused container that is thawed for its end always sends `unpause`",
    },
    Deliberate {
        keys: &["event.die"],
        when: |found, _| {
            [" 126", " 127", " 128"].iter().fold(found.ours.clone(), |all, code| without(&all, code)) == found.docker
        },
        reason: "a failed start sends `die` with its exit code, so that monitors see it",
    },
    // Containers: the view from inside.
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
        when: |found, _| found.ours.starts_with("000000000") && found.ours.get(9..) == found.docker.get(9..),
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

/// Whether one line of the case has all these parts.
fn has_command(case: &str, parts: &[&str]) -> bool {
    case.lines().any(|line| parts.iter().all(|part| line.contains(part)))
}

/// The values of a fact, except those that contain `part`.
fn without(values: &str, part: &str) -> String {
    values.split(" | ").filter(|value| !value.contains(part)).collect::<Vec<_>>().join(" | ")
}

/// Why this difference is deliberate, if it is.
pub fn reason(difference: &Difference, case: &str) -> Option<&'static str> {
    let has_key = |entry: &&Deliberate| entry.keys.iter().any(|key| difference.key.starts_with(key));
    LIST.iter().filter(has_key).find(|entry| (entry.when)(difference, case)).map(|entry| entry.reason)
}
