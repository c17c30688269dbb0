//! Pure. Rule 5: after a rollback or an abort, the services answer with the last release that a user saw succeed.

#[derive(Default, PartialEq)]
enum Latest {
    #[default]
    Succeeded,
    Unfinished,
    Reverted,
}

#[derive(Default)]
pub struct Releases {
    /// The versions that have succeeded and were not undone, oldest first.
    good: Vec<usize>,
    latest: Latest,
}

impl Releases {
    pub fn begin(&mut self) {
        self.latest = Latest::Unfinished;
    }

    pub fn succeed(&mut self, version: usize) {
        self.good.push(version);
        self.latest = Latest::Succeeded;
    }

    /// After a restore, the history lacks the release before the latest one.
    pub fn forget_earlier(&mut self) {
        self.good = vec![self.expected()];
    }

    pub fn is_unfinished(&self) -> bool {
        self.latest == Latest::Unfinished
    }

    /// Returns whether there was something to undo. Otherwise the command may fail, and must change nothing.
    pub fn revert(&mut self, abort: bool) -> bool {
        match self.latest {
            Latest::Unfinished => {}
            Latest::Succeeded if !abort && self.good.len() > 1 => self.good.truncate(self.good.len() - 1),
            Latest::Succeeded | Latest::Reverted => return false,
        }
        self.latest = Latest::Reverted;
        true
    }

    pub fn expected(&self) -> usize {
        self.good.last().copied().unwrap_or_default()
    }
}
