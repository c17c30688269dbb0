//! Pure. The rows that services write (`operator/service.sh`), and the stores that hold them.

use std::fmt;

/// Storage as the user thinks of it: one directory, whichever hosts and copies are behind it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Store {
    /// A named volume or a relative mount, by the name that the documentation gives its volume.
    Volume(String),
    Anonymous {
        service: String,
        slot: String,
    },
    HostPath(String),
}

impl Store {
    pub fn volume(name: &str) -> Self {
        Self::Volume(name.to_owned())
    }

    pub fn anonymous(service: &str, slot: &str) -> Self {
        Self::Anonymous { service: service.to_owned(), slot: slot.to_owned() }
    }

    pub fn host_path(path: &str) -> Self {
        Self::HostPath(path.to_owned())
    }

    pub fn parse(text: &str) -> Option<Self> {
        match text.split(':').collect::<Vec<_>>()[..] {
            ["volume", name] => Some(Self::volume(name)),
            ["anonymous", service, slot] => Some(Self::anonymous(service, slot)),
            ["host", path] => Some(Self::host_path(path)),
            _ => None,
        }
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Self::Volume(_) => "volume",
            Self::Anonymous { .. } => "anonymous",
            Self::HostPath(_) => "host",
        }
    }
}

impl fmt::Display for Store {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) | Self::HostPath(name) => write!(formatter, "{}:{name}", self.kind()),
            Self::Anonymous { service, slot } => write!(formatter, "{}:{service}:{slot}", self.kind()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Row {
    pub store: Store,
    /// `ROLE.SLOT`, which the successors of its writer have too; `job` for one that runs once.
    pub seat: String,
    /// One process: `SERVICE@HOST#RANDOM`.
    pub writer: String,
    pub number: u32,
}

impl Row {
    /// `None` for any other line, such as a row that a full disk has cut short.
    pub fn parse(line: &str) -> Option<Self> {
        let ["row", store, seat, writer, number, ";"] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let (store, number) = (Store::parse(store)?, number.parse().ok()?);
        Some(Self { store, seat: seat.to_owned(), writer: writer.to_owned(), number })
    }

    /// The rows in any text. Each starts a line, so this also reads a tar archive.
    pub fn all_in(text: &str) -> Vec<Self> {
        text.split(['\n', '\0']).filter_map(Self::parse).collect()
    }
}

/// What a task says about itself when it is probed.
#[derive(Debug, Clone, PartialEq)]
pub struct Probe {
    /// `STACK/SERVICE`.
    pub service: String,
    pub seat: String,
    pub host: String,
    pub revision: u32,
    /// It writes only at shutdown.
    pub is_idle: bool,
    pub contents: Vec<Content>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Content {
    pub store: Store,
    pub writes: bool,
    /// In the order of the file.
    pub rows: Vec<Row>,
}

impl Probe {
    /// The process of the task, unless it has written nothing.
    pub fn writer(&self) -> Option<&str> {
        let rows = &self.contents.iter().find(|content| content.writes && !self.is_idle)?.rows;
        let last =
            rows.iter().rfind(|row| row.seat == self.seat && row.writer.contains(&format!("@{}#", self.host)))?;
        Some(&last.writer)
    }

    /// `None` unless the output is complete.
    pub fn parse(output: &str) -> Option<Self> {
        let mut lines = output.strip_suffix("end\n")?.lines().peekable();
        let ["task", service, seat, host, revision] = lines.next()?.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let is_idle = lines.next_if_eq(&"idle").is_some();
        let mut contents: Vec<Content> = Vec::new();
        for line in lines {
            if let ["store", mode, store] = line.split(' ').collect::<Vec<_>>()[..] {
                contents.push(Content { store: Store::parse(store)?, writes: mode == "rw", rows: Vec::new() });
            } else if let Some(row) = Row::parse(line) {
                contents.last_mut()?.rows.push(row);
            }
        }
        let [service, seat, host] = [service, seat, host].map(str::to_owned);
        Some(Self { service, seat, host, revision: revision.parse().ok()?, is_idle, contents })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_skips_torn_rows_and_must_be_complete() {
        let output = "task shop/db 0.1 node2 3\nstore rw volume:shop_rows\n\n\
            row volume:shop_rows 0.1 db@node2#a 1 ;\nrow volume:shop_rows 0.1 db@node2#a 2\n";
        assert_eq!(Probe::parse(output), None);
        let probe = Probe::parse(&format!("{output}end\n")).unwrap();
        assert_eq!((probe.revision, probe.contents[0].rows.len()), (3, 1));
    }
}
