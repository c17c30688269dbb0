//! Pure. Backup file names: `STEM-TIME-SERIES.tar.zst`, plus `.age` if encrypted, and `cluster-TIME-CLUSTER_ID.age`.
//! Earlier releases omitted the series.

/// Suffix of an encrypted backup.
pub const ENCRYPTED: &str = ".age";
/// Suffix of a volume backup, before [`ENCRYPTED`].
pub const ARCHIVE: &str = ".tar.zst";
const TIME_LENGTH: usize = "20261223T030000Z".len();

/// The parts of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupName<'a> {
    /// The volume, with `.NODE` appended if several hosts have a volume of that name. `None` for a cluster state
    /// backup.
    pub volume: Option<&'a str>,
    /// The timestamp, such as `20261223T030000Z`.
    pub time: &'a str,
    /// The backup series. Empty for backups from earlier releases.
    pub series: &'a str,
    pub is_encrypted: bool,
}

pub(crate) fn is_time(text: &str) -> bool {
    let fits = |(index, byte): (usize, u8)| match index {
        8 => byte == b'T',
        15 => byte == b'Z',
        _ => byte.is_ascii_digit(),
    };
    text.len() == TIME_LENGTH && text.bytes().enumerate().all(fits)
}

impl<'a> BackupName<'a> {
    /// Returns `None` if the name is not a backup.
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let plain = name.strip_suffix(ENCRYPTED);
        let archive = plain.unwrap_or(name).strip_suffix(ARCHIVE);
        let rest = archive.or(plain).filter(|rest| !rest.contains('/'))?;
        let (stem, time, series) = rest.rmatch_indices('-').find_map(|(at, _)| {
            let (time, series) = rest.get(at + 1..)?.split_at_checked(TIME_LENGTH)?;
            let series = if series.is_empty() { series } else { series.strip_prefix('-')? };
            is_time(time).then_some((rest.get(..at)?, time, series))
        })?;
        let volume = archive.map(|_| stem);
        (volume.is_some() || stem == "cluster").then_some(Self { volume, time, series, is_encrypted: plain.is_some() })
    }

    /// Whether the backup belongs to this volume, on any host or replica.
    #[must_use]
    pub fn is_of(&self, volume: &str) -> bool {
        self.volume
            .and_then(|stem| stem.strip_prefix(volume))
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_all_releases_are_read() {
        let parts = |name| BackupName::parse(name).map(|name| (name.volume, name.series, name.is_encrypted));
        assert_eq!(parts("my-db_rows-20261223T030000Z.tar.zst"), Some((Some("my-db_rows"), "", false)));
        assert_eq!(parts("rows.1-20261223T030000Z-0a1b.tar.zst.age"), Some((Some("rows.1"), "0a1b", true)));
        assert_eq!(parts("cluster-20261223T030000Z-ab-cd.age"), Some((None, "ab-cd", true)));
        assert_eq!(parts("cluster-20261223T030000Z.tar.zst"), Some((Some("cluster"), "", false)));
        for other in ["notes.age", "rows-20261223T030000Z.age", "../x-20261223T030000Z.tar.zst", "ä-ääääääääää.age", ""]
        {
            assert_eq!(parts(other), None, "{other}");
        }
        let name = BackupName::parse("rows.node1-20261223T030000Z.tar.zst").unwrap();
        assert!(name.is_of("rows") && name.is_of("rows.node1") && !name.is_of("row"));
    }
}
