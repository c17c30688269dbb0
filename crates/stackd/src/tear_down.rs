//! `stackd --tear-down`, before the programs are removed. Afterwards nothing could stop the containers or clean up.

use stack_agent::reconcile::ledger::{Ledger, SharedLedger};
use stack_engine::Engine;
use stack_identity::NodeIdentity;
use stack_network::encryption::Tunnels;
use stack_network::overlay::OverlayConfig;

use crate::configuration::Configuration;
use crate::daemon::{Failure, chain};

/// Ends containers as a shutdown of the host does, so a new installation starts them as a boot does. The state directory stays.
///
/// # Errors
/// Tries everything, and names all that is left.
pub async fn run(configuration: &Configuration, engine: &Engine) -> Result<(), Failure> {
    let identity = NodeIdentity::load(&configuration.state_directory)?;
    let ledger =
        identity.and_then(|identity| Ledger::open(&configuration.state_directory.join("agent"), identity.node).ok());
    let mut failures = Vec::new();
    failures.extend(crate::ingress::open(configuration).process().stop().await.err().map(|error| chain(&error)));
    stack_agent::runtime::shutdown::end_with_host(engine, ledger.map(SharedLedger::new), |_| ()).await;
    stack_agent::failover::Failover::new(engine.clone(), crate::failover::PROGRAM.into()).unmount_images().await;
    engine.images().unmount_layers();
    failures.extend(engine.overlay().remove_all().await.err().map(|error| chain(&error)));
    let directory = configuration.run_directory.join("tunnels");
    match Tunnels::open(configuration.tunnels.clone(), &OverlayConfig::default().prefix, directory) {
        Ok(tunnels) => failures.extend(tunnels.set(None).await.err().map(|error| chain(&error))),
        Err(error) => failures.push(chain(&error)),
    }
    failures.extend(stack_network::remove_from_kernel(&configuration.network).iter().map(|error| chain(error)));
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ").into()) }
}
