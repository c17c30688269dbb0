//! Pure. A Container Device Interface (CDI) spec file, up to version 1.1.0.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::name;

/// Supported CDI versions, oldest first.
const VERSIONS: [&str; 10] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "1.0.0", "1.1.0"];
/// The valid hook names.
const HOOKS: [&str; 6] = ["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"];

/// The file format of a spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Json,
    Yaml,
}

/// A CDI spec.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Document {
    /// The CDI version.
    #[serde(rename = "cdiVersion")]
    pub version: String,
    /// `vendor.com/class`.
    pub kind: String,
    /// Not passed to containers.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
    pub devices: Vec<Device>,
    /// Applied to a container that has any of the devices.
    #[serde(rename = "containerEdits", default)]
    pub edits: Edits,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    /// Unique within its kind.
    pub name: String,
    /// Not passed to containers.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
    /// Applied to a container that has this device.
    #[serde(rename = "containerEdits")]
    pub edits: Edits,
}

/// Edits to a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Edits {
    /// `KEY=value`.
    pub env: Vec<String>,
    /// Nodes in `/dev`.
    pub device_nodes: Vec<DeviceNode>,
    /// Host network interfaces.
    pub net_devices: Vec<NetDevice>,
    pub hooks: Vec<Hook>,
    pub mounts: Vec<Mount>,
    /// CPU cache and memory bandwidth allocation.
    pub intel_rdt: Option<IntelRdt>,
    /// Additional groups for the container's processes.
    pub additional_gids: Vec<u32>,
}

/// A node in `/dev`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct DeviceNode {
    /// The path in the container.
    pub path: String,
    /// The path on the host, if different.
    pub host_path: Option<String>,
    /// `b`, `c`, `u` or `p`. Defaults to the host node's type.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub major: Option<i64>,
    pub minor: Option<i64>,
    /// Permission bits.
    pub file_mode: Option<u32>,
    /// Any of `r`, `w` and `m`. Defaults to all.
    pub permissions: Option<String>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

/// A network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct NetDevice {
    /// The interface name on the host.
    pub host_interface_name: String,
    /// The interface name in the container.
    pub name: String,
}

/// A host program that runs while a container is created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Hook {
    /// For example `createContainer`.
    pub hook_name: String,
    /// The absolute path on the host.
    pub path: String,
    /// Includes `argv[0]`.
    #[serde(default)]
    pub args: Vec<String>,
    /// `KEY=value`.
    #[serde(default)]
    pub env: Vec<String>,
    /// In seconds.
    pub timeout: Option<u32>,
}

/// A mount of a host file or directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Mount {
    /// On the host.
    pub host_path: String,
    /// In the container.
    pub container_path: String,
    /// Mount options such as `ro`, `bind`, `nosuid`.
    #[serde(default)]
    pub options: Vec<String>,
    /// The file system type. Defaults to a bind mount.
    #[serde(rename = "type")]
    pub kind: Option<String>,
}

/// Resource Director Technology.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IntelRdt {
    /// The class of service.
    #[serde(rename = "closID")]
    pub class: Option<String>,
    /// The cache allocation schema.
    #[serde(rename = "l3CacheSchema")]
    pub cache: Option<String>,
    /// The memory bandwidth schema.
    #[serde(rename = "memBwSchema")]
    pub bandwidth: Option<String>,
    /// Schemata lines in the kernel's format.
    pub schemata: Vec<String>,
    /// Creates a dedicated monitoring group.
    #[serde(rename = "enableMonitoring")]
    pub monitoring: bool,
    /// Cache monitoring, up to version 1.0.0.
    #[serde(rename = "enableCMT")]
    pub monitoring_cache: bool,
    /// Bandwidth monitoring, up to version 1.0.0.
    #[serde(rename = "enableMBM")]
    pub monitoring_bandwidth: bool,
}

impl Edits {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The minimum CDI version for these edits, and the feature that requires it.
    fn needs(&self) -> (&'static str, &'static str) {
        let rdt = self.intel_rdt.as_ref();
        if !self.net_devices.is_empty() {
            ("1.1.0", "netDevices")
        } else if rdt.is_some_and(|rdt| !rdt.schemata.is_empty() || rdt.monitoring) {
            ("1.1.0", "intelRdt.schemata and intelRdt.enableMonitoring")
        } else if rdt.is_some() {
            ("0.7.0", "intelRdt")
        } else if !self.additional_gids.is_empty() {
            ("0.7.0", "additionalGids")
        } else if self.device_nodes.iter().any(|node| node.host_path.is_some()) {
            ("0.5.0", "deviceNodes.hostPath")
        } else if self.mounts.iter().any(|mount| mount.kind.is_some()) {
            ("0.4.0", "mounts.type")
        } else {
            ("0.1.0", "")
        }
    }

    fn check(&self, place: &str) -> Result<(), String> {
        for variable in &self.env {
            if variable.find('=').is_none_or(|at| at == 0) {
                return Err(format!("{place}: env `{variable}`: expected KEY=value"));
            }
        }
        for node in &self.device_nodes {
            let at = format!("{place}: deviceNodes `{}`", node.path);
            if !node.path.starts_with('/') {
                return Err(format!("{at}: path must be absolute"));
            }
            if let Some(kind) = node.kind.as_deref().filter(|kind| !["", "b", "c", "u", "p"].contains(kind)) {
                return Err(format!("{at}: type `{kind}`: expected b, c, u or p"));
            }
            let known = |permissions: &String| permissions.chars().all(|one| matches!(one, 'r' | 'w' | 'm'));
            if let Some(wrong) = node.permissions.as_ref().filter(|permissions| !known(permissions)) {
                return Err(format!("{at}: permissions `{wrong}`: expected any of r, w and m"));
            }
            if let Some(number) =
                [node.major, node.minor].into_iter().flatten().find(|number| u32::try_from(*number).is_err())
            {
                return Err(format!("{at}: {number} is not a valid device number"));
            }
        }
        for hook in &self.hooks {
            let at = format!("{place}: hooks `{}`", hook.path);
            if !HOOKS.contains(&hook.hook_name.as_str()) {
                return Err(format!("{at}: hookName `{}`: expected one of {}", hook.hook_name, HOOKS.join(", ")));
            }
            if !hook.path.starts_with('/') {
                return Err(format!("{at}: path must be absolute"));
            }
            if hook.timeout == Some(0) {
                return Err(format!("{at}: timeout must be greater than 0"));
            }
            if let Some(wrong) = hook.env.iter().find(|variable| variable.find('=').is_none_or(|at| at == 0)) {
                return Err(format!("{at}: env `{wrong}`: expected KEY=value"));
            }
        }
        for mount in &self.mounts {
            if mount.host_path.is_empty() || !mount.container_path.starts_with('/') {
                return Err(format!(
                    "{place}: mounts `{}`: hostPath must not be empty and containerPath must be absolute",
                    mount.container_path
                ));
            }
        }
        Ok(())
    }
}

fn position(version: &str) -> Option<usize> {
    VERSIONS.iter().position(|known| *known == version)
}

/// Parses and validates a spec.
///
/// # Errors
/// Returns the problem and its location.
pub fn parse(text: &str, format: Format) -> Result<Document, String> {
    let document: Document = match format {
        Format::Json => serde_json::from_str(text).map_err(|error| error.to_string())?,
        Format::Yaml => serde_yaml::from_str(text).map_err(|error| error.to_string())?,
    };
    check(&document)?;
    Ok(document)
}

fn check(document: &Document) -> Result<(), String> {
    let Some(given) = position(&document.version) else {
        return Err(format!(
            "unknown cdiVersion `{}`: versions up to {} are supported",
            document.version,
            VERSIONS[VERSIONS.len() - 1]
        ));
    };
    if !name::is_kind(&document.kind) {
        return Err(format!("kind `{}`: expected VENDOR/CLASS, such as vendor.com/device", document.kind));
    }
    if document.devices.is_empty() {
        return Err("devices: the list is empty".to_owned());
    }
    let class_has_dot = document.kind.split_once('/').is_some_and(|(_, class)| class.contains('.'));
    let annotated =
        !document.annotations.is_empty() || document.devices.iter().any(|device| !device.annotations.is_empty());
    let mut needs = vec![document.edits.needs()];
    if class_has_dot {
        needs.push(("0.6.0", "a dot in the class name"));
    }
    if annotated {
        needs.push(("0.6.0", "annotations"));
    }
    document.edits.check("containerEdits")?;
    let mut names = BTreeSet::new();
    for device in &document.devices {
        if !name::is_device(&device.name) {
            return Err(format!("devices: `{}` is not a valid device name", device.name));
        }
        if !names.insert(&device.name) {
            return Err(format!("devices: duplicate name `{}`", device.name));
        }
        if device.edits.is_empty() {
            return Err(format!("devices `{}`: its containerEdits are empty", device.name));
        }
        if device.name.starts_with(|first: char| first.is_ascii_digit()) {
            needs.push(("0.5.0", "a device name that starts with a digit"));
        }
        needs.push(device.edits.needs());
        device.edits.check(&format!("devices `{}`", device.name))?;
    }
    match needs.into_iter().find(|(version, _)| position(version).is_some_and(|needed| needed > given)) {
        Some((version, what)) => {
            Err(format!("cdiVersion {} is too old for {what}, which needs {version}", document.version))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHOLE: &str = r#"
cdiVersion: 1.1.0
kind: vendor.com/device
annotations: {whose: vendor}
containerEdits:
  env: ["VENDOR=1"]
devices:
  - name: "0"
    containerEdits:
      env: ["FIRST=yes"]
      deviceNodes:
        - {path: /dev/card0, hostPath: /dev/null, type: c, major: 1, minor: 3, fileMode: 432, permissions: rw, uid: 1, gid: 2}
      netDevices: [{hostInterfaceName: eth1, name: net1}]
      mounts: [{hostPath: /lib/vendor, containerPath: /lib/vendor, options: [ro, bind], type: bind}]
      hooks: [{hookName: createContainer, path: /bin/hook, args: [hook, now], env: ["A=b"], timeout: 5}]
      intelRdt: {closID: class, schemata: ["L3:0=f"], enableMonitoring: true}
      additionalGids: [5]
"#;

    #[test]
    fn complete_spec_is_parsed() {
        let document = parse(WHOLE, Format::Yaml).unwrap();
        assert_eq!(document.kind, "vendor.com/device");
        let edits = &document.devices[0].edits;
        let node = &edits.device_nodes[0];
        assert_eq!((node.file_mode, node.permissions.as_deref(), node.gid), (Some(0o660), Some("rw"), Some(2)));
        assert_eq!((edits.hooks[0].timeout, edits.additional_gids.as_slice()), (Some(5), &[5][..]));
        let json = r#"{"cdiVersion": "0.5.0", "kind": "a.b/c", "devices": [{"name": "x", "containerEdits": {"env": ["A=1"]}}]}"#;
        assert_eq!(parse(json, Format::Json).unwrap().devices[0].name, "x");
    }

    #[test]
    fn errors_include_their_location() {
        let with = |edits: &str| {
            format!("cdiVersion: 1.1.0\nkind: a.b/c\ndevices:\n  - name: x\n    containerEdits: {edits}\n")
        };
        for (text, message) in [
            (
                "cdiVersion: 9.0.0\nkind: a/b\ndevices: []\n".to_owned(),
                "unknown cdiVersion `9.0.0`: versions up to 1.1.0 are supported",
            ),
            ("cdiVersion: 0.5.0\nkind: ab\ndevices: []\n".to_owned(), "kind `ab`: expected VENDOR/CLASS"),
            ("cdiVersion: 0.5.0\nkind: a/b\ndevices: []\n".to_owned(), "devices: the list is empty"),
            ("cdiVersion: 0.5.0\nkind: a/b\ndevices: [{name: x}]\n".to_owned(), "missing field `containerEdits`"),
            (with("{}"), "devices `x`: its containerEdits are empty"),
            (with("{colour: red}"), "unknown field `colour`"),
            (with("{env: [A]}"), "devices `x`: env `A`: expected KEY=value"),
            (with("{deviceNodes: [{path: dev}]}"), "devices `x`: deviceNodes `dev`: path must be absolute"),
            (with("{deviceNodes: [{path: /dev/a, type: z}]}"), "type `z`: expected b, c, u or p"),
            (with("{deviceNodes: [{path: /dev/a, permissions: rx}]}"), "permissions `rx`: expected any of r, w and m"),
            (with("{deviceNodes: [{path: /dev/a, major: -1}]}"), "-1 is not a valid device number"),
            (with("{hooks: [{hookName: later, path: /x}]}"), "hookName `later`: expected one of prestart"),
            (with("{hooks: [{hookName: poststop, path: x}]}"), "hooks `x`: path must be absolute"),
            (with("{mounts: [{hostPath: /x, containerPath: y}]}"), "mounts `y`: hostPath must not be empty"),
        ] {
            let reported = parse(&text, Format::Yaml).unwrap_err();
            assert!(reported.contains(message), "{text}: {reported}");
        }
    }

    #[test]
    fn version_too_old_for_a_feature_is_rejected() {
        let of = |version: &str, name: &str, edits: &str| {
            let text = format!(
                "cdiVersion: {version}\nkind: a.b/c\ndevices:\n  - name: \"{name}\"\n    containerEdits: {edits}\n"
            );
            parse(&text, Format::Yaml)
        };
        for (enough, little, name, edits) in [
            ("0.4.0", "0.3.0", "x", "{mounts: [{hostPath: /a, containerPath: /a, type: bind}]}"),
            ("0.5.0", "0.4.0", "x", "{deviceNodes: [{path: /dev/a, hostPath: /dev/b}]}"),
            ("0.5.0", "0.4.0", "0", "{env: [A=1]}"),
            ("0.7.0", "0.6.0", "x", "{additionalGids: [1]}"),
            ("0.7.0", "0.6.0", "x", "{intelRdt: {closID: a}}"),
            ("1.1.0", "1.0.0", "x", "{netDevices: [{hostInterfaceName: a, name: b}]}"),
        ] {
            assert!(of(enough, name, edits).is_ok(), "{edits}");
            let reported = of(little, name, edits).unwrap_err();
            assert!(reported.starts_with(&format!("cdiVersion {little} is too old for ")), "{reported}");
        }
    }
}
