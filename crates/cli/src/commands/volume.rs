//! `stack volume`.

use stack_api::views::{VolumeView, Written};
use stack_api::volumes::{
    BackupQuery, CopyStateView, CopyView, RemovedVolumeView, UnusedVolumeView, VolumeDetail, VolumeNodeQuery,
    VolumesQuery,
};
use stack_api::{Client, routes};

use crate::arguments::VolumeCommand;
use crate::commands::volume_jobs::VolumeJobs;
use crate::commands::volume_tasks::TaskTimeouts;
use crate::commands::{volume_data, volume_failover, volume_standby};
use crate::failure::{ExitCode, Failure};
use crate::lookup;
use crate::output;
use crate::prompt;
use crate::request::{QUICK, SLOW, Session};

pub async fn run(session: &Session, command: VolumeCommand) -> Result<ExitCode, Failure> {
    match command {
        VolumeCommand::Ls(arguments) => {
            let query = VolumesQuery { sizes: true };
            let volumes: Vec<VolumeView> =
                session.reader()?.call(routes::VOLUMES, &[], Some(&query), None::<&()>, QUICK).await?;
            let now = output::now();
            output::listing(
                arguments.format,
                &volumes,
                &["NAME", "SIZE", "NODES", "SERVICES", "STANDBY", "BACKUP", "OTHER COPIES"],
                |volume| {
                    let services: Vec<String> = volume.services.iter().map(ToString::to_string).collect();
                    let backup = volume.backup.as_ref().map_or_else(
                        || "-".to_owned(),
                        |last| match &last.problem {
                            Some(problem) => match last.succeeded {
                                Some(time) => format!("{} ago, then failed: {problem}", output::ago(time, now)),
                                None => format!("failed: {problem}"),
                            },
                            None => format!("{} ago", output::ago(last.due, now)),
                        },
                    );
                    let (size, nodes) = (size(volume.size_bytes), volume.nodes.join(" "));
                    let standby = volume_standby::column(volume.standby.as_ref(), now);
                    let path = volume.anonymous.as_ref().filter(|_| !services.is_empty());
                    let path = path.map(|mount| format!(" at {}", mount.path.escape_debug())).unwrap_or_default();
                    vec![
                        volume.name.clone(),
                        size,
                        nodes,
                        services.join(" ") + &path,
                        standby,
                        backup,
                        other_copies(volume),
                    ]
                },
            )?;
        }
        VolumeCommand::Inspect { name } => {
            let volume: VolumeDetail = session.reader()?.invoke(routes::VOLUME, &[&name], QUICK).await?;
            output::json(&volume)?;
        }
        VolumeCommand::Backup { name, file, node, live } => {
            return volume_data::backup(&session.client()?, &name, &file, &BackupQuery { node, live }).await;
        }
        VolumeCommand::Restore { name, file, node } => {
            return volume_data::restore(&session.client()?, &name, &file, &VolumeNodeQuery { node }).await;
        }
        VolumeCommand::Move { name, to, detach, timeout, stable } => {
            return volume_data::move_to(
                &session.client()?,
                &name,
                to,
                (!detach).then_some(TaskTimeouts { timeout, stable }),
            )
            .await;
        }
        VolumeCommand::Failover { name, timeout } => {
            return volume_failover::failover(&session.client()?, &name, timeout).await;
        }
        VolumeCommand::Promote { name, node } => return volume_standby::promote(&session.client()?, &name, node).await,
        VolumeCommand::Rm { name, node } => {
            let client = session.client()?;
            let jobs = VolumeJobs::of(&client, &name).await;
            for removed in remove(&client, &name, node).await? {
                output::data(&format!("{}: removed {name}{}", removed.node, freed(removed.freed_bytes)));
            }
            report_remaining_copies(&client, &name, &jobs).await;
        }
        VolumeCommand::Prune { yes } => return prune(&session.client()?, yes).await,
        VolumeCommand::Forget { name, node: Some(node) } => {
            let _: Written = session.client()?.invoke(routes::ACCEPT_VOLUME_LOSS, &[&name, &node], QUICK).await?;
            output::progress(&format!("volume {name} continues with the data that {node} has now"));
        }
        VolumeCommand::Forget { name, node: None } => forget(&session.client()?, &name).await?,
    }
    Ok(ExitCode::Done)
}

async fn forget(client: &Client, name: &str) -> Result<(), Failure> {
    let find = |volumes: Vec<VolumeView>| volumes.into_iter().find(|volume| volume.name == name);
    let before = find(client.invoke(routes::VOLUMES, &[], QUICK).await?);
    let jobs = VolumeJobs::of(client, name).await;
    let _: Written = client.invoke(routes::FORGET_VOLUME, &[name], QUICK).await?;
    jobs.warn();
    if name.starts_with('/') {
        output::progress(&format!("forgot a host of {name}; its files stay there"));
        return Ok(());
    }
    let Some(after) = lookup::for_warnings(lookup::list(client, routes::VOLUMES).await).map(find) else {
        return Ok(());
    };
    let stays = |node: &str| after.iter().flat_map(|volume| &volume.nodes).any(|other| other == node);
    let nodes = before.iter().flat_map(|volume| &volume.nodes).map(String::as_str);
    let (kept, discarded): (Vec<_>, Vec<_>) = nodes.partition(|node| stays(node));
    if !kept.is_empty() {
        let kept = kept.join(" and ");
        output::progress(&format!(
            "discarded the lost data of volume {name}, and its tasks start without that; the data on {kept} stays"
        ));
        return Ok(());
    }
    if let Some(volume) = before.as_ref().filter(|_| !discarded.is_empty()) {
        volume_standby::warn_of_displaced(volume, |node| !stays(node));
    }
    let hosts = if discarded.is_empty() { String::new() } else { format!(" on {}", discarded.join(" and ")) };
    output::progress(&format!("discarded the data of volume {name}{hosts}: its tasks can now start on other hosts"));
    Ok(())
}

/// Pure. The copies that the other columns do not show.
fn other_copies(volume: &VolumeView) -> String {
    let describe = |CopyView { node, state, .. }: &CopyView| match state {
        CopyStateView::Current | CopyStateView::Standby => None,
        CopyStateView::Kept if volume.nodes.contains(node) => None,
        CopyStateView::Kept => Some(format!("{node} (kept)")),
        CopyStateView::Incoming => Some(format!("{node} (incoming)")),
        CopyStateView::Outdated => Some(format!("{node} (outdated)")),
    };
    let copies: Vec<String> = volume.copies.iter().filter_map(describe).collect();
    if copies.is_empty() { "-".to_owned() } else { copies.join(", ") }
}

fn size(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), output::bytes)
}

fn freed(bytes: Option<u64>) -> String {
    bytes.map_or_else(String::new, |bytes| format!(", {} freed", output::bytes(bytes)))
}

async fn remove(client: &Client, name: &str, node: Option<String>) -> Result<Vec<RemovedVolumeView>, Failure> {
    let query = VolumeNodeQuery { node };
    Ok(client.call(routes::REMOVE_VOLUME, &[name], Some(&query), None::<&()>, SLOW).await?)
}

/// The removal of a restored copy does not undo the restore.
async fn report_remaining_copies(client: &Client, name: &str, jobs: &VolumeJobs) {
    let volumes: Vec<VolumeView> =
        lookup::for_warnings(client.invoke(routes::VOLUMES, &[], QUICK).await).unwrap_or_default();
    if let Some(volume) = volumes.iter().find(|volume| volume.name == name && !volume.nodes.is_empty()) {
        output::progress(&format!("{name} continues with its data on {}", volume.nodes.join(" and ")));
    } else {
        jobs.warn();
    }
    let left =
        volumes.iter().filter(|volume| volume.name == name && volume.nodes.is_empty() && !volume.services.is_empty());
    for CopyView { node, .. } in left.flat_map(|volume| &volume.copies).filter(|copy| copy.state == CopyStateView::Kept)
    {
        output::data_warning(&format!(
            "the services of {name} now start with an empty volume. To use the replaced copy on {node} instead: `stack volume \
             backup {name} FILE --node {node} && stack volume restore {name} FILE --node {node}`"
        ));
    }
}

async fn prune(client: &Client, yes: bool) -> Result<ExitCode, Failure> {
    let unused: Vec<UnusedVolumeView> = client.invoke(routes::UNUSED_VOLUMES, &[], QUICK).await?;
    if unused.is_empty() {
        output::progress("there are no unused volumes");
        return Ok(ExitCode::Done);
    }
    if !yes {
        let now = output::now();
        let rows = unused.iter().map(|volume| {
            let used = volume.last_used_at.map_or_else(|| "-".to_owned(), |at| format!("{} ago", output::ago(at, now)));
            vec![volume.name.clone(), volume.node_name.clone(), size(volume.size_bytes), used]
        });
        output::progress(&output::table(&["NAME", "NODE", "SIZE", "LAST USE"], rows));
        let noun = if unused.len() == 1 { "volume and its data" } else { "volumes and their data" };
        let question = format!("Remove {} {noun}? This cannot be undone.", unused.len());
        if !prompt::is_confirmed(&question, "`stack volume prune --yes` skips the confirmation")? {
            return Err(Failure::new(ExitCode::Failed, "nothing was removed"));
        }
    }
    let mut total = 0;
    let mut failed: Option<Failure> = None;
    for volume in unused {
        match remove(client, &volume.name, Some(volume.node.to_string())).await {
            Ok(removed) => {
                total += removed.iter().filter_map(|removed| removed.freed_bytes).sum::<u64>();
                output::data(&format!("{}: removed {}", volume.node_name, volume.name));
            }
            Err(failure) => {
                output::progress(&format!(
                    "{}: {} was not removed: {}",
                    volume.node_name, volume.name, failure.message
                ));
                failed.get_or_insert(failure);
            }
        }
    }
    output::progress(&format!("{} freed", output::bytes(total)));
    failed.map_or(Ok(ExitCode::Done), Err)
}
