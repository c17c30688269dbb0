//! Pure. A container's devices, specified by path, by CDI name, or by a device request (`gpus`,
//! `reservations.devices`). Requests are resolved to CDI names.

use std::collections::BTreeMap;

use stack_model::spec::DeviceMapping;
use stack_model::validation::resource_kind;

use super::read::{self, Fields};
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};
use crate::short::device::is_name;
use crate::tree::{Node, Value};

/// The CDI device kind in the specifications that NVIDIA's tool generates.
const NVIDIA: &str = "nvidia.com/gpu";
/// The maximum device `count`; more than any host has.
const MAX_DEVICE_COUNT: i64 = 1024;

/// Returns the devices given by path, and those given by CDI name.
pub(super) fn devices(fields: &Fields<'_>, journal: &mut Journal) -> (Vec<DeviceMapping>, Vec<String>) {
    let list = fields.path.key("devices");
    let (mut devices, mut names) = (Vec::new(), Vec::new());
    for (index, node) in fields.items("devices").iter().enumerate() {
        let device = Fields::new(node, list.index(index));
        let (Some(source), Some(target)) = (device.text("source", journal), device.text("target", journal)) else {
            continue;
        };
        let permissions = device.text("permissions", journal).unwrap_or_else(|| "rwm".to_owned());
        if is_name(&source) {
            if target != source || permissions != "rwm" {
                journal.push(
                    Problem::new(
                        Code::BadDevice,
                        node.place,
                        &device.path,
                        "the CDI spec on the hosts determines the path and permissions of a named device",
                    )
                    .hint(format!("specify only `{source}`")),
                );
            } else if !names.contains(&source) {
                names.push(source);
            }
            continue;
        }
        if !source.starts_with('/') || !target.starts_with('/') {
            journal.push(
                Problem::new(Code::NotAbsolute, node.place, &device.path, "device paths must be absolute")
                    .hint("use `/dev/NAME`, or a CDI device name: `vendor.com/class=name`"),
            );
            continue;
        }
        let known = stack_model::validation::rules::device_permissions(&permissions).is_ok();
        if !known {
            journal.push(
                Problem::new(
                    Code::BadDevice,
                    device.node("permissions").map_or(node.place, |node| node.place),
                    &device.path,
                    "device permissions must be a combination of `r`, `w` and `m`",
                )
                .hint("use `rwm` for all of them"),
            );
            continue;
        }
        devices.push(DeviceMapping { source, target, permissions });
    }
    let deploy = fields.fields("deploy");
    let resources = deploy.fields("resources");
    let reserved = resources.fields("reservations");
    let requests = requested(&reserved, "devices", true, journal).into_iter();
    for name in requests.chain(requested(fields, "gpus", false, journal)) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    (devices, names)
}

/// The amounts under `reservations.generic_resources`, by kind.
pub(super) fn generic_resources(fields: &Fields<'_>, journal: &mut Journal) -> BTreeMap<String, u64> {
    let deploy = fields.fields("deploy");
    let resources = deploy.fields("resources");
    let reserved = resources.fields("reservations");
    let list = reserved.path.key("generic_resources");
    let mut amounts = BTreeMap::new();
    for (index, node) in reserved.items("generic_resources").iter().enumerate() {
        let item = Fields::new(node, list.index(index));
        let request = item.fields("discrete_resource_spec");
        let (Some(kind_node), Some(_)) = (request.given("kind"), request.given("value")) else {
            let problem =
                Problem::new(Code::BadValue, node.place, &item.path, "a generic resource needs a kind and a value");
            journal.push(problem.hint("write `discrete_resource_spec: {kind: ssd, value: 1}`"));
            continue;
        };
        let (Some(kind), Some(amount)) =
            (request.text("kind", journal), request.integer("value", 1, i64::MAX, journal))
        else {
            continue;
        };
        let path = request.path.key("kind");
        if let Err(rule) = resource_kind(&kind) {
            journal.push(read::violation(Code::BadValue, kind_node, &path, rule));
        } else if amounts.insert(kind, amount.unsigned_abs()).is_some() {
            let problem = Problem::new(
                Code::Conflict,
                kind_node.place,
                &path,
                format!("{} is reserved twice", kind_node.quoted()),
            );
            journal.push(problem.hint("keep one entry with the whole amount"));
        }
    }
    amounts
}

/// Resolves the device requests under `key` to CDI names. If `uses_capabilities`, the device type comes from
/// `capabilities` rather than from the key.
fn requested(fields: &Fields<'_>, key: &str, uses_capabilities: bool, journal: &mut Journal) -> Vec<String> {
    let list = fields.path.key(key);
    let mut names = Vec::new();
    for (index, node) in fields.items(key).iter().enumerate() {
        let request = Fields::new(node, list.index(index));
        let mut wrong = |key: &str, what: &dyn Fn(&str) -> String, hint: &str| {
            let node = request.node(key).unwrap_or(node);
            let path = request.path.key(key);
            let path = if request.node(key).is_some() { &path } else { &request.path };
            journal.push(Problem::new(Code::BadDevice, node.place, path, what(&node.quoted())).hint(hint));
        };
        let driver = request.node("driver").and_then(Node::as_text).unwrap_or_default();
        match driver {
            "cdi" if request.items("device_ids").is_empty() => wrong(
                "device_ids",
                &|_| "the driver `cdi` requires device names".to_owned(),
                "list the names under `device_ids`: `vendor.com/class=name`",
            ),
            "cdi" => names.extend(identified(&request, "", journal)),
            "" | "nvidia" if uses_capabilities && lacks_gpu(&request) => wrong(
                "capabilities",
                &|_| "only devices with the capability `gpu` are supported, and it is not requested".to_owned(),
                "use `capabilities: [gpu]`, or name other devices under the driver `cdi` or the key `devices`",
            ),
            "" | "nvidia" if request.node("device_ids").is_some() => {
                names.extend(identified(&request, NVIDIA, journal))
            }
            "" | "nvidia" => match request.node("count").map(|node| &node.value) {
                None | Some(Value::Integer(-1)) => names.push(format!("{NVIDIA}=all")),
                Some(Value::Integer(count @ 1..=MAX_DEVICE_COUNT)) => {
                    names.extend((0..*count).map(|index| format!("{NVIDIA}={index}")));
                }
                Some(Value::Integer(_)) => wrong(
                    "count",
                    &|count| format!("{count} is not a valid device count"),
                    "use a number from 1 to 1024, or `all`",
                ),
                // Not a number; already reported.
                Some(_) => {}
            },
            _ => wrong(
                "driver",
                &|driver| format!("the device driver {driver} is not supported"),
                "use `nvidia`, or `cdi` with the names of the devices under `device_ids`: `vendor.com/class=name`",
            ),
        }
    }
    names
}

/// Whether capabilities are listed but none of them is a GPU capability.
fn lacks_gpu(request: &Fields<'_>) -> bool {
    request.node("capabilities").is_some()
        && !request.items("capabilities").iter().any(|capability| capability.as_text() == Some("gpu"))
}

/// The devices under `device_ids`: full CDI names, or an index or id within `kind`.
fn identified(request: &Fields<'_>, kind: &str, journal: &mut Journal) -> Vec<String> {
    let list = request.path.key("device_ids");
    let ids = request.texts("device_ids", journal).unwrap_or_default();
    let mut names = Vec::new();
    for (index, (id, node)) in ids.into_iter().zip(request.items("device_ids")).enumerate() {
        let name = if kind.is_empty() || id.starts_with(kind) { id } else { format!("{kind}={id}") };
        if is_name(&name) {
            names.push(name);
            continue;
        }
        let (what, hint) = match kind {
            "" => (
                "is not a valid name for the driver `cdi`",
                "specify the vendor, class and device: `vendor.com/class=name`",
            ),
            _ => (
                "is neither a device index nor a device id",
                "use a number such as `0`, or an identifier such as `GPU-3faa8a4d`",
            ),
        };
        let what = format!("{} {what}", node.quoted());
        journal.push(Problem::new(Code::BadDevice, node.place, &list.index(index), what).hint(hint));
    }
    names
}
