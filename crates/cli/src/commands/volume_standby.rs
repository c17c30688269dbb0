//! `stack volume promote`, and formatting of standby copy status.

use stack_api::standby::{PromoteRequest, PromotedView, StandbyView};
use stack_api::views::VolumeView;
use stack_api::{Client, routes};
use stack_model::Timestamp;

use crate::commands::volume_data::POLL_INTERVAL;
use crate::commands::volume_jobs::VolumeJobs;
use crate::commands::volume_tasks::{Snapshot, TaskTimeouts};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::QUICK;

/// Pure. Formats the standby column of `stack volume ls`.
pub fn column(standby: Option<&StandbyView>, now: Timestamp) -> String {
    let Some(standby) = standby else { return "-".to_owned() };
    let copy = match (&standby.node, standby.taken_at) {
        _ if standby.promoting => "being promoted".to_owned(),
        (Some(node), _) if standby.in_sync == Some(true) => format!("{node}, in sync"),
        (Some(node), Some(taken_at)) => format!("{node}, {} old", output::ago(taken_at, now)),
        _ => "none yet".to_owned(),
    };
    match (&standby.problem, &standby.failover_problem) {
        (Some(problem), _) => format!("{copy}: {problem}"),
        (None, Some(problem)) if standby.node.is_some() => format!("{copy}; no failover: {problem}"),
        (None, None) if standby.armed == Some(true) => format!("{copy}, fails over"),
        (None, _) => copy,
    }
}

fn utc(time: Timestamp) -> String {
    let parsed = i64::try_from(time.0).ok().and_then(|time| jiff::Timestamp::from_millisecond(time).ok());
    parsed.map_or_else(|| time.0.to_string(), |time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

/// Pure. Describes the time window in which writes were lost.
fn loss(promoted: &PromotedView) -> String {
    let from = utc(promoted.taken_at);
    match (&promoted.former_node, promoted.down_since) {
        _ if promoted.in_sync => "the copy has every fsynced write".to_owned(),
        (Some(node), Some(down)) => format!(
            "writes after {from} may be lost: the {} before {node} was declared down, and any later ones",
            down.since(promoted.taken_at)
        ),
        _ => format!("writes after {from} may be lost"),
    }
}

/// Names the kept copies that lose their protection from a prune. `volume` is from before the command.
pub fn warn_of_displaced(volume: &VolumeView, is_displaced: impl Fn(&str) -> bool) {
    for copy in volume.copies.iter().filter(|copy| copy.stranded && is_displaced(&copy.node)) {
        let (name, node) = (&volume.name, &copy.node);
        output::data_warning(&format!(
            "the kept copy of {name} on {node} is discarded, too. Once a task needs its place, it is {name}.superseded-TIME, which \
             `stack volume prune` deletes. `stack volume backup` saves it"
        ));
    }
}

/// Promotes a standby copy, and returns once its tasks have started with it.
pub async fn promote(client: &Client, name: &str, node: Option<String>) -> Result<ExitCode, Failure> {
    let (request, before) = (PromoteRequest { node }, Snapshot::take(client, name).await?);
    let copies: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await?;
    let promoted: PromotedView =
        client.call(routes::PROMOTE_VOLUME, &[name], None::<&()>, Some(&request), QUICK).await?;
    output::progress(&loss(&promoted));
    for volume in copies.iter().filter(|volume| promoted.volumes.contains(&volume.name)) {
        warn_of_displaced(volume, |node| node == promoted.node);
    }
    loop {
        let volumes: Vec<VolumeView> = client.invoke(routes::VOLUMES, &[], QUICK).await?;
        let Some(volume) =
            volumes.into_iter().find(|volume| volume.name == name && volume.nodes.contains(&promoted.node))
        else {
            return Err(Failure::new(ExitCode::NotConverged, format!("another command has changed volume `{name}`")));
        };
        match volume.standby.filter(|standby| standby.promoting) {
            None => break,
            Some(StandbyView { problem: Some(problem), .. }) => {
                let failure = Failure::new(ExitCode::NotConverged, format!("{name} is not promoted yet: {problem}"));
                return Err(failure.with_hint("the cluster keeps retrying; `stack volume ls` shows the result"));
            }
            Some(_) => output::status(&format!("{name}: waiting for {}", promoted.node)),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for volume in &promoted.volumes {
        output::progress(&format!("{volume} is on {}", promoted.node));
    }
    if let Some(previous) = &promoted.former_node {
        let aside: Vec<String> = promoted.volumes.iter().map(|volume| format!("{volume}.superseded-TIME")).collect();
        let keeps = match promoted.down_since {
            Some(_) => format!("if {previous} returns, it keeps its data"),
            None => format!("{previous} keeps the data that it still has"),
        };
        output::progress(&format!("{keeps} as {} until `stack volume prune`", aside.join(" and ")));
    }
    // A volume without a good copy has no lease.
    if let Some(former) = promoted.former_node.as_ref().filter(|_| promoted.down_since.is_some() && !promoted.in_sync) {
        output::warning(&format!(
            "if {former} is only cut off, its task may still accept writes, which are lost: power it off"
        ));
    }
    VolumeJobs::of(client, name).await.warn();
    before.wait_for_tasks(client, &promoted.node, TaskTimeouts::DEFAULT).await?;
    // Anonymous volumes have no standby copy, and stay behind.
    let users = copies.iter().filter(|volume| volume.name == name).flat_map(|volume| &volume.services);
    for stack in users.map(|key| key.stack.as_str()).collect::<std::collections::BTreeSet<_>>() {
        super::status::warn_about_data(client, Some(stack)).await;
    }
    Ok(ExitCode::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_a_copy_and_the_window_of_lost_writes_are_stated() {
        let (node, taken_at) = ("b".to_owned(), Timestamp(60_000));
        let problem = Some("a is down".to_owned());
        let view =
            StandbyView { node: Some(node.clone()), taken_at: Some(taken_at), problem, ..StandbyView::default() };
        assert_eq!(column(Some(&view), Timestamp(102_000)), "b, 42s old: a is down");
        let (previous_node, down_since) = (Some("a".to_owned()), Some(Timestamp(95_000)));
        assert_eq!(
            loss(&PromotedView {
                volumes: Vec::new(),
                node,
                taken_at,
                former_node: previous_node,
                down_since,
                in_sync: false
            }),
            "writes after 1970-01-01 00:01:00 UTC may be lost: the 35s before a was declared down, and any later ones"
        );
    }
}
