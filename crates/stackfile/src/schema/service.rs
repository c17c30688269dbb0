//! Pure. The keys of a service.

use super::Shape::{
    self, Boolean, Duration, Entries, Integer, List, Named, Null, Number, Object as Mapping, Size, Text, UniqueList,
};
use super::Support::{Applied, Noted, Refused};
use super::deploy::{DEPLOY, DEVICE_REQUEST, FREE};
use super::resources::WINDOWS;
use super::route::ROUTE;
use super::{COMMAND, DRIVER_OPTIONS, LIST_OR_MAPPING, Object, Support, TEXT_OR_LIST, TEXTS, field};

const BUILD_PRIVILEGES: Support =
    Refused("build commands run with the same isolation as other containers", "remove it");
const ATTESTATION_NOTE: &str = "images get no attestations";
const BUILD_SECRET_NOTE: &str = "the Dockerfile sets the owner and mode: `RUN --mount=type=secret,uid=…`";
const PROVIDED: Support = Refused("providers run on the deploying machine", "run it as a service");
pub(super) const MODELS: Support =
    Refused("hosts have no model runner", "run a model server as a service, and set its address in `environment`");
const LINK_LOCAL: Support = Refused("overlay networks have no link-local addresses", "use the name of the service");
const MAC_ADDRESS: Support = Refused(
    "MAC addresses derive from IP addresses",
    "remove it; a service with one task can have a fixed `ipv4_address`",
);
const ENDPOINT_OPTIONS: Support =
    Refused("driver options apply only to Docker's network drivers", "use `interface_name` and `sysctls`");
const DEVELOP_NOTE: &str = "it affects only `docker compose watch`";
const BLKIO_WEIGHT_NOTE: Support =
    Noted("weights take effect only on hosts with the BFQ scheduler, or with `io.cost` on cgroup v2");

/// A service.
pub(crate) static SERVICE: Object = Object {
    noun: "a service",
    required: &[],
    extensions: true,
    fields: &[
        field(
            "annotations",
            LIST_OR_MAPPING,
            Noted("`docker inspect` shows them; the engine ignores them"),
            "Annotations for the container runtime",
        ),
        field(
            "attach",
            Boolean,
            Noted("it affects only `docker compose up`; `stack logs` shows the output of every container"),
            "Show the service's output in `docker compose up`",
        ),
        field("blkio_config", Mapping(&BLKIO), Applied, "Block I/O limits"),
        field("build", Shape::Either(&[Text, Mapping(&BUILD)]), Applied, "Build configuration for the image"),
        field("cap_add", TEXTS, Applied, "Additional capabilities"),
        field("cap_drop", TEXTS, Applied, "Capabilities to remove"),
        field("cgroup", Text, Applied, "Cgroup namespace: `private` or `host`"),
        field(
            "cgroup_parent",
            Text,
            Refused("limits and cleanup rely on stackd's own cgroups", "use `deploy.resources.limits`"),
            "Parent cgroup",
        ),
        field("command", COMMAND, Applied, "Override for the image's command"),
        field(
            "configs",
            List(&Shape::Either(&[Text, Mapping(&FILE_REFERENCE)])),
            Applied,
            "Configs to mount in the container",
        ),
        field(
            "container_name",
            Text,
            Noted(
                "it becomes an alias on the service's networks, because a service may have several containers; `stack ps` shows their names",
            ),
            "Container name",
        ),
        field("cpu_count", Integer, WINDOWS, "Number of CPUs (Windows)"),
        field("cpu_percent", Number, WINDOWS, "Percentage of CPU (Windows)"),
        field("cpu_period", Shape::TextOrNumber, Applied, "CFS period for `cpu_quota`, in microseconds"),
        field("cpu_quota", Number, Applied, "CFS quota: microseconds of CPU time per period"),
        field(
            "cpu_rt_period",
            Shape::TextOrNumber,
            Refused("real-time containers can starve a host", "use `cpus`"),
            "Real-time scheduling period",
        ),
        field(
            "cpu_rt_runtime",
            Shape::TextOrNumber,
            Refused("real-time containers can starve a host", "use `cpus`"),
            "Real-time scheduling runtime",
        ),
        field("cpu_shares", Number, Applied, "Relative CPU weight"),
        field("cpus", Number, Applied, "Maximum number of CPUs, such as `0.5`"),
        field("cpuset", Text, Applied, "Allowed CPUs, such as `0-2,5`"),
        field(
            "credential_spec",
            Mapping(&CREDENTIAL_SPEC),
            WINDOWS,
            "Credential spec for a managed service account (Windows)",
        ),
        field(
            "depends_on",
            Shape::Either(&[TEXTS, Named(&Mapping(&DEPENDENCY))]),
            Applied,
            "Services that must run before a new version of this one starts",
        ),
        field(
            "deploy",
            Shape::Either(&[Mapping(&DEPLOY), Null]),
            Applied,
            "Deployment settings: replicas, placement, updates and resources",
        ),
        field(
            "develop",
            Shape::Either(&[Mapping(&DEVELOP), Null]),
            Noted(DEVELOP_NOTE),
            "File synchronisation for development",
        ),
        field("device_cgroup_rules", TEXTS, Applied, "Rules for device access, such as `c 10:* rwm`"),
        field(
            "devices",
            List(&Shape::Either(&[Text, Mapping(&DEVICE)])),
            Applied,
            "Host devices to expose: `/dev/NAME`, or `vendor.com/class=name` (CDI)",
        ),
        field("dns", TEXT_OR_LIST, Applied, "DNS servers to use instead of the host's"),
        field("dns_opt", TEXTS, Applied, "Resolver options"),
        field("dns_search", TEXT_OR_LIST, Applied, "Search domains"),
        field("domainname", Text, Applied, "NIS domain name"),
        field("entrypoint", COMMAND, Applied, "Override for the image's entrypoint"),
        field(
            "env_file",
            Shape::Either(&[Text, List(&Shape::Either(&[Text, Mapping(&ENV_FILE)]))]),
            Applied,
            "Files with environment variables",
        ),
        field("environment", LIST_OR_MAPPING, Applied, "Environment variables"),
        field(
            "expose",
            UniqueList(&Shape::TextOrNumber),
            Applied,
            "Exposed ports, for documentation; tasks on a shared network can reach all ports",
        ),
        field("extends", Shape::Either(&[Text, Mapping(&EXTENDS)]), Applied, "Service to inherit from"),
        field(
            "external_links",
            TEXTS,
            Refused("links to other stacks are not supported", "share a network with `external: true`"),
            "Aliases for containers outside the stack",
        ),
        field("extra_hosts", EXTRA_HOSTS, Applied, "Entries for `/etc/hosts`"),
        field(
            "gpus",
            Shape::Either(&[Shape::Choice(&["all"]), List(&Mapping(&DEVICE_REQUEST))]),
            Applied,
            "GPUs; select suitable hosts with `deploy.placement`",
        ),
        field("group_add", UniqueList(&Shape::TextOrNumber), Applied, "Additional groups for the container's user"),
        field("healthcheck", Mapping(&HEALTHCHECK), Applied, "Health check"),
        field("hostname", Text, Applied, "Host name, also resolvable on the service's networks"),
        field("image", Text, Applied, "Container image"),
        field("init", Boolean, Applied, "Run an init process that reaps orphans"),
        field("ipc", Text, Applied, "IPC namespace: `private`, `shareable`, `host`, or `service:NAME` for a sidecar"),
        field("isolation", Text, Applied, "Isolation: `default`"),
        field("label_file", TEXT_OR_LIST, Applied, "Files with container labels"),
        field("labels", LIST_OR_MAPPING, Applied, "Container labels"),
        field(
            "links",
            TEXTS,
            Applied,
            "Links to other services (`db:store`), which start first; aliases resolve for all services on their networks",
        ),
        field("logging", Mapping(&LOGGING), Applied, "Log driver and options"),
        field("mac_address", Text, MAC_ADDRESS, "MAC address"),
        field("mem_limit", Size, Applied, "Memory limit"),
        field("mem_reservation", Size, Applied, "Memory reservation"),
        field("mem_swappiness", Integer, Noted("it takes effect only with cgroup v1"), "Swappiness, from 0 to 100"),
        field(
            "memswap_limit",
            Size,
            Applied,
            "Memory plus swap limit; -1 means unlimited, and a value equal to `mem_limit` disables swap",
        ),
        field(
            "models",
            Shape::Either(&[TEXTS, Named(&Shape::Either(&[Mapping(&MODEL_REFERENCE), Null]))]),
            MODELS,
            "Language models",
        ),
        field(
            "network_mode",
            Text,
            Applied,
            "Network mode: `host`, `none`, or `service:NAME` for a sidecar; by default the service's networks are used",
        ),
        field(
            "networks",
            Shape::Either(&[TEXTS, Named(&Shape::Either(&[Mapping(&NETWORK_REFERENCE), Null]))]),
            Applied,
            "Networks to attach the service to",
        ),
        field(
            "oom_kill_disable",
            Boolean,
            Refused("disabling the OOM killer can hang the whole host", "use `mem_limit` and `oom_score_adj`"),
            "Disable the OOM killer",
        ),
        field("oom_score_adj", Integer, Applied, "OOM score adjustment, from -1000 to 1000"),
        field(
            "pid",
            Shape::Either(&[Text, Null]),
            Applied,
            "PID namespace: private by default, `host`, or `service:NAME` for a sidecar",
        ),
        field("pids_limit", Integer, Applied, "Maximum number of processes and threads; -1 means unlimited"),
        field("platform", Text, Applied, "Required host platform, such as `linux/amd64`"),
        field("ports", UniqueList(&Shape::Either(&[Shape::TextOrNumber, Mapping(&PORT)])), Applied, "Published ports"),
        field(
            "post_start",
            List(&Mapping(&HOOK)),
            Applied,
            "Commands to run in the container after each start, for up to five minutes; a failure restarts the \
             container",
        ),
        field(
            "pre_start",
            List(&Mapping(&HOOK_BEFORE)),
            Applied,
            "Steps that run in order, each in its own container, before a new version of the service starts; each becomes a job `SERVICE-pre-start-N`",
        ),
        field(
            "pre_stop",
            List(&Mapping(&HOOK)),
            Applied,
            "Commands to run in the container before the stop signal, for up to `stop_grace_period`",
        ),
        field("privileged", Boolean, Applied, "Run with all capabilities and access to all devices"),
        field("profiles", TEXTS, Applied, "Profiles that enable the service"),
        field("provider", Mapping(&PROVIDER), PROVIDED, "External provider"),
        field(
            "pull_policy",
            Text,
            Applied,
            "When to look up the image: `missing`, `always` or `never`; `daily`, `weekly`, `every_12h` and `refresh` also deploy new digests automatically",
        ),
        field(
            "pull_refresh_after",
            Text,
            Applied,
            "Interval between checks for a new image, with `pull_policy: refresh`",
        ),
        field("read_only", Boolean, Applied, "Read-only root file system"),
        field("restart", Text, Applied, "Restart policy: `no`, `always`, `on-failure[:N]`, `unless-stopped`"),
        field(
            "runtime",
            Text,
            Applied,
            "OCI runtime: `runc` for the built-in one, or a name from `runtimes` in `stackd.toml`",
        ),
        field("scale", Integer, Applied, "Number of tasks; same as `deploy.replicas`"),
        field(
            "secrets",
            List(&Shape::Either(&[Text, Mapping(&FILE_REFERENCE)])),
            Applied,
            "Secrets to mount in the container",
        ),
        field(
            "security_opt",
            TEXTS,
            Applied,
            "`no-new-privileges`, `seccomp=unconfined`, `seccomp=FILE`, `apparmor=unconfined`, `apparmor=NAME`, \
             `label=disable` and other SELinux label options, `systempaths=unconfined`",
        ),
        field("shm_size", Size, Applied, "Size of `/dev/shm`"),
        field("stdin_open", Boolean, Applied, "Keep standard input open"),
        field("stop_grace_period", Duration, Applied, "Time between the stop signal and SIGKILL"),
        field("stop_signal", Text, Applied, "Stop signal"),
        field(
            "storage_opt",
            FREE,
            Applied,
            "`size`: quota of the root file system, on hosts with project quotas (XFS with `pquota`, ext4 with `prjquota`)",
        ),
        field("sysctls", LIST_OR_MAPPING, Applied, "Kernel parameters"),
        field("tmpfs", TEXT_OR_LIST, Applied, "tmpfs mounts"),
        field("tty", Boolean, Applied, "Allocate a TTY"),
        field("ulimits", ULIMITS, Applied, "Process resource limits (ulimits)"),
        field(
            "use_api_socket",
            Boolean,
            Refused(
                "access to the socket is equivalent to root on the host",
                "use `x-stack-docker-socket: read-only` or `read-write`",
            ),
            "Access to the engine's socket",
        ),
        field("user", Text, Applied, "User name or id"),
        field("userns_mode", Text, Applied, "User namespace: `private` or `host`; default from `stackd.toml`"),
        field("uts", Text, Applied, "UTS namespace: private by default, or `host`"),
        field("volumes", UniqueList(&Shape::Either(&[Text, Mapping(&MOUNT)])), Applied, "Volumes and other mounts"),
        field(
            "volumes_from",
            TEXTS,
            Refused(
                "anonymous volumes belong to one service",
                "repeat the `volumes:` of that service here; give its anonymous volumes and those of its image a name in both, such as `data:/data`",
            ),
            "Services to share volumes with",
        ),
        field("working_dir", Text, Applied, "Working directory"),
        field(
            "x-stack-canary",
            Integer,
            Applied,
            "Number of extra tasks that an update starts; the others are replaced after `stack rollout promote`",
        ),
        field(
            "x-stack-ingress",
            List(&Mapping(&ROUTE)),
            Applied,
            "HTTP and HTTPS routes to the service, on every host",
        ),
        field(
            "x-stack-schedule",
            Shape::Either(&[Text, Mapping(&SCHEDULE)]),
            Applied,
            "Run the service as a job at the times of a cron pattern, such as `0 3 * * *`",
        ),
        field(
            "x-stack-docker-socket",
            Shape::Choice(&["read-only", "read-write"]),
            Applied,
            "The host's Docker API at `/var/run/docker.sock`. `read-only` allows only read requests; `read-write` \
             is equivalent to root on the host",
        ),
    ],
};

const EXTRA_HOSTS: Shape = Shape::Either(&[Entries(&Shape::Either(&[Text, List(&Text)])), UniqueList(&Text)]);

/// The shape of `ulimits`: a mapping from limit names to values.
const ULIMITS: Shape = Entries(&Shape::Either(&[Integer, Mapping(&ULIMIT)]));

static ULIMIT: Object = Object {
    noun: "a limit",
    required: &[],
    extensions: true,
    fields: &[field("hard", Integer, Applied, "Hard limit"), field("soft", Integer, Applied, "Soft limit")],
};

static EXTENDS: Object = Object {
    noun: "`extends`",
    required: &["service"],
    extensions: false,
    fields: &[
        field("service", Text, Applied, "Service to extend"),
        field("file", Text, Applied, "File that defines the service to extend; default: this file"),
    ],
};

static DEPENDENCY: Object = Object {
    noun: "a dependency",
    required: &[],
    extensions: true,
    fields: &[
        field(
            "condition",
            Shape::Choice(&["service_started", "service_healthy", "service_completed_successfully"]),
            Applied,
            "Required state of all its tasks: `service_started`, `service_healthy` (or running, without a health check), `service_completed_successfully`",
        ),
        field(
            "required",
            Shape::StrictBoolean,
            Applied,
            "`false`: start even if the other service has failed or is not deployed",
        ),
        field("restart", Boolean, Applied, "Replace the tasks when a deploy replaces those of the other service"),
    ],
};

static ENV_FILE: Object = Object {
    noun: "an environment file",
    required: &["path"],
    extensions: false,
    fields: &[
        field("path", Text, Applied, "Path to the file"),
        field("format", Text, Applied, "`raw`: no quotes and no variables"),
        field("required", Boolean, Applied, "`false`: the file is optional"),
    ],
};

static PORT: Object = Object {
    noun: "a port",
    required: &[],
    extensions: true,
    fields: &[
        field("name", Text, Applied, "Name, for documentation"),
        field(
            "mode",
            Text,
            Applied,
            "`ingress`: published on every host and load-balanced across tasks; `host`: bound directly by the task \
             on its host",
        ),
        field("host_ip", Text, Applied, "Host address to bind to"),
        field("target", Integer, Applied, "Container port"),
        field("published", Shape::TextOrNumber, Applied, "Host port or port range"),
        field("protocol", Text, Applied, "`tcp`, `udp` or `sctp`"),
        field("app_protocol", Text, Applied, "Application protocol, for documentation"),
        field(
            "x-stack-proxy-protocol",
            Shape::Choice(&["v2"]),
            Applied,
            "`v2`: connections start with a PROXY protocol header that contains the client's address",
        ),
    ],
};

static MOUNT: Object = Object {
    noun: "a service volume",
    required: &["type"],
    extensions: true,
    fields: &[
        field(
            "type",
            Shape::Choice(&["bind", "volume", "tmpfs", "cluster", "npipe", "image"]),
            Applied,
            "`volume`, `bind`, `tmpfs` or `image`",
        ),
        field("source", Text, Applied, "Volume name, host path or image name"),
        field("target", Text, Applied, "Path in the container"),
        field("read_only", Boolean, Applied, "Mount read-only"),
        field("consistency", Text, Applied, "For macOS; ignored"),
        field("bind", Mapping(&BIND), Applied, "Options for `bind`"),
        field("volume", Mapping(&VOLUME_OPTIONS), Applied, "Options for `volume`"),
        field("tmpfs", Mapping(&TMPFS), Applied, "Options for `tmpfs`"),
        field("image", Mapping(&IMAGE_OPTIONS), Applied, "Options for `image`"),
    ],
};

static BIND: Object = Object {
    noun: "`bind`",
    required: &[],
    extensions: true,
    fields: &[
        field("propagation", Text, Applied, "Mount propagation"),
        field("create_host_path", Boolean, Applied, "Create a missing directory"),
        field(
            "recursive",
            Shape::Choice(&["enabled", "disabled", "writable", "readonly"]),
            Applied,
            "Include submounts: `enabled`, `disabled`; for read-only mounts also `writable`, `readonly`",
        ),
        field(
            "selinux",
            Shape::Choice(&["z", "Z"]),
            Applied,
            "SELinux label: `z` for all containers, `Z` for this one",
        ),
    ],
};

static VOLUME_OPTIONS: Object = Object {
    noun: "`volume`",
    required: &[],
    extensions: true,
    fields: &[
        field("labels", LIST_OR_MAPPING, Applied, "Labels applied when the volume is created"),
        field("nocopy", Boolean, Applied, "Do not copy the image's files to a new volume"),
        field("subpath", Text, Applied, "Subdirectory of the volume to mount"),
    ],
};

static TMPFS: Object = Object {
    noun: "`tmpfs`",
    required: &[],
    extensions: true,
    fields: &[
        field("size", Size, Applied, "Size of the tmpfs"),
        field("mode", Shape::TextOrNumber, Applied, "Octal file mode of the tmpfs root"),
    ],
};

static IMAGE_OPTIONS: Object = Object {
    noun: "`image`",
    required: &[],
    extensions: true,
    fields: &[field("subpath", Text, Applied, "Path in the image to mount")],
};

static DEVICE: Object = Object {
    noun: "a device",
    required: &["source"],
    extensions: true,
    fields: &[
        field("source", Text, Applied, "Path on the host"),
        field("target", Text, Applied, "Path in the container"),
        field("permissions", Text, Applied, "Permissions: any of `r`, `w`, `m`"),
    ],
};

static HEALTHCHECK: Object = Object {
    noun: "`healthcheck`",
    required: &[],
    extensions: true,
    fields: &[
        field("disable", Boolean, Applied, "Disable the image's health check"),
        field("interval", Duration, Applied, "Interval between checks"),
        field("retries", Integer, Applied, "Consecutive failures before the container is unhealthy"),
        field(
            "test",
            Shape::Either(&[Text, List(&Text)]),
            Applied,
            "Command: `[CMD, …]`, `[CMD-SHELL, …]`, `[NONE]` or a shell command",
        ),
        field("timeout", Duration, Applied, "Timeout for each check"),
        field("start_period", Duration, Applied, "Initial period during which failures are not counted"),
        field("start_interval", Duration, Applied, "Interval between checks during the start period"),
    ],
};

static LOGGING: Object = Object {
    noun: "`logging`",
    required: &[],
    extensions: true,
    fields: &[
        field("driver", Text, Applied, "Log driver; see docs/operate/logging.md"),
        field(
            "options",
            Entries(&Shape::Either(&[Shape::TextOrNumber, Null])),
            Applied,
            "Log driver options; see docs/operate/logging.md",
        ),
    ],
};

static NETWORK_REFERENCE: Object = Object {
    noun: "a service network",
    required: &[],
    extensions: true,
    fields: &[
        field("aliases", TEXTS, Applied, "Aliases on this network"),
        field("interface_name", Text, Applied, "Interface name"),
        field("ipv4_address", Text, Applied, "Fixed IPv4 address, for a service with one task"),
        field("ipv6_address", Text, Applied, "Fixed IPv6 address, for a service with one task"),
        field("link_local_ips", TEXTS, LINK_LOCAL, "Link-local addresses"),
        field("mac_address", Text, MAC_ADDRESS, "MAC address"),
        field("driver_opts", DRIVER_OPTIONS, ENDPOINT_OPTIONS, "Driver options"),
        field("priority", Number, Applied, "Order of the interfaces; higher values come first"),
        field("gw_priority", Number, Applied, "Priority for the default route; the highest value wins"),
    ],
};

static FILE_REFERENCE: Object = Object {
    noun: "a reference to a config or secret",
    required: &[],
    extensions: true,
    fields: &[
        field("source", Text, Applied, "Name of the top-level config or secret"),
        field(
            "target",
            Text,
            Applied,
            "Path in the container; a secret's relative path is resolved under `/run/secrets`",
        ),
        field("uid", Text, Applied, "Owner's user id"),
        field("gid", Text, Applied, "Owner's group id"),
        field("mode", Shape::TextOrNumber, Applied, "Permissions, octal; default `0444`"),
    ],
};

pub(super) static HOOK: Object = Object {
    noun: "a hook",
    required: &[],
    extensions: true,
    fields: &[
        field("command", COMMAND, Applied, "Command"),
        field("user", Text, Applied, "User name or id"),
        field("privileged", Boolean, Applied, "Run with all capabilities"),
        field("working_dir", Text, Applied, "Working directory"),
        field("environment", LIST_OR_MAPPING, Applied, "Environment variables"),
    ],
};

/// A hook that runs in a separate container.
static HOOK_BEFORE: Object = Object {
    noun: "a hook",
    required: &[],
    extensions: true,
    fields: &[
        field("command", COMMAND, Applied, "Command"),
        field("image", Text, Applied, "Image; defaults to the service's"),
        field("user", Text, Applied, "User name or id"),
        field("privileged", Boolean, Applied, "Run with all capabilities"),
        field("per_replica", Boolean, Applied, "Only `false`: a step runs once for all replicas"),
        field("working_dir", Text, Applied, "Working directory"),
        field("environment", LIST_OR_MAPPING, Applied, "Environment variables"),
    ],
};

static SCHEDULE: Object = Object {
    noun: "a schedule",
    required: &["cron"],
    extensions: true,
    fields: &[
        field("cron", Text, Applied, "Minute, hour, day of the month, month and weekday"),
        field("timezone", Text, Applied, "IANA time zone, such as `Europe/Berlin`; UTC by default"),
        field(
            "concurrency",
            Text,
            Applied,
            "If the previous run is still active: `forbid` (default) skips the new one, `queue` starts it afterwards",
        ),
        field(
            "missed_fires",
            Text,
            Applied,
            "After runs were missed: `one` (default) makes up for them once, `skip` does not",
        ),
        field("timeout", Duration, Applied, "Time after which a run is stopped; unlimited by default"),
    ],
};

static PROVIDER: Object = Object {
    noun: "a provider",
    required: &["type"],
    extensions: true,
    fields: &[
        field("type", Text, PROVIDED, "Provider type"),
        field("options", Entries(&Shape::Either(&[Shape::Scalar, List(&Shape::Scalar)])), PROVIDED, "Provider options"),
    ],
};

static MODEL_REFERENCE: Object = Object {
    noun: "a service model",
    required: &[],
    extensions: true,
    fields: &[
        field("endpoint_var", Text, MODELS, "Variable that receives the model's address"),
        field("model_var", Text, MODELS, "Variable that receives the model's name"),
    ],
};

static CREDENTIAL_SPEC: Object = Object {
    noun: "`credential_spec`",
    required: &[],
    extensions: true,
    fields: &[
        field("config", Text, WINDOWS, "Config that holds the credential spec"),
        field("file", Text, WINDOWS, "File that holds the credential spec"),
        field("registry", Text, WINDOWS, "Windows registry key that holds the credential spec"),
    ],
};

static DEVELOP: Object = Object {
    noun: "`develop`",
    required: &[],
    extensions: true,
    fields: &[field("watch", List(&Mapping(&WATCH)), Noted(DEVELOP_NOTE), "Watch rules for changed files")],
};

static WATCH: Object = Object {
    noun: "a watch rule",
    required: &["path", "action"],
    extensions: true,
    fields: &[
        field("ignore", TEXT_OR_LIST, Noted(DEVELOP_NOTE), "Excluded files"),
        field("include", TEXT_OR_LIST, Noted(DEVELOP_NOTE), "Included files"),
        field("path", Text, Noted(DEVELOP_NOTE), "Watched path"),
        field(
            "action",
            Shape::Choice(&["rebuild", "sync", "restart", "sync+restart", "sync+exec"]),
            Noted(DEVELOP_NOTE),
            "Action",
        ),
        field("target", Text, Noted(DEVELOP_NOTE), "Path in the container to sync files to"),
        field("exec", Mapping(&WATCH_EXEC), Noted(DEVELOP_NOTE), "Command to run after a sync"),
        field("initial_sync", Boolean, Noted(DEVELOP_NOTE), "Sync files when watching starts"),
    ],
};

/// The `exec` setting of a watch rule. It has the same keys as a hook, but is never run.
static WATCH_EXEC: Object = Object {
    noun: "a watch rule command",
    required: &[],
    extensions: true,
    fields: &[
        field("command", COMMAND, Noted(DEVELOP_NOTE), "Command"),
        field("user", Text, Noted(DEVELOP_NOTE), "User name or id"),
        field("privileged", Boolean, Noted(DEVELOP_NOTE), "Run with all capabilities"),
        field("working_dir", Text, Noted(DEVELOP_NOTE), "Working directory"),
        field("environment", LIST_OR_MAPPING, Noted(DEVELOP_NOTE), "Environment variables"),
    ],
};

static BUILD_SECRET: Object = Object {
    noun: "a build secret",
    required: &[],
    extensions: true,
    fields: &[
        field("source", Text, Applied, "Name of the top-level secret"),
        field("target", Text, Applied, "Path in the build"),
        field("uid", Text, Noted(BUILD_SECRET_NOTE), "Owner's user id"),
        field("gid", Text, Noted(BUILD_SECRET_NOTE), "Owner's group id"),
        field("mode", Shape::TextOrNumber, Noted(BUILD_SECRET_NOTE), "Permissions, octal"),
    ],
};

static BUILD: Object = Object {
    noun: "`build`",
    required: &[],
    extensions: true,
    fields: &[
        field("context", Text, Applied, "Build context: a directory or URL"),
        field("dockerfile", Text, Applied, "Path to the Dockerfile"),
        field("dockerfile_inline", Text, Applied, "Inline Dockerfile content"),
        field("entitlements", List(&Text), BUILD_PRIVILEGES, "Extra privileges (entitlements) for the build"),
        field("args", LIST_OR_MAPPING, Applied, "Build arguments"),
        field("ssh", Shape::Either(&[LIST_OR_MAPPING, Text]), Applied, "SSH agents and keys for the build"),
        field("labels", LIST_OR_MAPPING, Applied, "Image labels"),
        field("cache_from", List(&Text), Applied, "Build cache sources"),
        field("cache_to", List(&Text), Applied, "Build cache export destinations"),
        field("no_cache", Boolean, Applied, "Ignore the cache"),
        field("no_cache_filter", TEXT_OR_LIST, Applied, "Stages that ignore the cache"),
        field("additional_contexts", LIST_OR_MAPPING, Applied, "Additional contexts by name"),
        field("network", Text, Applied, "Network mode for `RUN` steps"),
        field("provenance", Shape::Either(&[Text, Boolean]), Noted(ATTESTATION_NOTE), "Add a provenance attestation"),
        field(
            "sbom",
            Shape::Either(&[Text, Boolean]),
            Noted(ATTESTATION_NOTE),
            "Add a software bill of materials (SBOM)",
        ),
        field("pull", Boolean, Applied, "Check for newer base images"),
        field("target", Text, Applied, "Stage to build"),
        field("shm_size", Size, Applied, "Size of `/dev/shm` during the build"),
        field("extra_hosts", EXTRA_HOSTS, Applied, "Entries for `/etc/hosts` in the build"),
        field("isolation", Text, WINDOWS, "Isolation technology for the build"),
        field("privileged", Boolean, BUILD_PRIVILEGES, "Run the build in privileged mode"),
        field(
            "secrets",
            List(&Shape::Either(&[Text, Mapping(&BUILD_SECRET)])),
            Applied,
            "Secrets available to the build",
        ),
        field("tags", List(&Text), Applied, "Additional image tags"),
        field("ulimits", ULIMITS, Applied, "Ulimits for the build"),
        field("platforms", List(&Text), Applied, "Target platforms"),
    ],
};

static BLKIO: Object = Object {
    noun: "`blkio_config`",
    required: &[],
    extensions: false,
    fields: &[
        field("device_read_bps", List(&Mapping(&BLKIO_LIMIT)), Applied, "Read limit in bytes per second"),
        field("device_read_iops", List(&Mapping(&BLKIO_LIMIT)), Applied, "Read limit in operations per second"),
        field("device_write_bps", List(&Mapping(&BLKIO_LIMIT)), Applied, "Write limit in bytes per second"),
        field("device_write_iops", List(&Mapping(&BLKIO_LIMIT)), Applied, "Write limit in operations per second"),
        field("weight", Integer, BLKIO_WEIGHT_NOTE, "Block I/O weight, from 10 to 1000"),
        field("weight_device", List(&Mapping(&BLKIO_WEIGHT)), BLKIO_WEIGHT_NOTE, "Weights for individual devices"),
    ],
};

static BLKIO_LIMIT: Object = Object {
    noun: "a device limit",
    required: &[],
    extensions: false,
    fields: &[field("path", Text, Applied, "Device path"), field("rate", Shape::TextOrNumber, Applied, "Rate limit")],
};

static BLKIO_WEIGHT: Object = Object {
    noun: "a device weight",
    required: &[],
    extensions: false,
    fields: &[
        field("path", Text, Applied, "Device path"),
        field("weight", Integer, Applied, "Weight, from 10 to 1000"),
    ],
};
