//! Pure. Maps file owners between a user namespace and the host.

/// The overflow id, shown for owners that are not mapped in the user namespace.
const NOBODY: u32 = 65_534;
/// Sizes of the `security.capability` xattr without and with a root id, and the matching revisions
/// (linux/capability.h). All fields are little-endian.
const PLAIN_LENGTH: usize = 20;
const ROOTED_LENGTH: usize = 24;
const PLAIN_REVISION: u32 = 0x0200_0000;
const ROOTED_REVISION: u32 = 0x0300_0000;
const REVISION_MASK: u32 = 0xff00_0000;
const CAPABILITY: &[u8] = b"security.capability";

/// The range of host ids mapped into a user namespace, starting at id 0 inside it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ids {
    first: u32,
    count: u32,
}

impl Ids {
    /// Maps a host id to an id in the user namespace.
    fn inside(self, host: u32) -> Option<u32> {
        host.checked_sub(self.first).filter(|id| *id < self.count)
    }

    /// Maps an id in the user namespace to a host id.
    fn on_host(self, inside: u32) -> Option<u32> {
        self.first.checked_add(inside).filter(|_| inside < self.count)
    }
}

/// The mapping between owners in an archive and owners on the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Owners(Option<Ids>);

impl Owners {
    /// The mapping for a user namespace with `count` ids, whose root is the host id `first`.
    #[must_use]
    pub fn shifted(first: u32, count: u32) -> Self {
        Self(Some(Ids { first, count }))
    }

    /// Maps a host owner to the owner seen in the container.
    #[must_use]
    pub fn seen_inside(self, id: u32) -> u32 {
        self.0.map_or(id, |ids| ids.inside(id).unwrap_or(NOBODY))
    }

    /// Maps a container owner to the host owner. `None` if the id is not mapped.
    #[must_use]
    pub fn on_host(self, id: u32) -> Option<u32> {
        self.0.map_or(Some(id), |ids| ids.on_host(id))
    }

    /// Converts a host xattr to its archive form. Capabilities set by the container's root become plain root
    /// capabilities.
    #[must_use]
    pub fn attribute_seen_inside(self, name: &[u8], value: Vec<u8>) -> Vec<u8> {
        let Some(ids) = self.0.filter(|_| name == CAPABILITY) else { return value };
        let root =
            value.get(PLAIN_LENGTH..ROOTED_LENGTH).and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes);
        match (root, revision(&value)) {
            (Some(root), Some(ROOTED_REVISION)) if root == ids.first && value.len() == ROOTED_LENGTH => {
                with_revision(&value, PLAIN_REVISION)
            }
            _ => value,
        }
    }

    /// Converts an archive xattr to its host form.
    #[must_use]
    pub fn attribute_on_host(self, name: &[u8], value: Vec<u8>) -> Vec<u8> {
        let Some(ids) = self.0.filter(|_| name == CAPABILITY) else { return value };
        if value.len() != PLAIN_LENGTH || revision(&value) != Some(PLAIN_REVISION) {
            return value;
        }
        let mut rooted = with_revision(&value, ROOTED_REVISION);
        rooted.extend(ids.first.to_le_bytes());
        rooted
    }
}

fn revision(value: &[u8]) -> Option<u32> {
    let bytes = value.get(..4)?.try_into().ok()?;
    Some(u32::from_le_bytes(bytes) & REVISION_MASK)
}

/// Returns the first 20 bytes of a capability xattr, with the revision replaced and the flags preserved.
fn with_revision(value: &[u8], revision: u32) -> Vec<u8> {
    let flags = value.get(..4).and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_le_bytes) & !REVISION_MASK;
    let rest = value.get(4..PLAIN_LENGTH).unwrap_or_default();
    [&(revision | flags).to_le_bytes(), rest].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_map_in_both_directions() {
        let owners = Owners::shifted(1_000_000, 65_536);
        assert_eq!(
            (owners.seen_inside(1_000_033), owners.seen_inside(0), owners.seen_inside(2_000_000)),
            (33, NOBODY, NOBODY)
        );
        assert_eq!((owners.on_host(33), owners.on_host(65_536)), (Some(1_000_033), None));
        assert_eq!((Owners::default().seen_inside(7), Owners::default().on_host(70_000)), (7, Some(70_000)));
    }

    #[test]
    fn capabilities_follow_the_namespace_root() {
        let owners = Owners::shifted(1_000_000, 65_536);
        // Effective, `cap_net_raw`.
        let plain = [&[1, 0, 0, 2, 0, 0x20, 0, 0][..], &[0; 12]].concat();
        let rooted = [&[1, 0, 0, 3, 0, 0x20, 0, 0][..], &[0; 12], &1_000_000_u32.to_le_bytes()].concat();
        assert_eq!(owners.attribute_on_host(CAPABILITY, plain.clone()), rooted);
        assert_eq!(owners.attribute_seen_inside(CAPABILITY, rooted.clone()), plain);
        assert_eq!(owners.attribute_seen_inside(b"user.x", rooted.clone()), rooted);
        assert_eq!(Owners::default().attribute_on_host(CAPABILITY, plain.clone()), plain);
        for odd in [vec![], vec![0; 3], vec![0; 20], vec![0xff; 24]] {
            assert_eq!(owners.attribute_seen_inside(CAPABILITY, odd.clone()), odd);
            assert_eq!(owners.attribute_on_host(CAPABILITY, odd.clone()), odd);
        }
    }
}
