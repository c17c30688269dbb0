//! Pure. Emulates setting an extended attribute as root: which xattrs a file system rejects, and how an ACL affects the
//! mode.

use std::collections::BTreeMap;

use nix::errno::Errno;

/// Extended attributes, keyed by full name.
pub(super) type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

/// Maximum xattr name length (`XATTR_NAME_MAX`).
const NAME_LIMIT: usize = 255;
/// ACL xattr format version (`POSIX_ACL_XATTR_VERSION`).
const ACL_VERSION: u32 = 2;
/// The access ACL, which refines the mode of a file or directory.
const ACCESS: &[u8] = b"system.posix_acl_access";
/// A directory's default ACL, which new files inherit.
const DEFAULT: &[u8] = b"system.posix_acl_default";
/// Mask for the file type bits of a mode.
const TYPE: u16 = 0o170_000;

/// Sets an attribute like setxattr(2) called by root, with the same errno values. Setting an ACL also updates the mode.
pub(super) fn set(mode: &mut u16, attributes: &mut Attributes, name: &[u8], value: &[u8]) -> Result<(), Errno> {
    if name.len() > NAME_LIMIT {
        return Err(Errno::ERANGE);
    }
    if value.len() > usize::from(u16::MAX) {
        return Err(Errno::E2BIG);
    }
    let (is_directory, is_file) = (*mode & TYPE == 0o040_000, *mode & TYPE == 0o100_000);
    match name {
        b"user." | b"trusted." => return Err(Errno::EOPNOTSUPP),
        b"security.capability" if !is_capability(value) => return Err(Errno::EINVAL),
        _ if name.starts_with(b"user.") && !is_directory && !is_file => return Err(Errno::EPERM),
        ACCESS | DEFAULT => {
            if *mode & TYPE == 0o120_000 {
                return Err(Errno::EOPNOTSUPP);
            }
            let list = Acl::parse(value)?;
            let kept = if name == DEFAULT {
                if !list.0.is_empty() && !is_directory {
                    return Err(Errno::EACCES);
                }
                !list.0.is_empty()
            } else {
                !list.0.is_empty() && list.apply_to(mode)
            };
            if !kept {
                attributes.remove(name);
                return Ok(());
            }
        }
        _ => {}
    }
    attributes.insert(name.to_vec(), value.to_vec());
    Ok(())
}

/// Updates a file's ACL as chmod(2) does.
pub(super) fn change_mode(mode: u16, attributes: &mut Attributes) {
    let Some(value) = attributes.get_mut(ACCESS) else { return };
    let (entries, _) = value[4..].as_chunks_mut::<8>();
    let has_mask = entries.iter().any(|entry| entry[0] == MASK as u8);
    for entry in entries {
        let permissions = match u16::from_le_bytes([entry[0], entry[1]]) {
            OWNER => mode >> 6,
            MASK => mode >> 3,
            GROUP_OF_FILE if !has_mask => mode >> 3,
            OTHERS => mode,
            _ => continue,
        };
        entry[2..4].copy_from_slice(&(permissions & 7).to_le_bytes());
    }
}

/// File capabilities of version 2 or 3 (`struct vfs_ns_cap_data`).
fn is_capability(value: &[u8]) -> bool {
    matches!((value.len(), value.get(3)), (20, Some(2)) | (24, Some(3)))
}

const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OF_FILE: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// The tags and permissions of an ACL.
struct Acl(Vec<(u16, u16)>);

impl Acl {
    /// Validates an ACL as the kernel does: owner, users, owning group, groups, a mask if required, and others.
    fn parse(value: &[u8]) -> Result<Self, Errno> {
        let (version, entries) = value.split_first_chunk::<4>().ok_or(Errno::EINVAL)?;
        if u32::from_le_bytes(*version) != ACL_VERSION {
            return Err(Errno::EOPNOTSUPP);
        }
        let (entries, []) = entries.as_chunks::<8>() else { return Err(Errno::EINVAL) };
        let entries: Vec<(u16, u16)> = entries
            .iter()
            .map(|entry| (u16::from_le_bytes([entry[0], entry[1]]), u16::from_le_bytes([entry[2], entry[3]])))
            .collect();
        if entries.is_empty() {
            return Ok(Self(entries));
        }
        let mut last = 0;
        let mut needs_mask = false;
        for &(tag, permissions) in &entries {
            let follows = match tag {
                OWNER => last == 0,
                USER => matches!(last, OWNER | USER),
                GROUP_OF_FILE => matches!(last, OWNER | USER),
                GROUP => matches!(last, GROUP_OF_FILE | GROUP),
                MASK => matches!(last, GROUP_OF_FILE | GROUP),
                OTHERS => last == MASK || (matches!(last, GROUP_OF_FILE | GROUP) && !needs_mask),
                _ => false,
            };
            if !follows || permissions > 7 {
                return Err(Errno::EINVAL);
            }
            needs_mask |= matches!(tag, USER | GROUP);
            last = tag;
        }
        if last == OTHERS { Ok(Self(entries)) } else { Err(Errno::EINVAL) }
    }

    /// Updates the permission bits of `mode`. Returns whether the ACL holds more information than the mode.
    fn apply_to(&self, mode: &mut u16) -> bool {
        let of = |requested: u16| self.0.iter().find(|(tag, _)| *tag == requested).map(|(_, permissions)| *permissions);
        let group = of(MASK).or_else(|| of(GROUP_OF_FILE)).unwrap_or(0);
        *mode = (*mode & !0o777) | (of(OWNER).unwrap_or(0) << 6) | (group << 3) | of(OTHERS).unwrap_or(0);
        self.0.iter().any(|(tag, _)| matches!(*tag, USER | GROUP | MASK))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(entries: &[(u16, u16)]) -> Vec<u8> {
        let mut value = ACL_VERSION.to_le_bytes().to_vec();
        for (tag, permissions) in entries {
            value.extend([tag.to_le_bytes(), permissions.to_le_bytes(), [255, 255], [255, 255]].concat());
        }
        value
    }

    #[test]
    fn acl_sets_the_mode_and_is_kept_only_if_extended() {
        let mut found = Attributes::new();
        let mut mode = 0o104_755;
        set(&mut mode, &mut found, ACCESS, &list(&[(OWNER, 6), (GROUP_OF_FILE, 4), (OTHERS, 0)])).unwrap();
        assert_eq!((mode, found.len()), (0o104_640, 0));
        let more = list(&[(OWNER, 7), (USER, 6), (GROUP_OF_FILE, 4), (MASK, 5), (OTHERS, 1)]);
        set(&mut mode, &mut found, ACCESS, &more).unwrap();
        assert_eq!((mode, found.len()), (0o104_751, 1));
        change_mode(0o104_720, &mut found);
        assert_eq!(found[ACCESS], list(&[(OWNER, 7), (USER, 6), (GROUP_OF_FILE, 4), (MASK, 2), (OTHERS, 0)]));
    }

    #[test]
    fn rejects_the_same_xattrs_as_a_file_system() {
        let mut found = Attributes::new();
        let mut try_on = |mut mode: u16, name: &[u8], value: &[u8]| set(&mut mode, &mut found, name, value);
        assert_eq!(try_on(0o120_777, b"user.x", b""), Err(Errno::EPERM));
        assert_eq!(try_on(0o100_644, b"security.capability", b"x"), Err(Errno::EINVAL));
        assert_eq!(try_on(0o100_644, ACCESS, &list(&[(OWNER, 6)])), Err(Errno::EINVAL));
        assert_eq!(try_on(0o100_644, ACCESS, b"\x01\0\0\0"), Err(Errno::EOPNOTSUPP));
        assert_eq!(
            try_on(0o100_644, DEFAULT, &list(&[(OWNER, 6), (GROUP_OF_FILE, 4), (OTHERS, 0)])),
            Err(Errno::EACCES)
        );
        assert_eq!(try_on(0o100_644, b"user.x", &[0; 65536]), Err(Errno::E2BIG));
    }
}
