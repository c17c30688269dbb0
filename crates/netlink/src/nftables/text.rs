//! Pure. Prints tables in the format of `nft`.

use std::fmt;
use std::net::SocketAddr;

use ipnet::IpNet;

use super::table::{
    Action, AddressFamily, Choice, Condition, Family, Hook, Part, PartType, SOURCE_SEED, Table, Value, ValueType,
};

impl fmt::Display for PartType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Ipv4 => "ipv4_addr",
            Self::Ipv6 => "ipv6_addr",
            Self::Number => "mark",
            Self::Protocol => "inet_proto",
            Self::Port => "inet_service",
            Self::Interface => "ifname",
        })
    }
}

impl fmt::Display for Part {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ipv4(address) => write!(formatter, "{address}"),
            Self::Ipv6(address) => write!(formatter, "{address}"),
            Self::Number(number) => write!(formatter, "{number}"),
            Self::Protocol(number) => formatter.write_str(&protocol(*number)),
            Self::Port(port) => write!(formatter, "{port}"),
            Self::Interface(name) => write!(formatter, "\"{name}\""),
        }
    }
}

/// The IANA name of a protocol.
fn protocol(number: u8) -> String {
    let name = match number {
        1 => "icmp",
        6 => "tcp",
        17 => "udp",
        58 => "ipv6-icmp",
        132 => "sctp",
        _ => return number.to_string(),
    };
    name.to_owned()
}

fn joined<T: fmt::Display>(parts: &[T]) -> String {
    parts.iter().map(T::to_string).collect::<Vec<_>>().join(" . ")
}

impl fmt::Display for Value {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member => Ok(()),
            Self::Goto(chain) => write!(formatter, " : goto {chain}"),
            Self::Data(parts) => write!(formatter, " : {}", joined(parts)),
        }
    }
}

impl fmt::Display for AddressFamily {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Ipv4 => "ip",
            Self::Ipv6 => "ip6",
        })
    }
}

impl fmt::Display for Family {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
        })
    }
}

impl fmt::Display for Hook {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::RawPrerouting => "type filter hook prerouting priority raw; policy accept;",
            Self::RawOutput => "type filter hook output priority raw; policy accept;",
            Self::FilterOutput => "type filter hook output priority mangle; policy accept;",
            Self::FilterTranslatedOutput => "type filter hook output priority filter; policy accept;",
            Self::FilterForward => "type filter hook forward priority filter; policy accept;",
            Self::TranslatePrerouting => "type nat hook prerouting priority dstnat; policy accept;",
            Self::TranslateOutput => "type nat hook output priority -100; policy accept;",
            Self::TranslatePostrouting => "type nat hook postrouting priority srcnat; policy accept;",
        })
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = |net: &IpNet| AddressFamily::of(net.addr());
        match self {
            Self::Input(name) => write!(formatter, "iifname \"{name}\""),
            Self::InputNot(name) => write!(formatter, "iifname != \"{name}\""),
            Self::Output(name) => write!(formatter, "oifname \"{name}\""),
            Self::OutputNot(name) => write!(formatter, "oifname != \"{name}\""),
            Self::InputIn(set) => write!(formatter, "iifname @{set}"),
            Self::OutputIn(set) => write!(formatter, "oifname @{set}"),
            Self::PassesBetween(set) => write!(formatter, "iifname . oifname @{set}"),
            Self::Source(net) => write!(formatter, "{} saddr {net}", family(net)),
            Self::SourceIn(family, set) => write!(formatter, "{family} saddr @{set}"),
            Self::Destination(net) => write!(formatter, "{} daddr {net}", family(net)),
            Self::DestinationIn(family, set) => write!(formatter, "{family} daddr @{set}"),
            Self::DestinationNotIn(family, set) => write!(formatter, "{family} daddr != @{set}"),
            Self::DestinationIsLocal => formatter.write_str("fib daddr type local"),
            Self::Family(AddressFamily::Ipv4) => formatter.write_str("meta nfproto ipv4"),
            Self::Family(AddressFamily::Ipv6) => formatter.write_str("meta nfproto ipv6"),
            Self::Protocol(number) => write!(formatter, "meta l4proto {}", protocol(*number)),
            Self::Port(port) => write!(formatter, "th dport {port}"),
            Self::UdpPayloadStartsWith(byte) => write!(formatter, "@th,64,8 {byte:#x}"),
            Self::New => formatter.write_str("ct state new"),
            Self::Established => formatter.write_str("ct state established,related"),
            Self::DestinationTranslated => formatter.write_str("ct status dnat"),
            Self::OneIn(count) => write!(formatter, "numgen random mod {count} == 0"),
        }
    }
}

impl Choice {
    fn text(self, family: AddressFamily, count: u32) -> String {
        match self {
            Self::Random => format!("numgen random mod {count}"),
            Self::Source => format!("jhash {family} saddr mod {count} seed {SOURCE_SEED:#x}"),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Accept => formatter.write_str("accept"),
            Self::Drop => formatter.write_str("drop"),
            Self::Reset => formatter.write_str("reject with tcp reset"),
            Self::Refuse => formatter.write_str("reject"),
            Self::Untracked => formatter.write_str("notrack"),
            Self::Masquerade => formatter.write_str("masquerade"),
            Self::Translate(address, port) => {
                write!(formatter, "dnat {} to {}", AddressFamily::of(*address), SocketAddr::new(*address, *port))
            }
            Self::Goto(chain) => write!(formatter, "goto {chain}"),
            Self::LookUpDestination(family, map) => write!(formatter, "{family} daddr vmap @{map}"),
            Self::LookUpPort(map) => write!(formatter, "meta l4proto . th dport vmap @{map}"),
            Self::TranslateAddress { family, map, count, choice } => {
                write!(formatter, "dnat {family} to {family} daddr . {} map @{map}", choice.text(*family, *count))
            }
            Self::LookUpPortAt(family, map) => {
                write!(formatter, "meta l4proto . th dport . {family} daddr vmap @{map}")
            }
            Self::TranslatePort { family, by_address, map, count, choice } => {
                let address = if *by_address { format!(" . {family} daddr") } else { String::new() };
                let chosen = choice.text(*family, *count);
                write!(formatter, "dnat {family} to meta l4proto . th dport{address} . {chosen} map @{map}")
            }
        }
    }
}

/// Formats the table like `nft list table`.
impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "table {} {} {{", self.family, self.name)?;
        for map in &self.maps {
            let (kind, value) = match &map.value {
                ValueType::Nothing => ("set", String::new()),
                ValueType::Chain => ("map", " : verdict".to_owned()),
                ValueType::Data(parts) => ("map", format!(" : {}", joined(parts))),
            };
            writeln!(formatter, "\t{kind} {} {{\n\t\ttype {}{value}", map.name, joined(map.key))?;
            if !map.elements.is_empty() {
                let elements: Vec<String> =
                    map.elements.iter().map(|(key, value)| format!("{}{value}", joined(key))).collect();
                writeln!(formatter, "\t\telements = {{ {} }}", elements.join(",\n\t\t\t     "))?;
            }
            writeln!(formatter, "\t}}\n")?;
        }
        for (index, chain) in self.chains.iter().enumerate() {
            let gap = if index == 0 { "" } else { "\n" };
            writeln!(formatter, "{gap}\tchain {} {{", chain.name)?;
            if let Some(hook) = chain.hook {
                writeln!(formatter, "\t\t{hook}")?;
            }
            for rule in &chain.rules {
                formatter.write_str("\t\t")?;
                for condition in &rule.conditions {
                    write!(formatter, "{condition} ")?;
                }
                writeln!(formatter, "{}", rule.action)?;
            }
            writeln!(formatter, "\t}}")?;
        }
        writeln!(formatter, "}}")
    }
}
