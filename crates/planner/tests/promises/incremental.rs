//! The incremental planner equals the full recomputation in clusters large enough for its shortcuts. [`Cluster::plan`] compares them.

use proptest::prelude::*;
use stack_model::{Availability, Readiness};
use stack_planner::{Change, Ids, Planner};
use stack_testkit::cluster::{Cluster, GIB};
use stack_testkit::specs::{service, stack};

const NODES: u64 = 24;

#[derive(Debug, Clone)]
enum Step {
    Deploy { stack: u8, image: u8, replicas: u32, options: [bool; 7] },
    Readiness(u64, bool),
    Drain(u64, bool),
    Turn,
    Report,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let options = prop::array::uniform7(prop::bool::weighted(0.25));
    let deploy = (0..6u8, 0..3u8, 0..40u32, options);
    prop_oneof![
        3 => deploy.prop_map(|(stack, image, replicas, options)| Step::Deploy { stack, image, replicas, options }),
        1 => (1..=NODES, any::<bool>()).prop_map(|(node, is_up)| Step::Readiness(node, is_up)),
        1 => (1..=NODES, any::<bool>()).prop_map(|(node, is_drained)| Step::Drain(node, is_drained)),
        4 => Just(Step::Turn),
        3 => Just(Step::Report),
        1 => (0..6_000u64).prop_map(Step::Wait),
    ]
}

fn deploy(cluster: &mut Cluster, name: u8, image: u8, replicas: u32, options: [bool; 7]) {
    let [is_global, reserves, is_constrained, is_limited, starts_first, by_zone, by_rack] = options;
    let mut web = service(&format!("web:{image}")).replicas(replicas).parallelism(5);
    web = if is_global { web.global() } else { web };
    web = if reserves { web.reserve_memory(3 * GIB) } else { web };
    web = if is_constrained { web.only_where("node.labels.zone", "1") } else { web };
    web = if is_limited { web.at_most_per_node(1) } else { web };
    web = if starts_first { web.start_first() } else { web };
    let spread = [("node.labels.zone", by_zone), ("node.labels.rack", by_rack)];
    let spread = spread.into_iter().filter(|(_, is_used)| *is_used).map(|(label, _)| label.to_owned()).collect();
    cluster.deploy(stack(&format!("app{name}"), [("web", web.with(|spec| spec.placement.spread = spread))]));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]
    #[test]
    fn every_plan_equals_the_full_recomputation(steps in prop::collection::vec(step(), 1..60), limit in 1..30usize) {
        let (mut cluster, mut limited) = (Cluster::of_nodes(NODES), Planner::default());
        for number in 2..=NODES {
            cluster.label(number, "zone", &(number % 3).to_string());
            cluster.label(number, "rack", &(number % 5).to_string());
        }
        for step in steps {
            match step {
                Step::Deploy { stack, image, replicas, options } => deploy(&mut cluster, stack, image, replicas, options),
                Step::Readiness(node, is_up) => cluster.set_readiness(node, if is_up { Readiness::Ready } else { Readiness::Down }),
                Step::Drain(node, true) => cluster.set_availability(node, Availability::Drain),
                Step::Drain(node, false) => cluster.set_availability(node, Availability::Active),
                Step::Turn => drop(cluster.turn()),
                Step::Report => drop(cluster.follow_assignments()),
                Step::Wait(milliseconds) => cluster.pass(milliseconds),
            }
            let mut whole = stack_planner::plan(&cluster.state, cluster.now, &mut Ids(&mut || 0)).changes;
            whole.truncate(limit);
            prop_assert_eq!(limited.plan(&cluster.state, cluster.now, &mut Ids(&mut || 0), limit).changes, whole);
        }
    }
}

#[test]
fn lost_tasks_are_replaced_before_another_stack_grows() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(stack("a", [("web", service("web").replicas(0))]));
    cluster.deploy(stack("z", [("web", service("web").replicas(3))]));
    cluster.settle_over_time();
    cluster.scale("a/web", 50);
    cluster.set_readiness(2, Readiness::Down);
    let mut last = 1 << 64;
    let mut next = || {
        last += 1;
        last
    };
    let plan = Planner::default().plan(&cluster.state, cluster.now, &mut Ids(&mut next), 10);
    assert!(plan.changes.iter().any(|change| matches!(change, Change::ReplaceLostTask { .. })));
}
