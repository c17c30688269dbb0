//! macvlan and ipvlan interfaces of containers, and their parents.

use std::fs::File;
use std::time::Duration;

use nix::errno::Errno;
use stack_netlink::{Error, LinkChange, LinkKind, NewLink, Rtnetlink};

use super::links::{LinkPlan, configure, connect, index_of, open_in};
use super::{KernelError, Rejection, refused};
use crate::driver::{Driver, GeneratedParent, IpvlanMode, IpvlanReach, MacvlanMode};

/// How long to wait for an exited container's link with the same address to disappear.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between retries.
const PAUSE: Duration = Duration::from_millis(50);

/// A nonexistent interface index. With it as the parent, the kernel creates nothing, but its error shows whether the
/// link type is supported.
const NO_LINK: u32 = i32::MAX as u32;

/// Whether the kernel supports this link type. Loads its module if needed.
pub fn has_kind(kind: &'static str) -> Result<bool, KernelError> {
    let connection = connect()?;
    let probe = "stack-probe";
    let link = match kind {
        "macvlan" => {
            NewLink::new(probe, LinkKind::Macvlan { parent: NO_LINK, mode: stack_netlink::MacvlanMode::Bridge })
        }
        "ipvlan" => {
            let (mode, reach) = (stack_netlink::IpvlanMode::L2, stack_netlink::IpvlanReach::Bridge);
            NewLink::new(probe, LinkKind::Ipvlan { parent: NO_LINK, mode, reach })
        }
        "vlan" => NewLink::new(probe, LinkKind::Vlan { parent: NO_LINK, id: 1 }),
        // Use an invalid MTU so that nothing is created.
        _ => NewLink::new(probe, LinkKind::Dummy).mtu(u32::MAX),
    };
    match connection.make_link(&link) {
        Err(error) if error.is_unsupported() => Ok(false),
        Err(error) if matches!(error.errno(), Errno::EPERM | Errno::EACCES) => {
            Err(refused(|| format!("create links of type {kind}"))(error))
        }
        Err(_that_it_could) => Ok(true),
        Ok(()) => {
            connection.remove_link(probe).map_err(refused(|| format!("remove the link {probe}")))?;
            Ok(true)
        }
    }
}

/// Creates a parent link and brings it up. Reuses an existing one.
///
/// # Errors
/// On failure, a newly created link is removed.
pub fn make_parent(name: &str, plan: &GeneratedParent) -> Result<u32, KernelError> {
    let connection = connect()?;
    let what = || format!("create the parent link {name}");
    let kind = match plan {
        GeneratedParent::Dummy => LinkKind::Dummy,
        GeneratedParent::Vlan { of, id } => {
            LinkKind::Vlan { parent: connection.index_of(of).map_err(refused(what))?, id: *id }
        }
    };
    match connection.make_link(&NewLink::new(name, kind)) {
        Ok(()) => {}
        Err(error) if error.is_present() => {}
        Err(error) => return Err(refused(what)(error)),
    }
    let index = connection.index_of(name).map_err(refused(what))?;
    if let Err(error) = connection.change_link(index, &[LinkChange::Up]) {
        let _ = connection.remove_link(name);
        return Err(refused(|| format!("bring up the parent link {name}"))(error));
    }
    Ok(index)
}

/// Creates a container's sub-interface of a host link, inside the container's namespace.
///
/// # Errors
/// On failure, the link is removed.
pub async fn make_child(netns: &File, plan: &LinkPlan, parent: u32) -> Result<(), KernelError> {
    let start = tokio::time::Instant::now();
    loop {
        match try_child(netns, plan, parent) {
            // An exited container keeps its link until the kernel has destroyed its namespace, which is asynchronous.
            Err(error) if is_in_use(plan, &error) && start.elapsed() < TIMEOUT => tokio::time::sleep(PAUSE).await,
            other => return other,
        }
    }
}

fn try_child(netns: &File, plan: &LinkPlan, parent: u32) -> Result<(), KernelError> {
    let (host, inside) = (connect()?, open_in(netns)?);
    let interface = plan.interface.as_str();
    let what = || {
        format!(
            "create the container's {interface} on its parent interface, which must not be a bridge port or be \
             used by a network with another driver"
        )
    };
    add(&host, netns, plan, parent).map_err(refused(what))?;
    let configured = configure(netns, &inside, plan);
    if configured.is_err() {
        // Best effort: report the original error.
        let _ = inside.remove_link(interface);
    }
    configured
}

fn add(host: &Rtnetlink, netns: &File, plan: &LinkPlan, parent: u32) -> Result<(), Error> {
    let kind = match &plan.driver {
        // Bridge networks have no parent.
        Driver::Bridge => return Err(Errno::EINVAL.into()),
        Driver::Macvlan { mode, .. } => LinkKind::Macvlan {
            parent,
            mode: match mode {
                MacvlanMode::Bridge => stack_netlink::MacvlanMode::Bridge,
                MacvlanMode::Private => stack_netlink::MacvlanMode::Private,
                MacvlanMode::Vepa => stack_netlink::MacvlanMode::Vepa,
                MacvlanMode::Passthru => stack_netlink::MacvlanMode::Passthru,
            },
        },
        Driver::Ipvlan { mode, reach, .. } => LinkKind::Ipvlan {
            parent,
            mode: match mode {
                IpvlanMode::L2 => stack_netlink::IpvlanMode::L2,
                IpvlanMode::L3 => stack_netlink::IpvlanMode::L3,
                IpvlanMode::L3s => stack_netlink::IpvlanMode::L3s,
            },
            reach: match reach {
                IpvlanReach::Bridge => stack_netlink::IpvlanReach::Bridge,
                IpvlanReach::Private => stack_netlink::IpvlanReach::Private,
                IpvlanReach::Vepa => stack_netlink::IpvlanReach::Vepa,
            },
        },
    };
    // An ipvlan link uses its parent's MAC address.
    let address = plan.mac.filter(|_| matches!(plan.driver, Driver::Macvlan { .. })).map(|mac| mac.0);
    host.make_link(&NewLink::new(&plan.interface, kind).mtu(plan.mtu).address(address).netns(netns))
}

fn is_in_use(plan: &LinkPlan, error: &KernelError) -> bool {
    match &error.source {
        // A parent in passthru mode rejects a second link with EINVAL.
        Rejection::Netlink(error) => match error.errno() {
            Errno::EADDRINUSE | Errno::EBUSY => true,
            Errno::EINVAL => plan.driver.is_for_one(),
            _ => false,
        },
        Rejection::System(_) => false,
    }
}

/// Removes a container's link. Succeeds if it is already gone.
pub fn delete_child(netns: &File, interface: &str) -> Result<(), KernelError> {
    let deleted = open_in(netns)?.remove_link(interface);
    deleted.map(drop).map_err(refused(|| format!("remove the container's {interface}")))
}

/// Whether a container has a link with this name.
pub fn has_child(netns: &File, interface: &str) -> Result<bool, KernelError> {
    Ok(index_of(&open_in(netns)?, interface)?.is_some())
}
