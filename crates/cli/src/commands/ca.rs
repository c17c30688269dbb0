//! `stack cluster ca` and `stack cluster rotate-ca`.

use std::time::Duration;

use stack_api::access::CaView;
use stack_api::routes;

use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session, Timeouts};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub async fn show(session: &Session, format: Format) -> Result<(), Failure> {
    let ca: CaView = session.reader()?.invoke(routes::CA, &[], QUICK).await?;
    if format == Format::Json {
        return output::json(&ca);
    }
    output::data(ca.certificate.trim_end());
    if ca.is_rotating {
        output::note(&format!("a rotation waits for {}", ca.pending_nodes.join(", ")));
    }
    warn_about_down_nodes(&ca);
    Ok(())
}

fn warn_about_down_nodes(ca: &CaView) {
    if !ca.down_nodes.is_empty() {
        let nodes = ca.down_nodes.join(", ");
        output::warning(&format!(
            "down, and still with a certificate of an earlier CA: {nodes}. They renew it when they return"
        ));
    }
}

pub async fn rotate(session: &Session, detach: bool, timeout: Duration) -> Result<(), Failure> {
    let (client, timeouts) = (session.client()?, Timeouts::new(timeout));
    let mut ca: CaView = client.invoke(routes::ROTATE_CA, &[], QUICK).await?;
    if detach {
        output::progress("the rotation has begun; `stack cluster ca` shows its progress");
        return Ok(());
    }
    let number = ca.rotations;
    while ca.is_rotating && ca.rotations == number {
        let waiting = format!("waiting for {}", ca.pending_nodes.join(", "));
        if timeouts.left().is_zero() {
            return Err(Failure::new(ExitCode::NotConverged, format!("the rotation is still {waiting}")).with_hint(
                "it continues, and both CAs are trusted meanwhile; the log of `stackd` on these hosts has the reason",
            ));
        }
        output::status(&waiting);
        tokio::time::sleep(POLL_INTERVAL).await;
        match client.invoke(routes::CA, &[], timeouts.quick()).await {
            Ok(next) => ca = next,
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error.into()),
        }
    }
    output::progress("the cluster has a new CA and new join tokens, and the previous CA is retired");
    output::note(
        "existing access tokens still trust the CA of their creation, and fail with the fifth rotation after it: replace them",
    );
    warn_about_down_nodes(&ca);
    Ok(())
}
