//! Pure. How many addresses of a network's subnets are taken.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bollard_stubs::models::{IpamConfig, IpamStatus, NetworkInspect, NetworkStatus, SubnetStatus};
use ipnet::IpNet;

/// The `Status` of a network. `remote` are addresses that the document does not list, such as those on other hosts.
pub fn address_usage(network: &NetworkInspect, remote: &[IpAddr]) -> NetworkStatus {
    let endpoints = network.containers.iter().flatten().flat_map(|(_, one)| [&one.ipv4_address, &one.ipv6_address]);
    let endpoints = endpoints.filter_map(|text| Some(text.as_ref()?.parse::<IpNet>().ok()?.addr()));
    let used: Vec<IpAddr> = endpoints.chain(remote.iter().copied()).collect();
    let pools = network.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
    let subnets = pools.filter_map(|pool| Some((pool.subnet.clone()?, of_pool(pool, &used)?))).collect();
    NetworkStatus { ipam: Some(IpamStatus { subnets: Some(subnets) }) }
}

fn of_pool(pool: &IpamConfig, used: &[IpAddr]) -> Option<SubnetStatus> {
    let subnet: IpNet = pool.subnet.as_ref()?.parse().ok()?;
    let range: IpNet = pool.ip_range.as_ref().map_or(Ok(subnet), |range| range.parse()).ok()?;
    let named = pool.gateway.iter().chain(pool.auxiliary_addresses.iter().flatten().map(|(_, address)| address));
    let mut taken: BTreeSet<IpAddr> = named.filter_map(|text| text.parse().ok()).chain(used.iter().copied()).collect();
    taken.retain(|address| subnet.contains(address));
    taken.insert(subnet.network());
    taken.extend(Some(subnet.broadcast()).filter(IpAddr::is_ipv4));
    let size = 1_u128.checked_shl((range.max_prefix_len() - range.prefix_len()).into()).unwrap_or(u128::MAX);
    let available = size - taken.iter().filter(|address| range.contains(*address)).count() as u128;
    Some(SubnetStatus {
        ips_in_use: Some(taken.len() as u64),
        dynamic_ips_available: Some(available.try_into().unwrap_or(u64::MAX)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_addresses_count_as_used() {
        let used = ["10.1.0.2", "10.1.1.9", "10.2.0.2", "fd00::2"].map(|address| address.parse().unwrap());
        for (subnet, range, gateway, expected) in [
            ("10.1.0.0/16", None, "10.1.0.1", (5, 65_531)),
            ("10.1.0.0/16", Some("10.1.1.0/24"), "10.1.0.1", (5, 255)),
            ("fd00::/120", None, "fd00::1", (3, 253)),
            ("fd00::/48", None, "fd00::1", (3, u64::MAX)),
        ] {
            let pool = IpamConfig {
                subnet: Some(subnet.to_owned()),
                ip_range: range.map(str::to_owned),
                gateway: Some(gateway.to_owned()),
                auxiliary_addresses: None,
            };
            let status = of_pool(&pool, &used).unwrap();
            assert_eq!(status.ips_in_use.zip(status.dynamic_ips_available), Some(expected), "{subnet}");
        }
    }
}
