//! Pure. The inspect response with the fields that Docker has dropped in API 1.52.

use super::Subject;
use crate::encode::text::identifier;
use bollard_stubs::models::ContainerInspectResponse;
use stack_engine::container::ContainerState;

/// The container's settings on the default bridge, which API versions before 1.52 duplicate at the top level.
#[derive(serde::Serialize)]
#[serde(rename_all = "PascalCase")]
struct OlderNetworkSettings {
    bridge: &'static str,
    #[serde(rename = "SandboxID")]
    sandbox_id: String,
    sandbox_key: String,
    hairpin_mode: bool,
    #[serde(rename = "LinkLocalIPv6Address")]
    link_local_ipv6_address: &'static str,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    link_local_ipv6_prefix_len: u8,
    #[serde(rename = "SecondaryIPAddresses")]
    secondary_ip_addresses: Option<()>,
    #[serde(rename = "SecondaryIPv6Addresses")]
    secondary_ipv6_addresses: Option<()>,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
    gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    global_ipv6_prefix_len: i64,
    #[serde(rename = "IPAddress")]
    ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    ip_prefix_len: i64,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: String,
    mac_address: String,
}

/// The response for `/containers/{id}/json`.
pub fn older_inspect(subject: &Subject, document: &ContainerInspectResponse) -> serde_json::Result<serde_json::Value> {
    let networks = document.network_settings.as_ref().and_then(|settings| settings.networks.as_ref());
    let usual = networks.and_then(|networks| networks.get("bridge")).cloned().unwrap_or_default();
    let pid = match subject.container.state {
        ContainerState::Running { pid, .. } => Some(pid),
        _ => None,
    };
    let older = OlderNetworkSettings {
        bridge: "",
        sandbox_id: pid.map(|_| identifier("sandbox", subject.container.id.as_str())).unwrap_or_default(),
        sandbox_key: pid.map(|pid| format!("/proc/{pid}/ns/net")).unwrap_or_default(),
        hairpin_mode: false,
        link_local_ipv6_address: "",
        link_local_ipv6_prefix_len: 0,
        secondary_ip_addresses: None,
        secondary_ipv6_addresses: None,
        endpoint_id: usual.endpoint_id.unwrap_or_default(),
        gateway: usual.gateway.unwrap_or_default(),
        global_ipv6_address: usual.global_ipv6_address.unwrap_or_default(),
        global_ipv6_prefix_len: usual.global_ipv6_prefix_len.unwrap_or_default(),
        ip_address: usual.ip_address.unwrap_or_default(),
        ip_prefix_len: usual.ip_prefix_len.unwrap_or_default(),
        ipv6_gateway: usual.ipv6_gateway.unwrap_or_default(),
        mac_address: usual.mac_address.unwrap_or_default(),
    };
    let mut whole = serde_json::to_value(document)?;
    if let (Some(serde_json::Value::Object(settings)), serde_json::Value::Object(older)) =
        (whole.get_mut("NetworkSettings"), serde_json::to_value(older)?)
    {
        settings.extend(older);
    }
    crate::encode::fill::container(&mut whole);
    Ok(whole)
}
