//! Pure. Adds fields that Docker's documents always contain, even when empty. Clients read them without checking.

use serde_json::{Value, json};

use super::text::NEVER;

/// Fills in a container document, as in API versions before 1.52.
pub fn container(document: &mut Value) {
    add(
        document,
        json!({
            "ResolvConfPath": "", "HostnamePath": "", "HostsPath": "", "LogPath": "", "ExecIDs": null,
            "HostConfig": {
                "Binds": null, "BlkioDeviceReadBps": null, "BlkioDeviceReadIOps": null,
                "BlkioDeviceWriteBps": null, "BlkioDeviceWriteIOps": null, "BlkioWeightDevice": null, "CapAdd": null,
                "CapDrop": null, "Cgroup": "", "ContainerIDFile": "", "CpuCount": 0, "CpuPercent": 0,
                "DeviceCgroupRules": null, "DeviceRequests": null, "Devices": null, "Dns": null, "DnsOptions": null,
                "DnsSearch": null, "ExtraHosts": null, "GroupAdd": null, "IOMaximumBandwidth": 0, "IOMaximumIOps": 0,
                "Isolation": "", "Links": null, "MaskedPaths": null, "MemorySwappiness": null, "ReadonlyPaths": null, "PidsLimit": null, "PortBindings": null,
                "SecurityOpt": null, "Ulimits": null, "VolumeDriver": "", "VolumesFrom": null,
            },
            "Config": { "Entrypoint": null, "OnBuild": null, "Volumes": null },
        }),
    );
    networks(document);
}

/// Fills in a container's networks.
pub fn networks(document: &mut Value) {
    let networks = document.pointer_mut("/NetworkSettings/Networks").and_then(Value::as_object_mut);
    for network in networks.into_iter().flat_map(|networks| networks.values_mut()) {
        add(
            network,
            json!({
                "Aliases": null, "DNSNames": null, "DriverOpts": null, "GlobalIPv6Address": "", "GlobalIPv6PrefixLen": 0,
                "GwPriority": 0, "IPAMConfig": null, "IPv6Gateway": "", "Links": null,
            }),
        );
    }
}

/// Fills in an image document.
pub fn image(document: &mut Value) {
    add(
        document,
        json!({
            "Parent": "", "DockerVersion": "", "Metadata": { "LastTagTime": NEVER },
            "Config": {
                "Cmd": null, "Entrypoint": null, "Env": null, "Labels": null, "OnBuild": null, "User": "", "Volumes": null,
                "WorkingDir": "",
            },
        }),
    );
}

/// Recursively adds the fields of `usual` that are missing.
fn add(document: &mut Value, usual: Value) {
    let (Value::Object(members), Value::Object(usual)) = (document, usual) else { return };
    for (key, value) in usual {
        match members.get_mut(&key) {
            Some(member) => add(member, value),
            None => drop(members.insert(key, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_fields_are_kept_and_missing_ones_added() {
        let mut document = json!({
            "LogPath": "/x", "HostConfig": {"Binds": ["a:/b"]}, "NetworkSettings": {"Networks": {"bridge": {"IPAddress": "1"}}},
        });
        container(&mut document);
        assert_eq!((&document["LogPath"], &document["HostConfig"]["Binds"][0]), (&"/x".into(), &"a:/b".into()));
        assert_eq!(document["HostConfig"].get("CapAdd"), Some(&Value::Null));
        assert_eq!(document.get("Config"), Some(&json!({"Entrypoint": null, "OnBuild": null, "Volumes": null})));
        assert_eq!(document["NetworkSettings"]["Networks"]["bridge"]["IPv6Gateway"], "");
    }
}
