//! No command is too expensive for the controllers, and none crashes them.

use std::collections::BTreeMap;

use proptest::prelude::*;
use stack_impact::limits::check;
use stack_model::RegistryCredential;
use stack_model::spec::ServiceMode;
use stack_planner::{Command, Rejected};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{key, service, stack};

fn running(replicas: u32) -> Cluster {
    let mut cluster = Cluster::of_nodes(3);
    cluster.deploy(stack("app", [("web", service("web").replicas(replicas))]));
    cluster.settle_over_time();
    cluster
}

fn scaled(replicas: u32) -> Command {
    Command::Scale { replicas: BTreeMap::from([(key("app/web"), replicas)]) }
}

#[test]
fn too_many_replicas_are_rejected_with_the_limit() {
    let cluster = running(1);
    let rejected = check(&cluster.state, &scaled(u32::MAX)).expect_err("too many");
    assert_eq!(rejected.to_string(), "service `app/web`: 4294967295 replicas exceed the limit of 10000 per service");
    let spec = Box::new(stack("app", [("web", service("web").replicas(10_001))]));
    let deploy = Command::PutStack { spec, expected_revision: None, contents: Default::default() };
    assert!(matches!(check(&cluster.state, &deploy), Err(Rejected::TooManyReplicas { replicas: 10_001, .. })));
    assert_eq!(check(&cluster.state, &scaled(ServiceMode::MAX_REPLICAS)), Ok(()));
}

#[test]
fn many_replicas_of_a_long_spec_are_refused() {
    let cluster = running(1);
    let long = service("web").environment("TEXT", &"x".repeat(1 << 20)).replicas(300);
    let deploy = |web| Command::PutStack {
        spec: Box::new(stack("app", [("web", web)])),
        expected_revision: None,
        contents: Default::default(),
    };
    let rejected = check(&cluster.state, &deploy(long.clone())).expect_err("too much").to_string();
    assert!(rejected.contains("300 MiB") && rejected.contains("256 MiB"), "{rejected}");
    assert_eq!(check(&cluster.state, &deploy(long.replicas(10))), Ok(()));
}

#[test]
fn a_state_with_a_huge_replica_count_can_be_planned_and_repaired() {
    let mut cluster = running(1);
    // Bypass the check, as an older release did.
    cluster.must(scaled(u32::MAX));
    let plan = cluster.decide();
    assert!(plan.is_empty());
    let tasks = cluster.state.tasks.len();
    assert!((1..=20_000).contains(&tasks), "{tasks}");
    assert_eq!(cluster.status("app/web").desired, ServiceMode::MAX_REPLICAS);
    cluster.scale("app/web", 2);
    cluster.settle_over_time();
    assert_eq!((cluster.ready("app/web"), cluster.state.tasks.len()), (2, 2));
}

#[test]
fn labels_and_registry_names_are_single_lines_of_limited_length() {
    let cluster = running(1);
    let label = |key: &str, value: Option<&str>| {
        let labels = BTreeMap::from([(key.to_owned(), value.map(str::to_owned))]);
        check(&cluster.state, &Command::UpdateNode { id: node(1), availability: None, labels, expected_revision: None })
    };
    assert_eq!(label("disk", Some("ssd, large")), Ok(()));
    let long = "x".repeat(300_000);
    for (key, value) in
        [("", "x"), ("a b", "x"), ("a=b", "x"), (long.as_str(), "x"), ("a", long.as_str()), ("a", "x\ny")]
    {
        assert!(label(key, Some(value)).is_err(), "{}", key.chars().take(9).collect::<String>());
        assert_eq!(label(key, None), Ok(()), "what an earlier release took can be removed");
    }
    let registry = |registry: &str| {
        let credential = RegistryCredential { username: "ci".to_owned(), password: "{\n\"key\": 1}".to_owned() };
        let command = Command::SetRegistryCredential { registry: registry.to_owned(), credential: Some(credential) };
        check(&cluster.state, &command)
    };
    for good in ["registry.example:5000", "docker.io", "[2001:db8::1]:5000", "localhost"] {
        assert_eq!(registry(good), Ok(()), "{good}");
    }
    for bad in ["", "a\nb", "a b", long.as_str()] {
        assert!(registry(bad).is_err());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn no_numeric_setting_makes_a_plan_large(
        replicas in prop_oneof![0..5_u32, Just(u32::MAX), any::<u32>()],
        parallelism in any::<u32>(),
        memory in any::<u64>(),
        cpu in any::<u64>(),
        limit in prop::option::of(any::<u32>()),
        times in any::<[u64; 2]>(),
    ) {
        let mut cluster = running(2);
        let web = service("web")
            .replicas(replicas)
            .parallelism(parallelism)
            .reserve_memory(memory)
            .reserve_cpu(cpu)
            .update_delay(times[0])
            .monitor(times[1])
            .with(|spec| spec.placement.max_replicas_per_node = limit);
        let spec = Box::new(stack("app", [("web", web)]));
        let deploy = Command::PutStack { spec, expected_revision: None, contents: Default::default() };
        // Whether or not the check rejects it, applying it from the log must not crash.
        if check(&cluster.state, &deploy).is_err() {
            prop_assert!(replicas > ServiceMode::MAX_REPLICAS);
        }
        cluster.must(deploy);
        let plan = cluster.turn();
        prop_assert!(plan.changes.len() <= 2 * ServiceMode::MAX_REPLICAS as usize);
        cluster.turn();
    }
}
