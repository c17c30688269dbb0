//! This host's volumes: inventory, backups and standby copies.

mod backup_hooks;
pub(crate) mod backups;
pub mod failover;
pub(crate) mod inventory;
pub(crate) mod locks;
pub(crate) mod recount;
pub(crate) mod standby;
