//! Replicas and global services start with what their host has, so a lost copy is reported.

use stack_impact::removal;
use stack_model::inventory::{Inventory, MountCount};
use stack_planner::Command;
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::{inventory, losses};
use stack_testkit::cluster::{Cluster, node};

use crate::copies::{holding, report};
use crate::groups::{deployed, mounting, shop};

const NAME: &str = "shop_x";

fn copy(id: u64, count: u64, nonce: u32) -> Inventory {
    Inventory { mounts: [(NAME.to_owned(), MountCount { count, nonce })].into(), ..holding(id, NAME, 0) }
}

/// A global service, and one with a replica on each node.
fn clusters() -> [Cluster; 2] {
    [mounting("db", &["x"]).global(), mounting("db", &["x"]).replicas(3)].map(|service| {
        let mut cluster = deployed(shop([("db", service)]));
        (1..=3).for_each(|number| report(&mut cluster, number, copy(number, 5, 0)));
        cluster
    })
}

/// For each loss, whether it is a rollback.
fn losses(cluster: &Cluster) -> Vec<bool> {
    losses::all(&cluster.state).map(|loss| loss.is_rollback).collect()
}

fn change(cluster: &mut Cluster, change: VolumeChange) {
    cluster.must(Command::ChangeVolume { name: NAME.to_owned(), change });
}

#[test]
fn a_loss_is_reported_until_it_is_accepted() {
    let cases = [(Inventory::default(), 9), (copy(9, 6, 1), 9), (copy(1, 4, 1), 1), (copy(1, 5, 1), 1)];
    for (after, id) in cases {
        for mut cluster in clusters() {
            report(&mut cluster, 1, after.clone());
            report(&mut cluster, 1, copy(id, 7, 2));
            assert_eq!(losses(&cluster), [id == 1], "{after:?}");
            let guarded = removal::loss(&cluster.state, node(1));
            assert_eq!([guarded.volumes, guarded.global_volumes].concat(), [NAME], "the new data guards its host");
            change(&mut cluster, VolumeChange::AcceptLoss { node: node(1) });
            assert!(losses(&cluster).is_empty() && !inventory::is_missing(&cluster.state, NAME, node(1)));
        }
    }
}

#[test]
fn the_return_or_a_restore_of_a_copy_ends_its_loss() {
    for back in [copy(1, 5, 0), holding(9, NAME, 3)] {
        for mut cluster in clusters() {
            report(&mut cluster, 1, Inventory::default());
            assert_eq!(losses(&cluster), [false]);
            report(&mut cluster, 1, back.clone());
            assert!(cluster.state.lost_copies.is_empty());
        }
    }
}

#[test]
fn a_new_task_and_a_removal_by_a_user_are_no_loss() {
    for mut cluster in clusters() {
        report(&mut cluster, 1, copy(1, 6, 1));
        report(&mut cluster, 1, Inventory { removed: [NAME.to_owned()].into(), ..Inventory::default() });
        // The host's report and the command arrive in either order.
        change(&mut cluster, VolumeChange::Remove { node: node(2) });
        report(&mut cluster, 2, Inventory::default());
        report(&mut cluster, 3, Inventory::default());
        change(&mut cluster, VolumeChange::Remove { node: node(3) });
        assert!(cluster.state.lost_copies.is_empty());
    }
}

#[test]
fn a_snapshot_from_after_the_start_of_the_only_writer_is_reported() {
    let mut cluster = deployed(shop([("db", mounting("db", &["x"]).only_where("node.hostname", "node-1"))]));
    let generation = cluster.state.revision;
    for (count, expected) in [(1, vec![]), (2, vec![]), (1, vec![true]), (3, vec![true])] {
        report(&mut cluster, 1, Inventory { mounts: copy(1, count, 0).mounts, ..holding(1, NAME, generation) });
        assert_eq!(losses(&cluster), expected);
    }
    change(&mut cluster, VolumeChange::AcceptLoss { node: node(1) });
    assert!(losses(&cluster).is_empty() && cluster.ready("shop/db") == 1);
}
