//! `stack volume failover`: a planned switch to the host of the standby copy. It is a move, so it loses no write.

use std::time::{Duration, Instant};

use stack_api::standby::StandbyView;
use stack_api::views::VolumeView;
use stack_api::{Client, routes};

use crate::commands::volume_data::{POLL_INTERVAL, move_to};
use crate::commands::volume_tasks::TaskTimeouts;
use crate::failure::{ExitCode, Failure};
use crate::{lookup, output};

async fn find(client: &Client, name: &str) -> Result<VolumeView, Failure> {
    let volumes: Vec<VolumeView> = lookup::list(client, routes::VOLUMES).await?;
    volumes.into_iter().find(|volume| volume.name == name).ok_or_else(|| {
        Failure::new(ExitCode::NotFound, format!("there is no volume `{name}`"))
            .with_hint("`stack volume ls` lists them")
    })
}

/// Pure. A move would also succeed with an outdated copy, but the drill would then hide that the volume is unprotected.
fn destination(name: &str, standby: Option<StandbyView>) -> Result<String, Failure> {
    let rejected = |reason: &str, hint: &str| {
        Err(Failure::new(ExitCode::Failed, format!("volume `{name}` cannot fail over: {reason}")).with_hint(hint))
    };
    match standby {
        None => rejected("it has no standby copy", "add `x-stack-standby` to it, or use `stack volume move`"),
        Some(StandbyView { promoting: true, .. }) => {
            rejected("its standby copy is being promoted", "`stack volume ls` shows the result")
        }
        Some(StandbyView { problem: Some(problem), .. }) => rejected(
            &format!("its standby copy is not up to date: {problem}"),
            &format!(
                "if the volume's host is lost, use `stack volume promote {name}`; otherwise `stack volume move {name}`"
            ),
        ),
        Some(StandbyView { node: None, .. } | StandbyView { in_sync: Some(false), .. }) => {
            rejected("its first standby copy is not complete yet", "`stack volume ls` shows when it is")
        }
        Some(StandbyView { node: Some(node), .. }) => Ok(node),
    }
}

pub async fn failover(client: &Client, name: &str, timeout: Duration) -> Result<ExitCode, Failure> {
    let to = destination(name, find(client, name).await?.standby)?;
    move_to(client, name, Some(to), Some(TaskTimeouts { timeout, ..TaskTimeouts::DEFAULT })).await?;
    // The copy has become the volume, which is unprotected until another host has all of it.
    let started = Instant::now();
    let reason = loop {
        let VolumeView { nodes, standby, .. } = find(client, name).await?;
        match standby {
            None => break "`x-stack-standby` was removed".to_owned(),
            Some(StandbyView { problem: Some(problem), catching_up: false, .. }) => break problem,
            Some(StandbyView { node: Some(node), in_sync: None | Some(true), .. }) if !nodes.contains(&node) => {
                output::progress(&format!("its standby copy is on {node}"));
                return Ok(ExitCode::Done);
            }
            Some(_) if started.elapsed() >= timeout => break "the first round continues in the background".to_owned(),
            Some(_) => output::status(&format!("{name}: waiting for a new standby copy")),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    output::data_warning(&format!("{name} has no new standby copy yet: {reason}"));
    Ok(ExitCode::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_copy_without_a_problem_is_a_destination() {
        let good = StandbyView { node: Some("b".to_owned()), ..StandbyView::default() };
        assert_eq!(destination("rows", Some(good.clone())).ok().as_deref(), Some("b"));
        for (standby, reason) in [
            (None, "it has no standby copy"),
            (Some(StandbyView { node: None, ..good.clone() }), "not complete yet"),
            (Some(StandbyView { promoting: true, ..good.clone() }), "being promoted"),
            (Some(StandbyView { problem: Some("a is down".to_owned()), ..good }), "a is down"),
        ] {
            assert!(destination("rows", standby).is_err_and(|failure| failure.message.ends_with(reason)), "{reason}");
        }
    }
}
