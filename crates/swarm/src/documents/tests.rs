//! Tests the documents as typed clients read them, and the effect of changing them.

use bollard_stubs::models;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use stack_model::{Content, Contents, FileKind, NodeId, ServiceKey};
use stack_planner::State;

use super::samples::{cluster, content, node, rich};
use super::types::ServiceSpec;
use super::{accept, describe, files, nodes, services, tasks};
use stack_docker_api::decode::{DecodeError, Filters, Parameters, json as lenient};

fn state() -> State {
    let contents = Contents::from([(content(), Content(b"hunter2".to_vec()))]);
    cluster(2, vec![rich()], &contents)
}

fn filters(text: &str) -> Filters {
    Parameters::new(vec![("filters".to_owned(), text.to_owned())]).filters().unwrap()
}

fn list_services(state: &State, filters: &Filters, status: bool) -> Result<Vec<services::Document>, DecodeError> {
    let documents = services::lister(state, filters, status)?;
    Ok(state.services.iter().flat_map(|(key, service)| documents(key, service)).collect())
}

fn list_tasks(state: &State, filters: &Filters, own: NodeId) -> Result<Vec<tasks::Document>, tasks::ListError> {
    let documents = tasks::lister(state, filters, own)?;
    let all = || state.services.iter().flat_map(|(key, service)| documents(key, service)).collect();
    Ok(tasks::of_named(state, filters, own)?.unwrap_or_else(all))
}

/// Round-trips a document through a typed client's model.
fn read<T: DeserializeOwned>(document: &impl Serialize) -> T {
    let text = serde_json::to_string_pretty(document).unwrap();
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error} in {text}"))
}

#[test]
fn typed_clients_read_all_documents() {
    let state = state();
    let found: Vec<models::Service> = read(&list_services(&state, &Filters::default(), true).unwrap());
    let service = &found[0];
    let spec = service.spec.as_ref().unwrap();
    assert_eq!(spec.name.as_deref(), Some("shop_web"));
    let labels = spec.labels.as_ref().unwrap();
    assert_eq!((labels["com.docker.stack.namespace"].as_str(), labels["traefik.enable"].as_str()), ("shop", "true"));
    let addresses = service.endpoint.as_ref().unwrap().virtual_ips.as_ref().unwrap();
    assert!(addresses[0].addr.as_ref().unwrap().contains('/'));
    let status = service.service_status.as_ref().unwrap();
    assert_eq!((status.running_tasks, status.desired_tasks), (Some(2), Some(2)));

    let found: Vec<models::Task> = read(&list_tasks(&state, &Filters::default(), node(0)).unwrap());
    assert_eq!(found.len(), 2);
    assert!(found.iter().all(|task| task.service_id == service.id && task.node_id.is_some()));
    assert_eq!(found[0].status.as_ref().unwrap().state, Some(models::TaskState::RUNNING));

    let found: Vec<models::Node> = read(&nodes::list(&state, &Filters::default(), Some(node(0))).unwrap());
    assert_eq!(found[0].manager_status.as_ref().unwrap().leader, Some(true));
    assert!(found[1].manager_status.is_none());
    let _: models::Swarm = read(&super::cluster::document(&state));
    let _: models::SwarmInfo = read(&super::cluster::info(&state, node(0)));
    let secrets: Vec<models::Secret> = read(&files::list(&state, FileKind::Secret, &Filters::default()).unwrap());
    assert_eq!(secrets[0].spec.as_ref().unwrap().data, None, "nobody is shown what it holds");
    let configs: Vec<models::Config> = read(&files::list(&state, FileKind::Config, &Filters::default()).unwrap());
    assert_eq!(configs[0].spec.as_ref().unwrap().data.as_deref(), Some("aHVudGVyMg=="));
}

fn web() -> ServiceKey {
    "shop/web".parse().unwrap()
}

/// The stack specification after a client sends a modified service document.
fn changed(state: &State, change: impl FnOnce(&mut Value)) -> Result<stack_model::StackSpec, String> {
    let service = &state.services[&web()];
    let mut document = serde_json::to_value(describe::service(&web(), &service.spec, &service.task_spec)).unwrap();
    change(&mut document);
    let posted: ServiceSpec = lenient::from_value(document).map_err(|error| error.to_string())?;
    let mut stack = (*state.stacks[&web().stack].spec).clone();
    accept::put(state, &mut stack, &web().service, &posted).map_err(|error| error.to_string())?;
    stack_model::validation::validate(&stack).first().map_or(Ok(stack), |violation| Err(violation.to_string()))
}

#[test]
fn sending_back_an_unchanged_spec_changes_nothing() {
    let state = state();
    assert_eq!(changed(&state, |_| {}).unwrap(), *state.stacks[&web().stack].spec);
}

#[test]
fn changing_one_field_preserves_the_others() {
    let state = state();
    let before = (*state.stacks[&web().stack].spec).clone();
    let mut expected = before.clone();
    let service = expected.services.get_mut(&web().service).unwrap();
    service.container.environment.insert("C".to_owned(), "3".to_owned());
    let after = changed(&state, |spec| {
        let environment = &mut spec["TaskTemplate"]["ContainerSpec"]["Env"];
        environment.as_array_mut().unwrap().push(json!("C=3"));
    });
    assert_eq!(after.unwrap(), expected);

    let mut expected = before.clone();
    expected.services.get_mut(&web().service).unwrap().ports.remove(1);
    let after = changed(&state, |spec| {
        spec["EndpointSpec"]["Ports"].as_array_mut().unwrap().pop();
    });
    // The first port keeps its host address, which Swarm's documents cannot express.
    assert_eq!(after.unwrap(), expected);

    let after = changed(&state, |spec| spec["Mode"] = json!({"Global": {}})).unwrap();
    assert_eq!(after.services[&web().service].mode, stack_model::spec::ServiceMode::Global);
    assert_eq!(after.services[&web().service].container, before.services[&web().service].container);
}

#[test]
fn a_spec_comes_back_as_it_was_sent() {
    let sent = [
        ("/TaskTemplate/ForceUpdate", json!(3)),
        ("/TaskTemplate/RestartPolicy/Window", json!(0)),
        ("/UpdateConfig/Delay", json!(5)),
        ("/UpdateConfig/MaxFailureRatio", json!(0.3333)),
        ("/TaskTemplate/Resources/Limits/NanoCPUs", json!(3_500_000)),
        ("/TaskTemplate/ContainerSpec/Configs/0/File/Name", json!("app.conf")),
        ("/TaskTemplate/ContainerSpec/Secrets/0/File/Name", json!("/run/secrets/key")),
        (
            "/TaskTemplate/Placement",
            json!({"Constraints": ["node.role == manager"], "Platforms": [{"Architecture": "x86_64"}]}),
        ),
        ("/Labels", json!({"com.docker.stack.namespace": "shop", "com.docker.stack.image": "team/web:1"})),
    ];
    let send =
        |spec: &mut Value| sent.iter().for_each(|(place, value)| *spec.pointer_mut(place).unwrap() = value.clone());
    let stack = changed(&state(), send).unwrap();
    let state = cluster(2, vec![stack.clone()], &Contents::from([(content(), Content(Vec::new()))]));
    let check = |spec: &mut Value| sent.iter().for_each(|(place, value)| assert_eq!(spec.pointer(place), Some(value)));
    assert_eq!(changed(&state, check).unwrap(), stack);

    let service = &state.services[&web()];
    let mut edited = (*service.spec).clone();
    edited.update.delay = stack_model::Milliseconds(7);
    let shown = describe::service(&web(), &edited, &service.task_spec);
    assert_eq!(shown.update_config.unwrap().delay, 7_000_000, "a change by another client is not hidden");
}

#[test]
fn invalid_specs_are_rejected_with_the_field_name() {
    let state = state();
    for (place, value, output) in [
        ("/Mode", json!({"Replicated": {"Replicas": -1}}), "invalid value"),
        ("/UpdateConfig/MaxFailureRatio", json!(7), "from 0 to 1"),
        ("/TaskTemplate/Placement/Constraints", json!(["colour==red"]), "is not a placement constraint"),
        ("/TaskTemplate/ContainerSpec/Mounts", json!([{"Type": "npipe", "Target": "/x"}]), "`npipe`"),
        ("/TaskTemplate/ContainerSpec/Secrets", json!([{"SecretName": "none"}]), "secret none not found"),
        ("/TaskTemplate/Networks", json!([{"Target": "none-such"}]), "network none-such not found"),
        ("/TaskTemplate/Resources", json!({"Reservations": {"GenericResources": [{}]}}), "generic resource"),
        ("/Mode", json!({"Replicated": {}, "Global": {}}), "only one service mode"),
        ("/TaskTemplate/ContainerSpec/Image", json!("UPPER case"), "Image: "),
        ("/TaskTemplate/ContainerSpec/Args", json!(["a\0b"]), "command: the value contains a NUL"),
        ("/TaskTemplate/ContainerSpec/Env", json!(["=x"]), "has an invalid variable name"),
        ("/TaskTemplate/ContainerSpec/StopSignal", json!("SIGNONE"), "is not a signal"),
        ("/TaskTemplate/ContainerSpec/Hosts", json!(["db nowhere"]), "ADDRESS NAME"),
        ("/TaskTemplate/ContainerSpec/Healthcheck/Test", json!(["true"]), "CMD-SHELL"),
        ("/TaskTemplate/ContainerSpec/Mounts", json!([{"Target": "/x"}, {"Target": "/x/"}]), "duplicate mount point"),
        ("/TaskTemplate/Runtime", json!("plugin"), "a plugin"),
    ] {
        let outcome = changed(&state, |spec| *spec.pointer_mut(place).unwrap() = value);
        assert!(outcome.as_ref().is_err_and(|error| error.contains(output)), "{place}: {outcome:?}");
    }
}

#[test]
fn filters_select_objects() {
    let state = state();
    let count = |text: &str| list_services(&state, &filters(text), false).map(|found| found.len()).ok();
    for (text, expected) in [
        (r#"{"name":["shop"]}"#, Some(1)),
        (r#"{"name":["web"]}"#, Some(0)),
        (r#"{"label":["com.docker.stack.namespace=shop"]}"#, Some(1)),
        (r#"{"label":["traefik.enable=false"]}"#, Some(0)),
        (r#"{"mode":["global"]}"#, Some(0)),
        (r#"{"colour":["red"]}"#, None),
    ] {
        assert_eq!(count(text), expected, "{text}");
    }
    let count = |text: &str| list_tasks(&state, &filters(text), node(0)).map(|found| found.len()).ok();
    for (text, expected) in [
        (r#"{"service":["shop_web"],"desired-state":["running"]}"#, Some(2)),
        (r#"{"name":["shop_web.1"]}"#, Some(1)),
        (r#"{"node":["self"]}"#, Some(1)),
        (r#"{"node":["node1"]}"#, Some(1)),
        (r#"{"label":["com.docker.stack.namespace=shop"],"_up-to-date":["true"]}"#, Some(2)),
        (r#"{"service":["none"]}"#, None),
        (r#"{"desired-state":["tired"]}"#, None),
    ] {
        assert_eq!(count(text), expected, "{text}");
    }
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(32))]

    #[test]
    fn incremental_listing_equals_a_fresh_one(steps in proptest::collection::vec((0..12_u8, 0..3_u32), 40)) {
        follow(&steps);
    }
}

/// Lists a cluster after each change.
fn follow(steps: &[(u8, u32)]) {
    use stack_model::{Availability, Readiness};
    use stack_testkit::specs::{service, stack, stack_name};

    use super::listing::Listing;

    let (mut cluster, all) = (stack_testkit::cluster::Cluster::of_nodes(3), Filters::default());
    let (mut of_services, mut of_tasks) = (None, None);
    for &(step, number) in steps {
        let name = format!("s{number}");
        match step {
            0 | 1 => {
                let web = service(&format!("web:{step}")).replicas(number + 1);
                cluster.deploy(stack(&name, [("web", web), ("all", service("all:1").global())]));
            }
            2 => drop(cluster.apply(stack_planner::Command::RemoveStack { stack: stack_name(&name) })),
            3 => cluster.set_readiness(1, if number == 0 { Readiness::Down } else { Readiness::Ready }),
            4 => cluster.set_availability(2, if number == 0 { Availability::Drain } else { Availability::Active }),
            5 => cluster.pass(20_000),
            6..9 => drop(cluster.decide()),
            _ => _ = cluster.follow_assignments(),
        }
        let state = std::sync::Arc::new(cluster.state.clone());
        let listing =
            Listing::new(&state, of_services.as_ref(), services::lister(&state, &all, true).unwrap()).unwrap();
        assert_eq!(listing.body, serde_json::to_string(&list_services(&state, &all, true).unwrap()).unwrap());
        of_services = Some(listing);
        let listing = Listing::new(&state, of_tasks.as_ref(), tasks::lister(&state, &all, node(0)).unwrap()).unwrap();
        assert_eq!(listing.body, serde_json::to_string(&list_tasks(&state, &all, node(0)).unwrap()).unwrap());
        of_tasks = Some(listing);
    }
}

#[test]
fn swap_is_counted_beside_the_memory_limit() {
    let state = state();
    let send = |memory: u64, swap: i64| {
        let resources = json!({"Limits": {"MemoryBytes": memory}, "SwapBytes": swap, "MemorySwappiness": 10});
        let stack = changed(&state, |spec| spec["TaskTemplate"]["Resources"] = resources)?;
        let limits = &stack.services[&web().service].container.limits;
        Ok::<_, String>((limits.memory_and_swap_bytes, limits.swappiness))
    };
    assert_eq!(send(1 << 30, 1 << 30), Ok((Some(2 << 30), Some(10))));
    assert_eq!(send(1 << 30, -1), Ok((Some(u64::MAX), Some(10))));
    assert!(send(0, 1).unwrap_err().contains("Limits.MemoryBytes"));
    assert!(send(1 << 30, -2).unwrap_err().contains("SwapBytes"));
}
