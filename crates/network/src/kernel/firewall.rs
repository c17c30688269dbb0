//! Coexistence with other firewalls on the host, such as Docker's.
//!
//! An `accept` in our table does not override a `drop` in another. If the iptables chain has a drop policy, accept
//! rules for our bridges and tunnels are appended after all explicit rules. Other tables only cause a warning.

use stack_netlink::nftables::{Action, Condition, Family, ListedChain, ListedRule, Nftables, Rule};

use super::{KernelError, RulesSocket, refused};

/// The table in which iptables-nft keeps its forwarding rules.
const TABLE: &str = "filter";
const CHAIN: &str = "FORWARD";
const INPUT: &str = "INPUT";
/// The start of the warning about a chain with a drop policy.
pub const CHAIN_WARNING: &str = "the nftables chain";

/// The comment that marks our rules in a foreign chain.
fn mark(table: &str, bridge: &str, direction: &str) -> String {
    format!("{table}: {direction} {bridge}")
}

/// The interfaces that other firewalls must let through.
#[derive(Debug, Clone, Copy)]
pub struct OwnLinks<'a> {
    pub bridges: &'a [String],
    /// The bridges with IPv6.
    pub bridges6: &'a [String],
    /// Their packets are input of the host, from IPv6 addresses that no rule of an operator names. Our own table filters them.
    pub tunnels: &'a [String],
}

/// Allows exactly these links through each address family's firewall. Returns warnings about chains that still block
/// them.
pub fn open_firewalls(table: &str, links: OwnLinks<'_>) -> Result<Vec<String>, KernelError> {
    open_firewalls_by(&*RulesSocket::open(None)?, table, links)
}

pub(super) fn open_firewalls_by(
    connection: &Nftables,
    table: &str,
    OwnLinks { bridges, bridges6, tunnels }: OwnLinks<'_>,
) -> Result<Vec<String>, KernelError> {
    let chains = connection.chains().map_err(refused(|| "list the nftables chains".to_owned()))?;
    if chains.iter().any(|chain| *chain == of_iptables(Family::Ip6, INPUT)) {
        let_through(connection, &of_iptables(Family::Ip6, INPUT), table, tunnels)?;
    }
    let mut warnings = Vec::new();
    for chain in chains.into_iter().filter(|chain| chain.drops_forwarded && chain.table != table) {
        let concerned: Vec<String> = match chain.family {
            Family::Ip => bridges.to_vec(),
            Family::Ip6 => bridges6.to_vec(),
            Family::Inet => {
                bridges.iter().chain(bridges6.iter().filter(|bridge| !bridges.contains(bridge))).cloned().collect()
            }
        };
        if is_of_iptables(&chain) {
            let_through(connection, &chain, table, &concerned)?;
        } else if !concerned.is_empty() {
            warnings.push(format!(
                "{CHAIN_WARNING} `{} {} {}` drops forwarded packets; containers have no connectivity unless it \
                 accepts traffic from and to the interfaces {}",
                chain.family,
                chain.table,
                chain.name,
                concerned.join(", ")
            ));
        }
    }
    Ok(warnings)
}

/// A chain of iptables with a drop policy.
fn of_iptables(family: Family, name: &str) -> ListedChain {
    ListedChain {
        family,
        table: TABLE.to_owned(),
        name: name.to_owned(),
        sees_forwarded: name == CHAIN,
        drops_forwarded: name == CHAIN,
        drops_input: name == INPUT,
    }
}

fn is_of_iptables(chain: &ListedChain) -> bool {
    chain.family != Family::Inet && chain.table == TABLE && chain.name == CHAIN
}

/// The other firewalls of the namespace in which it was opened.
#[derive(Debug)]
pub struct Firewalls(RulesSocket);

impl Firewalls {
    /// # Errors
    /// Fails if the kernel has no nftables.
    pub fn open() -> Result<Self, KernelError> {
        RulesSocket::open(None).map(Self)
    }

    /// Whether a table of this name filters forwarded packets.
    ///
    /// # Errors
    /// Fails if the kernel does not list its chains.
    pub fn has_forward_chain(&self, table: &str) -> Result<bool, KernelError> {
        let chains = self.0.chains().map_err(refused(|| "list the nftables chains".to_owned()))?;
        Ok(chains.iter().any(|chain| chain.sees_forwarded && chain.table == table))
    }

    /// The family, table and name of a chain that surely drops all new IPv4 connections from and to containers.
    ///
    /// # Errors
    /// Fails if the kernel does not list its rules.
    pub fn blocking_chain(&self) -> Result<Option<String>, KernelError> {
        let chains = self.0.chains().map_err(refused(|| "list the nftables chains".to_owned()))?;
        for chain in chains.iter().filter(|chain| chain.sees_forwarded && chain.family != Family::Ip6) {
            let ListedChain { family, table, name, .. } = chain;
            let listed = self.0.rules(*family, table);
            let rules = listed.map_err(refused(|| format!("list the nftables table `{family} {table}`")))?;
            let mut own = rules.iter().filter(|rule| rule.chain == *name);
            let decisive = own.find(|rule| rule.refuses_all() || rule.may_accept_new());
            // Our own rules precede the policy of iptables, but not its last rule.
            if decisive.map_or(chain.drops_forwarded && !is_of_iptables(chain), ListedRule::refuses_all) {
                return Ok(Some(format!("{family} {table} {name}")));
            }
        }
        Ok(None)
    }
}

fn let_through(connection: &Nftables, chain: &ListedChain, table: &str, links: &[String]) -> Result<(), KernelError> {
    let present = our_rules(connection, chain, table)?;
    let accept = |condition| Rule { conditions: vec![condition], action: Action::Accept };
    let desired: Vec<(Rule, String)> = links
        .iter()
        .flat_map(|link| {
            let to = chain.drops_forwarded.then(|| ("to", Condition::Output(link.clone())));
            let directions = [("from", Condition::Input(link.clone()))].into_iter().chain(to);
            directions.map(move |(direction, condition)| (accept(condition), mark(table, link, direction)))
        })
        .collect();
    let is_wanted = |rule: &&ListedRule| desired.iter().any(|(_, mark)| rule.comment == *mark);
    let gone: Vec<u64> = present.iter().filter(|rule| !is_wanted(rule)).map(|rule| rule.handle).collect();
    let new: Vec<(Rule, String)> =
        desired.iter().filter(|(_, mark)| !present.iter().any(|rule| rule.comment == *mark)).cloned().collect();
    let amended = connection.amend(chain, &gone, &new);
    amended.map_err(refused(|| format!("allow container traffic in `{} {TABLE} {}`", chain.family, chain.name)))
}

fn our_rules(connection: &Nftables, chain: &ListedChain, table: &str) -> Result<Vec<ListedRule>, KernelError> {
    let family = chain.family;
    let listed = connection.rules(family, TABLE);
    let mut rules = listed.map_err(refused(|| format!("list the nftables table `{family} {TABLE}`")))?;
    rules.retain(|rule| {
        let rest = rule.comment.strip_prefix(table);
        rule.chain == chain.name && rest.is_some_and(|rest| rest.starts_with(": from ") || rest.starts_with(": to "))
    });
    Ok(rules)
}

/// Removes our rules from the foreign chains, regardless of their current policy.
pub fn close_firewalls(table: &str) -> Result<(), KernelError> {
    let connection = RulesSocket::open(None)?;
    for (family, name) in [(Family::Ip, CHAIN), (Family::Ip6, CHAIN), (Family::Ip6, INPUT)] {
        let_through(&connection, &of_iptables(family, name), table, &[])?;
    }
    Ok(())
}
