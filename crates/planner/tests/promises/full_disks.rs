//! A full host takes no tasks, and gives up those that it cannot run, unless they need its data. One with little memory is
//! the last choice.

use stack_model::alert::DiskUsage;
use stack_planner::Command;
use stack_planner::alerts::{AlertChange, Observations};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::service;

use crate::groups::{deployed, mounting, number_of, shop};

fn set_free_bytes(cluster: &mut Cluster, number: u64, free_bytes: u64) {
    let full_disks =
        [(node(number), DiskUsage { path: "/".to_owned(), percent: 100, of_inodes: false, free_bytes })].into();
    cluster.must(Command::ChangeAlerts {
        change: AlertChange::Observe(Observations { full_disks, ..Default::default() }),
    });
    cluster.decide();
}

#[test]
fn a_stateless_task_leaves_with_an_update_or_a_failure() {
    for is_updated in [true, false] {
        let mut cluster = deployed(shop([("web", service("web:1").replicas(3))]));
        let (full, task) = (number_of(&cluster, "shop/web"), cluster.active("shop/web")[0].id);
        set_free_bytes(&mut cluster, full, 0);
        assert_eq!(cluster.spread("shop/web"), [1, 1, 1]);
        if is_updated {
            cluster.deploy(shop([("web", service("web:2").replicas(3))]));
        } else {
            cluster.say(task, |status| (status.ready, status.pid, status.exit_code) = (false, None, Some(1)));
        }
        cluster.settle_over_time();
        assert!(
            cluster.ready("shop/web") == 3 && cluster.active("shop/web").iter().all(|task| task.node != node(full))
        );
    }
}

#[test]
fn a_working_task_with_data_is_updated_only_when_there_is_room() {
    for replicas in [1, 3] {
        let version = |image| shop([("db", mounting(image, &["x"]).replicas(replicas))]);
        let mut cluster = deployed(version("db:1"));
        let (full, spread) = (number_of(&cluster, "shop/db"), cluster.spread("shop/db"));
        set_free_bytes(&mut cluster, full, 0);
        cluster.deploy(version("db:2"));
        cluster.settle_over_time();
        assert!(cluster.unplaced("shop/db").contains("has a full disk") && cluster.ready("shop/db") == replicas);
        set_free_bytes(&mut cluster, full, 1 << 30);
        cluster.settle_over_time();
        assert!(cluster.all_run_image("shop/db", "db:2") && cluster.spread("shop/db") == spread);
    }
}

#[test]
fn a_host_with_little_memory_is_the_last_choice_but_keeps_its_data() {
    let set_low = |cluster: &mut Cluster, low_memory| {
        cluster.must(Command::ChangeAlerts {
            change: AlertChange::Observe(Observations { low_memory, ..Default::default() }),
        })
    };
    let version = |image| shop([("db", mounting(image, &["x"])), ("web", service(image).replicas(3))]);
    let mut cluster = deployed(version("shop:1"));
    let low = number_of(&cluster, "shop/db");
    set_low(&mut cluster, [node(low)].into());
    cluster.deploy(version("shop:2"));
    cluster.settle_over_time();
    assert!(cluster.all_run_image("shop/db", "shop:2") && number_of(&cluster, "shop/db") == low);
    assert!(cluster.ready("shop/web") == 3 && cluster.active("shop/web").iter().all(|task| task.node != node(low)));
    set_low(&mut cluster, (1..=3).map(node).collect());
    cluster.scale("shop/web", 6);
    cluster.settle_over_time();
    assert_eq!(cluster.ready("shop/web"), 6);
}

#[test]
fn a_successor_that_a_full_host_does_not_prepare_replaces_only_a_broken_task() {
    let version = |image| shop([("db", mounting(image, &["x"]))]);
    let mut cluster = deployed(version("db:1"));
    let (full, old) = (number_of(&cluster, "shop/db"), cluster.active("shop/db")[0].id);
    cluster.deploy(version("db:2"));
    cluster.decide();
    set_free_bytes(&mut cluster, full, 0);
    assert_eq!(cluster.active("shop/db").len(), 2);
    cluster.say(old, |status| status.ready = false);
    cluster.decide();
    assert!(!cluster.state.tasks[&old].is_active());
}
