//! Pure. Capabilities by name (capabilities(7), linux/capability.h), and the sets of containers.

use stack_oci::linux::{CAPABILITIES as NAMES, capability_number, is_all_capabilities};

/// Docker's default capabilities.
const DEFAULT: [&str; 14] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// A set of capabilities, bit N for number N.
pub type Set = u64;

/// All known capabilities.
pub const ALL: Set = (1 << NAMES.len()) - 1;

/// The bit for a capability name, case-insensitive and with or without `CAP_`. `None` if unknown.
#[must_use]
pub fn bit(name: &str) -> Option<Set> {
    capability_number(name).map(|number| 1 << number)
}

/// Applies additions and removals in Docker's order: `ALL` first, then individual names.
///
/// # Errors
/// Returns the unknown capability name.
pub fn resolve(add: &[String], drop: &[String], privileged: bool) -> Result<Set, String> {
    let is_all = |name: &String| is_all_capabilities(name);
    let bits = |names: &[String]| -> Result<Set, String> {
        names
            .iter()
            .filter(|name| !is_all(name))
            .try_fold(0, |set, name| Ok(set | bit(name).ok_or_else(|| name.clone())?))
    };
    let (added, dropped) = (bits(add)?, bits(drop)?);
    if privileged {
        return Ok(ALL);
    }
    let default = DEFAULT.iter().filter_map(|name| bit(name)).fold(0, |set, bit| set | bit);
    let base = match (add.iter().any(is_all), drop.iter().any(is_all)) {
        (true, _) => ALL,
        (false, true) => 0,
        (false, false) => default,
    };
    Ok(base & !dropped | added)
}

/// The capability names in a set, without `CAP_`.
pub fn names(set: Set) -> impl Iterator<Item = &'static str> {
    NAMES.iter().enumerate().filter(move |(number, _)| set & (1 << number) != 0).map(|(_, name)| *name)
}

/// Whether a set has a capability, by its name without `CAP_`.
#[must_use]
pub fn has(set: Set, name: &str) -> bool {
    bit(name).is_some_and(|bit| set & bit != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_sets_match_docker() {
        let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(resolve(&[], &[], false).unwrap(), 0xa804_25fb);
        assert_eq!(resolve(&list(&["net_admin"]), &list(&["ALL"]), false).unwrap(), 1 << 12);
        assert_eq!(resolve(&list(&["ALL"]), &list(&["CAP_SYS_ADMIN"]), false).unwrap(), ALL & !(1 << 21));
        assert_eq!(resolve(&[], &list(&["CHOWN"]), true).unwrap(), ALL);
        assert_eq!(resolve(&list(&["NONSENSE"]), &[], false).unwrap_err(), "NONSENSE");
        assert_eq!(bit("CAP_CHECKPOINT_RESTORE"), Some(1 << 40));
    }
}
