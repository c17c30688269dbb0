//! Other programs that manage the host's network: firewalld, systemd-networkd and NetworkManager.
//!
//! Their files show what they do. Their own commands would start an interpreter or need D-Bus, for each report.

use std::fs;
use std::path::Path;

use stack_api::examination::{Finding, Verdict};
use stack_network::{Firewalls, OwnLink};

/// Blocks.
pub(super) fn check(prefix: &str) -> Vec<Finding> {
    let links = stack_network::present_links(prefix).unwrap_or_default();
    let has_firewalld = Firewalls::open().and_then(|firewalls| firewalls.has_forward_chain("firewalld"));
    find(Path::new("/"), &links, has_firewalld.unwrap_or(false))
}

fn find(root: &Path, links: &[OwnLink], has_firewalld: bool) -> Vec<Finding> {
    let claimed = |directory: &str, marks: &[&str]| {
        links.iter().find(|link| {
            let state = fs::read_to_string(root.join(directory).join(link.index.to_string())).unwrap_or_default();
            state.lines().any(|line| marks.contains(&line))
        })
    };
    let networkd = claimed("run/systemd/netif/links", &["ADMIN_STATE=configured", "ADMIN_STATE=configuring"]).map(|link| {
        let text = format!("it configures {}, and may remove the addresses and ports of container networks", link.name);
        let remedy = "run `printf '[Match]\\nName=stack*\\n[Link]\\nUnmanaged=yes\\n' >/etc/systemd/network/00-stack.network && \
                      networkctl reload`";
        Finding::of("systemd-networkd", Verdict::Warning, text, remedy)
    });
    let network_manager = claimed("run/NetworkManager/devices", &["managed=true"]).map(|link| {
        let text = format!("it manages {}, and may reconfigure the links of container networks", link.name);
        let remedy = "run `printf '[keyfile]\\nunmanaged-devices+=interface-name:stack*\\n' \
                      >/etc/NetworkManager/conf.d/90-stack.conf && systemctl reload NetworkManager`";
        Finding::of("NetworkManager", Verdict::Warning, text, remedy)
    });
    let firewalld = has_firewalld.then(|| zoneless(&root.join("etc/firewalld"), links)).flatten().map(|link| {
        let text = format!("{} is in no zone, so firewalld rejects connections that containers open", link.name);
        let remedy = "run `firewall-cmd --permanent --zone=trusted --add-interface=stack+ && firewall-cmd --reload`";
        Finding::of("firewalld", Verdict::Failure, text, remedy)
    });
    [networkd, network_manager, firewalld].into_iter().flatten().collect()
}

/// A link that gets the default zone of firewalld, unless that accepts everything.
fn zoneless<'a>(directory: &Path, links: &'a [OwnLink]) -> Option<&'a OwnLink> {
    let settings = fs::read_to_string(directory.join("firewalld.conf")).unwrap_or_default();
    if settings.lines().any(|line| line.trim() == "DefaultZone=trusted") {
        return None;
    }
    let files = fs::read_dir(directory.join("zones")).into_iter().flatten().flatten().map(|entry| entry.path());
    // firewalld keeps the previous version of a zone as `NAME.xml.old`.
    let zones = files.filter(|path| path.extension().is_some_and(|end| end == "xml"));
    let zones: String = zones.filter_map(|path| fs::read_to_string(path).ok()).collect();
    let names = zones.split("<interface name=").skip(1).filter_map(|rest| rest.split(['"', '\'']).nth(1));
    let names: Vec<&str> = names.collect();
    let matches = |name: &str, link: &str| name.strip_suffix('+').map_or(name == link, |start| link.starts_with(start));
    links.iter().find(|link| link.is_routed && !names.iter().any(|name| matches(name, &link.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_named_only_while_it_claims_a_link() {
        let root = tempfile::tempdir().unwrap();
        let link = |index, name: &str, is_routed| OwnLink { index, name: name.to_owned(), is_routed };
        let links = [link(7, "stacko000001", true), link(8, "stackp000000001", false)];
        let after = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            Vec::from_iter(find(root.path(), &links, true).into_iter().map(|finding| finding.subject)).join(" ")
        };
        assert_eq!(find(root.path(), &links, false), []);
        assert_eq!(after("etc/firewalld/zones/public.xml", r#"<zone><interface name="eth0"/></zone>"#), "firewalld");
        assert_eq!(after("etc/firewalld/zones/trusted.xml.old", r#"<interface name="stack+"/>"#), "firewalld");
        assert_eq!(after("etc/firewalld/zones/trusted.xml", r#"<interface name="stacko+"/>"#), "");
        assert_eq!(after("run/systemd/netif/links/2", "ADMIN_STATE=configured\n"), "");
        assert_eq!(after("run/systemd/netif/links/8", "ADMIN_STATE=configuring\n"), "systemd-networkd");
        assert_eq!(after("run/systemd/netif/links/8", "ADMIN_STATE=unmanaged\n"), "");
        assert_eq!(after("run/NetworkManager/devices/7", "[device]\nmanaged=true\n"), "NetworkManager");
        assert_eq!(after("run/NetworkManager/devices/7", "[device]\n"), "");
    }
}
