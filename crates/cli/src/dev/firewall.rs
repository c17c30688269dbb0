//! Handles a local firewall that drops forwarded packets, such as the one that Docker sets up. With
//! `bridge-nf-call-iptables`, such a firewall also filters traffic between the hosts of a test cluster.

use stack_netlink::nftables::{Action, Condition, Family, ListedChain, Nftables, Rule};

use super::plan::Cluster;
use super::wiring::{WiringError, failed};

/// The table with iptables' forwarding rules under the nftables backend.
const TABLE: &str = "filter";
const CHAIN: &str = "FORWARD";

fn connect() -> Result<Nftables, WiringError> {
    Nftables::open().map_err(failed(|| "open an nftables socket".to_owned()))
}

/// If iptables' FORWARD chain has a drop policy, appends rules that accept traffic on the cluster's bridge. Returns
/// warnings about other chains that drop packets.
pub fn open(cluster: &Cluster) -> Result<Vec<String>, WiringError> {
    let connection = connect()?;
    let chains = connection.chains().map_err(failed(|| "list the nftables chains".to_owned()))?;
    let mut warnings = Vec::new();
    for chain in chains.iter().filter(|chain| chain.drops_forwarded && chain.family != Family::Ip6) {
        if chain.family == Family::Ip && chain.table == TABLE && chain.name == CHAIN {
            let accept = |condition| (Rule { conditions: vec![condition], action: Action::Accept }, mark(cluster));
            let bridge = || cluster.bridge.clone();
            let rules = [accept(Condition::Input(bridge())), accept(Condition::Output(bridge()))];
            connection
                .amend(chain, &[], &rules)
                .map_err(failed(|| format!("allow the hosts' traffic in `ip {TABLE} {CHAIN}`")))?;
        } else {
            warnings.push(format!(
                "the nftables chain `{} {} {}` drops forwarded packets; the hosts have no connectivity unless it \
                 accepts packets from and to the interface {}",
                chain.family, chain.table, chain.name, cluster.bridge
            ));
        }
    }
    Ok(warnings)
}

/// The comment that identifies our rules in a chain that we do not own.
fn mark(cluster: &Cluster) -> String {
    format!("stack dev: {}", cluster.bridge)
}

/// Removes the rules added by [`open`]. Succeeds if there are none.
pub fn close(cluster: &Cluster) -> Result<(), WiringError> {
    let connection = connect()?;
    let what = || format!("remove the rules of `stack dev` from `ip {TABLE} {CHAIN}`");
    let mark = mark(cluster);
    let rules = connection.rules(Family::Ip, TABLE).map_err(failed(what))?;
    let ours = rules.iter().filter(|rule| rule.chain == CHAIN && rule.comment == mark).map(|rule| rule.handle);
    let chain = ListedChain {
        family: Family::Ip,
        table: TABLE.to_owned(),
        name: CHAIN.to_owned(),
        sees_forwarded: true,
        drops_forwarded: true,
        drops_input: false,
    };
    connection.amend(&chain, &ours.collect::<Vec<_>>(), &[]).map_err(failed(what))
}
