//! nftables tables in a network namespace: creation, changes, checks.

use std::fmt;
use std::fs::File;
use std::ops::Deref;
use std::os::fd::{AsFd, OwnedFd};

use stack_netlink::nftables::{Family, ListedRule, Nftables, Table, difference};

use super::{KernelError, refused};

/// An nftables socket for one network namespace.
///
/// Closing the socket blocks until the kernel has freed all objects removed by its transactions, which takes an RCU
/// grace period (about ten milliseconds). It is therefore closed on a background thread.
pub struct RulesSocket {
    nftables: Nftables,
    /// A duplicate file descriptor, set during drop. Declared after `nftables` so that it is closed last.
    closing: Option<Closing>,
}

/// The last file descriptor of a socket.
#[derive(Debug)]
struct Closing(Option<OwnedFd>);

impl RulesSocket {
    /// Opens a socket in `netns`, or in the calling thread's namespace if `None`.
    pub fn open(netns: Option<&File>) -> Result<Self, KernelError> {
        let opened = match netns {
            Some(netns) => Nftables::open_in(netns),
            None => Nftables::open(),
        };
        let nftables = opened.map_err(refused(|| "open an nftables socket".to_owned()))?;
        Ok(Self { nftables, closing: None })
    }
}

impl fmt::Debug for RulesSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RulesSocket").finish_non_exhaustive()
    }
}

impl Deref for RulesSocket {
    type Target = Nftables;

    fn deref(&self) -> &Self::Target {
        &self.nftables
    }
}

impl Drop for RulesSocket {
    fn drop(&mut self) {
        // If the duplication fails, the socket is closed synchronously.
        self.closing = self.nftables.as_fd().try_clone_to_owned().ok().map(|last| Closing(Some(last)));
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        let last = self.0.take();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || drop(last));
        }
    }
}

/// The rules of one network namespace. The socket stays open because opening it costs more than a change.
#[derive(Debug)]
pub struct Rules {
    socket: RulesSocket,
    /// The last observed generation. Every change to any table in the namespace increments it.
    generation: u32,
    /// The table's rules as listed by the kernel. `None` if not listed since the table was created.
    shown: Option<Vec<ListedRule>>,
}

impl Rules {
    /// Opens the rules of `netns`, or of the calling thread's namespace if `None`.
    pub fn open(netns: Option<&File>) -> Result<Self, KernelError> {
        Ok(Self { socket: RulesSocket::open(netns)?, generation: 0, shown: None })
    }

    /// Atomically replaces the table with `want`, leaving conntrack entries alone. If the current table is known
    /// (`have`), only the diff is sent.
    ///
    /// # Errors
    /// On failure, the old rules stay in effect.
    pub fn apply(&mut self, have: Option<&Table>, want: &Table) -> Result<(), KernelError> {
        let what = || format!("replace the nftables table `{} {}`", want.family, want.name);
        self.shown = None;
        let changes = have.and_then(|have| difference(have, want));
        match changes.map(|changes| self.socket.change(want, &changes)) {
            Some(Ok(())) => {}
            rejection => {
                // Another process changed the table, so the diff does not apply.
                if let Some(Err(error)) = rejection {
                    tracing::debug!(%error, table = want.name, "recreating the nftables table");
                }
                self.socket.replace(want).map_err(refused(what))?;
            }
        }
        self.generation = self.socket.generation().map_err(refused(what))?;
        Ok(())
    }

    /// Caches the kernel's listing of the table, unless it is already cached or any table has changed since. The
    /// listing makes it possible to distinguish changes to this table from changes to others; without it, any change is
    /// treated as a change to this table.
    pub fn learn(&mut self, table: &Table) -> Result<(), KernelError> {
        if self.shown.is_some() {
            return Ok(());
        }
        let what = || format!("list the nftables table `{} {}`", table.family, table.name);
        let shown = self.socket.rules(table.family, &table.name).map_err(refused(what))?;
        if self.socket.generation().map_err(refused(what))? == self.generation {
            self.shown = Some(shown);
        }
        Ok(())
    }

    /// Whether another process changed the table. Costs one request if no table changed; otherwise it also records the
    /// new generation.
    pub fn differs(&mut self, table: &Table) -> Result<bool, KernelError> {
        let what = || format!("list the nftables table `{} {}`", table.family, table.name);
        let generation = self.socket.generation().map_err(refused(what))?;
        if generation == self.generation {
            return Ok(false);
        }
        let Some(shown) = &self.shown else { return Ok(true) };
        let is_same = |found: &[ListedRule]| {
            // A table that another process recreated has the same rules with different handles.
            found.len() == shown.len()
                && found
                    .iter()
                    .zip(shown)
                    .all(|(one, other)| (&one.chain, &one.expressions) == (&other.chain, &other.expressions))
        };
        if !is_same(&self.socket.rules(table.family, &table.name).map_err(refused(what))?) || !self.has_all(table)? {
            return Ok(true);
        }
        // Changes made during the listing are detected next time.
        self.generation = generation;
        Ok(false)
    }

    /// Whether the kernel has the table's chains and elements, and the same number of rules in each chain.
    pub fn has_all(&self, table: &Table) -> Result<bool, KernelError> {
        let what = || format!("list the nftables table `{} {}`", table.family, table.name);
        let mut chains = self.socket.chains().map_err(refused(what))?;
        chains.retain(|chain| chain.family == table.family && chain.table == table.name);
        let rules = self.socket.rules(table.family, &table.name).map_err(refused(what))?;
        let has_chain = |desired: &stack_netlink::nftables::Chain| {
            chains.iter().any(|chain| chain.name == desired.name)
                && rules.iter().filter(|rule| rule.chain == desired.name).count() == desired.rules.len()
        };
        if chains.len() != table.chains.len() || !table.chains.iter().all(has_chain) {
            return Ok(false);
        }
        for map in &table.maps {
            if !self.socket.has_elements(table, map).map_err(refused(what))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// [`open_firewalls`](super::open_firewalls) through this socket. Closing another one right after a change would delay
    /// the next change by an RCU grace period.
    pub fn open_firewalls(&self, table: &str, links: super::OwnLinks<'_>) -> Result<Vec<String>, KernelError> {
        super::firewall::open_firewalls_by(&self.socket, table, links)
    }

    /// Removes a table and its contents, if it exists.
    pub fn remove(&self, table: &str) -> Result<(), KernelError> {
        let removed = self.socket.remove(Family::Inet, table);
        removed.map(drop).map_err(refused(|| format!("remove the nftables table `inet {table}`")))
    }
}
