//! Pure. The keys under `deploy`.

use super::Shape::{self, Duration, Entries, Integer, List, Number, Object as Mapping, Size, Text};
use super::Support::{Applied, Refused};
use super::{LIST_OR_MAPPING, Object, Support, TEXTS, field};

/// Why device driver options are unsupported.
const DEVICE_OPTIONS: Support = Refused(
    "the CDI spec on the hosts determines the options",
    "remove them; set variables such as `NVIDIA_DRIVER_CAPABILITIES` under `environment`",
);

/// `deploy`.
pub(crate) static DEPLOY: Object = Object {
    noun: "`deploy`",
    required: &[],
    extensions: true,
    fields: &[
        field(
            "mode",
            Text,
            Applied,
            "`replicated` (default): `replicas` tasks; `global`: one task on each host; `replicated-job`: `replicas` tasks that run until they succeed; `global-job`: one such task on each host",
        ),
        field(
            "endpoint_mode",
            Text,
            Applied,
            "What the service name resolves to: a virtual IP (`vip`, default) or the task IPs (`dnsrr`, DNS round \
             robin)",
        ),
        field(
            "x-stack-session-affinity",
            Text,
            Applied,
            "Session affinity: `none` (default), or `client-ip` to send a client address to the same task while \
             that task is ready",
        ),
        field("replicas", Integer, Applied, "Number of tasks"),
        field(
            "x-stack-max-concurrent",
            Integer,
            Applied,
            "Maximum number of concurrent tasks of a `replicated-job`; unlimited by default",
        ),
        field("labels", LIST_OR_MAPPING, Applied, "Service labels"),
        field("rollback_config", Mapping(&ROLLBACK_CONFIG), Applied, "How to roll back a failed update"),
        field("update_config", Mapping(&UPDATE_CONFIG), Applied, "Rolling update settings"),
        field("resources", Mapping(&RESOURCES), Applied, "Resource limits and reservations per task"),
        field("restart_policy", Mapping(&RESTART_POLICY), Applied, "Restart policy for containers that exit"),
        field("placement", Mapping(&PLACEMENT), Applied, "Placement constraints and preferences"),
    ],
};

static ROLLBACK_CONFIG: Object = Object {
    noun: "`rollback_config`",
    required: &[],
    extensions: true,
    fields: &[
        field("parallelism", Integer, Applied, "Tasks rolled back at a time; 0 means all"),
        field("delay", Duration, Applied, "Delay between batches"),
        field("failure_action", Text, Applied, "Action after a failed rollback: `pause` or `continue`"),
        field("monitor", Duration, Applied, "Time to monitor each task for failure"),
        field("max_failure_ratio", Number, Applied, "Tolerated failure ratio"),
        field("order", ORDER, Applied, "Whether the old task stops before the new one starts"),
    ],
};

const ORDER: Shape = Shape::Choice(&["start-first", "stop-first"]);

static UPDATE_CONFIG: Object = Object {
    noun: "`update_config`",
    required: &[],
    extensions: true,
    fields: &[
        field("parallelism", Integer, Applied, "Tasks replaced at a time; 0 means all"),
        field("delay", Duration, Applied, "Delay between batches"),
        field("failure_action", Text, Applied, "Action after too many failures: `pause`, `continue` or `rollback`"),
        field("monitor", Duration, Applied, "Time to monitor each new task for failure"),
        field("max_failure_ratio", Number, Applied, "Tolerated ratio of failed tasks, from 0 to 1"),
        field("order", ORDER, Applied, "Whether the old task stops before the new one starts"),
    ],
};

static RESOURCES: Object = Object {
    noun: "`resources`",
    required: &[],
    extensions: true,
    fields: &[
        field("limits", Mapping(&LIMITS), Applied, "Resource limits per task"),
        field("reservations", Mapping(&RESERVATIONS), Applied, "Resource reservations per task"),
    ],
};

static LIMITS: Object = Object {
    noun: "`limits`",
    required: &[],
    extensions: true,
    fields: &[
        field("cpus", Number, Applied, "Number of CPUs, such as `0.5`"),
        field("memory", Size, Applied, "Memory, such as `512m`"),
        field("pids", Integer, Applied, "Maximum number of processes and threads"),
    ],
};

static RESERVATIONS: Object = Object {
    noun: "`reservations`",
    required: &[],
    extensions: true,
    fields: &[
        field("cpus", Number, Applied, "Number of CPUs, such as `0.5`"),
        field("memory", Size, Applied, "Memory, such as `512m`"),
        field(
            "generic_resources",
            List(&Mapping(&GENERIC_RESOURCE)),
            Applied,
            "Generic resources that hosts advertise, such as GPUs for exclusive use",
        ),
        field(
            "devices",
            List(&Mapping(&DEVICE_REQUEST)),
            Applied,
            "Devices such as GPUs, shared with other tasks; select suitable hosts with `placement`",
        ),
    ],
};

static GENERIC_RESOURCE: Object = Object {
    noun: "a generic resource",
    required: &[],
    extensions: true,
    fields: &[field("discrete_resource_spec", Mapping(&DISCRETE_RESOURCE), Applied, "A countable resource")],
};

static DISCRETE_RESOURCE: Object = Object {
    noun: "`discrete_resource_spec`",
    required: &[],
    extensions: true,
    fields: &[
        field("kind", Text, Applied, "Resource name, such as `ssd` or `nvidia.com/gpu`"),
        field("value", Number, Applied, "Amount"),
    ],
};

/// A device request. One of two keys is required, which is checked later together with the values.
pub(crate) static DEVICE_REQUEST: Object = Object {
    noun: "a device request",
    required: &[],
    extensions: true,
    fields: &[
        field("capabilities", TEXTS, Applied, "Required capabilities: `gpu`"),
        field("count", Shape::TextOrNumber, Applied, "Number of devices, or `all`"),
        field("device_ids", TEXTS, Applied, "Device ids"),
        field("driver", Text, Applied, "`nvidia`, or `cdi` for any device by its full name"),
        field("options", LIST_OR_MAPPING, DEVICE_OPTIONS, "Driver options"),
    ],
};

static RESTART_POLICY: Object = Object {
    noun: "`restart_policy`",
    required: &[],
    extensions: true,
    fields: &[
        field("condition", Text, Applied, "Condition: `any`, `on-failure` or `none`"),
        field("delay", Duration, Applied, "Delay before a restart"),
        field("max_attempts", Integer, Applied, "Maximum number of restarts"),
        field("window", Duration, Applied, "Window for counting restarts"),
    ],
};

pub(super) static PLACEMENT: Object = Object {
    noun: "`placement`",
    required: &[],
    extensions: true,
    fields: &[
        field("constraints", List(&Text), Applied, "Placement constraints, such as `node.labels.disk == ssd`"),
        field("preferences", List(&Mapping(&PREFERENCE)), Applied, "How to spread tasks across hosts"),
        field("max_replicas_per_node", Integer, Applied, "Maximum number of tasks on a host"),
        field("x-stack-affinity", List(&Text), Applied, "Services of the stack that must have a task on the same host"),
        field(
            "x-stack-anti-affinity",
            List(&Text),
            Applied,
            "Services of the stack that must have no task on the same host",
        ),
    ],
};

static PREFERENCE: Object = Object {
    noun: "a placement preference",
    required: &[],
    extensions: true,
    fields: &[field("spread", Text, Applied, "Attribute to spread tasks evenly over: `node.labels.zone`")],
};

/// A mapping with arbitrary keys and values.
pub(crate) const FREE: Shape = Entries(&Shape::Any);
