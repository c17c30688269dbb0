//! Pure. The top-level keys of a stack file, and those of networks, volumes, configs, secrets, models and includes.

use super::Shape::{self, Boolean, Entries, Integer, List, Named, Null, Object as Mapping, Text};
use super::Support::{Applied, Refused};
use super::service::{HOOK, MODELS, SERVICE};
use super::{DRIVER_OPTIONS, LIST_OR_MAPPING, Object, TEXT_OR_LIST, field};

const SECRET_DRIVER: Support =
    Refused("the cluster stores its secrets itself", "use `file`, `environment` or `external: true`");
/// The hint for volume settings that need more than a host directory.
const GATEWAY: Support = Refused("each host is the gateway for its own containers", "omit it");
const IP_RANGE: Support = Refused("the cluster assigns all addresses of an overlay network", "set only `subnet`");
const IPAM_OPTIONS: Support = Refused("the cluster assigns the addresses", "omit it");

/// The whole file.
pub(crate) static STACK: Object = Object {
    noun: "a stack file",
    required: &[],
    extensions: true,
    fields: &[
        field("version", Text, Applied, "Obsolete, ignored"),
        field("name", Text, Applied, "Stack name"),
        field("include", List(&Shape::Either(&[Text, Mapping(&INCLUDE)])), Applied, "Additional stack files"),
        field("services", Named(&Shape::Either(&[Mapping(&SERVICE), Null])), Applied, "Service definitions"),
        field("models", Named(&Mapping(&MODEL)), MODELS, "Language models for services"),
        field("networks", Named(&Shape::Either(&[Mapping(&NETWORK), Null])), Applied, "Overlay networks"),
        field("volumes", Named(&Shape::Either(&[Mapping(&VOLUME), Null])), Applied, "Named volumes"),
        field("secrets", Named(&Mapping(&SECRET)), Applied, "Secrets for services"),
        field("configs", Named(&Mapping(&CONFIG)), Applied, "Configuration files for services"),
    ],
};

static INCLUDE: Object = Object {
    noun: "an include",
    required: &[],
    extensions: false,
    fields: &[
        field("path", TEXT_OR_LIST, Applied, "The file, or several files; later ones override earlier ones"),
        field("env_file", TEXT_OR_LIST, Applied, "Variables for the included files"),
        field("project_directory", Text, Applied, "Base directory for relative paths in the included files"),
    ],
};

const EXTERNAL: Shape = Shape::Either(&[Boolean, Mapping(&EXTERNAL_NAME)]);

static EXTERNAL_NAME: Object = Object {
    noun: "`external`",
    required: &[],
    extensions: true,
    fields: &[field("name", Text, Applied, "Obsolete: use `name` next to `external: true`")],
};

static NETWORK: Object = Object {
    noun: "a network",
    required: &[],
    extensions: true,
    fields: &[
        field("name", Text, Applied, "Name in the cluster; default STACK_KEY"),
        field("driver", Text, Applied, "`overlay` or `bridge`; both create an overlay network"),
        field(
            "driver_opts",
            DRIVER_OPTIONS,
            Applied,
            "`com.docker.network.driver.mtu`: MTU in bytes; `encrypted`: same as `x-stack-encrypted`",
        ),
        field(
            "x-stack-encrypted",
            Boolean,
            Applied,
            "Encrypt traffic between hosts (WireGuard); default from `stack cluster init`",
        ),
        field("ipam", Mapping(&IPAM), Applied, "IP address management (IPAM) settings"),
        field("external", EXTERNAL, Applied, "Use an existing network, from `stack network create` or another stack"),
        field("internal", Boolean, Applied, "Restrict external access to the network"),
        field(
            "enable_ipv4",
            Boolean,
            Applied,
            "IPv4 addresses; `false` needs `enable_ipv6: true`, and published ports are then reachable only over IPv6",
        ),
        field("enable_ipv6", Boolean, Applied, "IPv6 addresses"),
        field("attachable", Boolean, Applied, "Allow standalone containers to attach, as with `docker run --network`"),
        field("labels", LIST_OR_MAPPING, Applied, "Network labels"),
    ],
};

static IPAM: Object = Object {
    noun: "`ipam`",
    required: &[],
    extensions: true,
    fields: &[
        field("driver", Text, Applied, "IPAM driver: `default`"),
        field("config", List(&Mapping(&IPAM_CONFIG)), Applied, "Subnets: at most one for IPv4 and one for IPv6"),
        field("options", Entries(&Text), IPAM_OPTIONS, "Driver options"),
    ],
};

static IPAM_CONFIG: Object = Object {
    noun: "an IPAM config entry",
    required: &[],
    extensions: true,
    fields: &[
        field("subnet", Text, Applied, "Subnet, such as `10.5.0.0/16`"),
        field("ip_range", Text, IP_RANGE, "IP range to allocate container addresses from"),
        field("gateway", Text, GATEWAY, "Gateway"),
        field("aux_addresses", Entries(&Text), IP_RANGE, "Reserved addresses"),
    ],
};

static VOLUME: Object = Object {
    noun: "a volume",
    required: &[],
    extensions: true,
    fields: &[
        field("name", Text, Applied, "Name on the hosts; default STACK_KEY"),
        field("driver", Text, Applied, "Volume driver: `local`"),
        field(
            "driver_opts",
            DRIVER_OPTIONS,
            Applied,
            "Mount options `type`, `device` and `o`, as in Docker's `local` driver",
        ),
        field("external", EXTERNAL, Applied, "Use an existing volume; tasks fail on hosts without it"),
        field("labels", LIST_OR_MAPPING, Applied, "Volume labels"),
        field(
            "x-stack-when-lost",
            Text,
            Applied,
            "What happens if the host with the data is lost: the task waits for it (`wait`, default), or starts \
             with an empty volume on another host (`start-empty`, for caches)",
        ),
        field(
            "x-stack-per-replica",
            Boolean,
            Applied,
            "Give each replica its own volume, `NAME.1`, `NAME.2`, ...; it is kept when the service is scaled down",
        ),
        field("x-stack-backup", Mapping(&BACKUP), Applied, "Back up the volume on a schedule"),
        field("x-stack-standby", Mapping(&STANDBY), Applied, "Keep a crash-consistent copy on another host"),
    ],
};

static STANDBY: Object = Object {
    noun: "a standby copy",
    required: &[],
    extensions: true,
    fields: &[
        field(
            "every",
            Shape::Duration,
            Applied,
            "Interval between rounds; at least 1s; default a quarter of `max_loss`",
        ),
        field(
            "max_pause",
            Shape::Duration,
            Applied,
            "Maximum time that containers are paused for a round; default 10s",
        ),
        field(
            "failover",
            Shape::Choice(&["manual", "auto"]),
            Applied,
            "Who promotes the copy when the volume's host is lost",
        ),
        field("max_loss", Shape::Duration, Applied, "Age of the oldest round that `failover: auto` promotes"),
        field(
            "mode",
            Shape::Choice(&["rounds", "sync"]),
            Applied,
            "With `sync`, an fsync returns when both hosts have the data",
        ),
        field("size", Shape::Size, Applied, "Size of a volume with `mode: sync`; 128M to 15T"),
    ],
};

static BACKUP: Object = Object {
    noun: "a backup",
    required: &["schedule", "to"],
    extensions: true,
    fields: &[
        field("schedule", Text, Applied, "Cron pattern in UTC, such as `0 3 * * *`"),
        field("to", Text, Applied, "Directory on the volume's host, or `s3://BUCKET/PREFIX`"),
        field("keep", Integer, Applied, "Number of backups to keep; default 7"),
        field("endpoint", Text, Applied, "S3 endpoint of the bucket; default Amazon S3"),
        field("region", Text, Applied, "Region of the bucket; default `us-east-1`"),
        field(
            "credentials",
            Text,
            Applied,
            "Name of the secret that holds the bucket credentials, as `ACCESS_KEY:SECRET_KEY`",
        ),
        field("recipients", List(&Text), Applied, "age public keys (`age1…`) to encrypt the backups to"),
        field(
            "before",
            List(&Mapping(&HOOK)),
            Applied,
            "Commands to run before each backup, such as a dump into the volume",
        ),
        field(
            "after",
            List(&Mapping(&HOOK)),
            Applied,
            "Commands to run after the volume has been read, even after a failure",
        ),
        field(
            "service",
            Text,
            Applied,
            "Service that runs the commands; default: the only service that mounts the volume",
        ),
    ],
};

const FILE_NAME: &str = "Name in the cluster; default STACK_KEY";
const FILE_EXTERNAL_NOTE: &str = "Use an existing secret or config";
const TEMPLATE: &str = "`golang`: expand templates such as `{{.Node.Hostname}}` for each task";

static SECRET: Object = Object {
    noun: "a secret",
    required: &[],
    extensions: true,
    fields: &[
        field("name", Text, Applied, FILE_NAME),
        field("environment", Text, Applied, "Environment variable to read the content from when `stack deploy` runs"),
        field("file", Text, Applied, "Local file to read the content from"),
        field("external", EXTERNAL, Applied, FILE_EXTERNAL_NOTE),
        field("labels", LIST_OR_MAPPING, Applied, "Secret labels"),
        field("driver", Text, SECRET_DRIVER, "Secret driver"),
        field("driver_opts", DRIVER_OPTIONS, SECRET_DRIVER, "Driver options"),
        field("template_driver", Text, Applied, TEMPLATE),
    ],
};

static CONFIG: Object = Object {
    noun: "a config",
    required: &[],
    extensions: true,
    fields: &[
        field("name", Text, Applied, FILE_NAME),
        field("content", Text, Applied, "Content"),
        field("environment", Text, Applied, "Environment variable to read the content from when `stack deploy` runs"),
        field("file", Text, Applied, "Local file to read the content from"),
        field("external", EXTERNAL, Applied, FILE_EXTERNAL_NOTE),
        field("labels", LIST_OR_MAPPING, Applied, "Config labels"),
        field("template_driver", Text, Applied, TEMPLATE),
    ],
};

static MODEL: Object = Object {
    noun: "a model",
    required: &["model"],
    extensions: true,
    fields: &[
        field("name", Text, MODELS, "Model name"),
        field("model", Text, MODELS, "Model to run"),
        field("context_size", Integer, MODELS, "Context size"),
        field("runtime_flags", List(&Text), MODELS, "Flags for the model server"),
    ],
};

/// The support status of keys for Windows containers.
pub(crate) const WINDOWS: Support = Refused("it applies to Windows containers", "remove it");

use super::Support;
