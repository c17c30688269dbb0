//! Every route of the table, for every role, on an own and a foreign stack.

use std::time::Duration;

use serde_json::{Value, json};
use stack_api::routes::{self, Caller, Permission, Route};
use stack_api::{Client, ClientError, ErrorCode};
use stack_model::access::Right;
use stack_testenv::namespaced::NamespacedCluster;

use super::{Bearer, admin, idle};
use crate::cluster;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// It may still fail, for example because of its body.
    Authorized,
    Forbidden,
    Unauthenticated,
}

/// A stack with an object of each kind. Returns the id of its task.
fn populate(cluster: &NamespacedCluster, stack: &str) -> String {
    let more = format!(
        "    volumes: ['data:/data']\n    x-stack-ingress: [{{host: {stack}.test, port: 80, tls: none}}]\nvolumes:\n  data:\n"
    );
    let file = cluster.file("matrix.yml", &idle(stack, &more));
    admin(cluster, &format!("deploy --detach {file}"));
    for (command, kind) in [("secret", "secret"), ("configs", "config")] {
        admin(cluster, &format!("{command} create {stack}_file {file}"));
        admin(cluster, &format!("owner set {kind} {stack}_file {stack}"));
    }
    cluster.wait_ready(&format!("{stack}/app"), 1)[0]["id"].as_str().expect("an id").to_owned()
}

/// The values for the path, and a body. The flag says whether they name an object of the stack.
fn request(route: &Route, stack: &str, task: &str) -> (Vec<String>, Value, bool) {
    let service = format!("{stack}/app");
    let names = route.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let value = |name| match name {
        "stack" => stack.to_owned(),
        "task" => task.to_owned(),
        "volume" => format!("{stack}_data"),
        "network" => format!("{stack}_default"),
        "name" => format!("{stack}_file"),
        "host" => format!("{stack}.test"),
        _ => "absent".to_owned(),
    };
    let values: Vec<String> = names.map(value).collect();
    let body = match route.name {
        "SCALE" => json!({"replicas": {&service: 1}}),
        "RESTART" | "STOP" | "START" => json!({"services": [&service]}),
        "RUN_JOB" => json!({"service": &service}),
        "PUT_NETWORK" => json!({"spec": {}}),
        "CREATE_SECRET" | "CREATE_CONFIG" | "UPDATE_SECRET" | "UPDATE_CONFIG" => json!({"content": "eA=="}),
        "LABEL_SECRET" | "LABEL_CONFIG" => json!({"labels": {}, "expected_revision": 0}),
        _ => json!({}),
    };
    let has_object = values.iter().any(|value| value != "absent") || body.to_string().contains(&service);
    (values, body, has_object)
}

async fn call(client: &Client, route: &Route, values: &[String], body: &Value) -> (Outcome, String) {
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    let body = (route.method != "GET").then_some(body);
    let response = if route.name == routes::EVENTS.name {
        client.stream(*route, &values, None::<&()>).await.map(|_| Value::Null)
    } else {
        client.call(*route, &values, None::<&()>, body, Duration::from_secs(60)).await
    };
    match response {
        Ok(value) => (Outcome::Authorized, value.to_string()),
        Err(ClientError::Refused(body)) if body.code == ErrorCode::Forbidden => (Outcome::Forbidden, body.message),
        Err(ClientError::Refused(body)) if body.code == ErrorCode::Unauthenticated => {
            (Outcome::Unauthenticated, body.message)
        }
        Err(error @ (ClientError::Refused(_) | ClientError::Unexpected { .. })) => {
            (Outcome::Authorized, error.to_string())
        }
        Err(error) => panic!("{}: {error:?}", route.name),
    }
}

/// `rights` are those on the own stack, or on all stacks. `None` is a credential that is no longer valid.
fn expected(route: &Route, rights: Option<&[Right]>, on_all: bool, is_foreign: bool) -> Outcome {
    let Some(rights) = rights else { return Outcome::Unauthenticated };
    let is_permitted = route.caller == Caller::Operator
        && match route.permission {
            Permission::SignedIn => true,
            Permission::OnStack(right) => rights.contains(&right) && (on_all || !is_foreign),
            Permission::OnCluster(right) => rights.contains(&right) && on_all,
        };
    if is_permitted { Outcome::Authorized } else { Outcome::Forbidden }
}

#[test]
fn every_route_requires_its_right_on_the_stack_of_its_object() {
    use Right::{Admin, Deploy, Exec, View};
    let cluster = cluster(1, 1, &[]);
    let tasks = [("rival", populate(&cluster, "rival")), ("shop", populate(&cluster, "shop"))];
    let roles: [(&str, Option<&[Right]>); 9] = [
        ("expired --role admin --expires 1s", None),
        ("revoked --role admin", None),
        ("viewer --role viewer --stack shop", Some(&[View])),
        ("reader --role viewer", Some(&[View])),
        ("debugger --role viewer --stack shop --exec", Some(&[View, Exec])),
        ("deployer --role deployer --stack sh* --allow host:shop.test", Some(&[View, Deploy])),
        ("developer --role deployer --stack shop --exec", Some(&[View, Deploy, Exec])),
        ("owner --role admin --stack shop", Some(&[View, Deploy, Exec, Admin])),
        ("root --role admin", Some(&[View, Deploy, Exec, Admin])),
    ];
    let bearers = roles.map(|(line, _)| Bearer::create(&cluster, line));
    admin(&cluster, "token rm revoked");
    cluster.wait("the expiry", || if bearers[0].run("ls").status.success() { Err(()) } else { Ok(()) });

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let mut cases = Vec::new();
    for ((line, rights), bearer) in roles.iter().zip(&bearers) {
        let client = Client::with_token(&bearer.token.parse().expect("a token")).expect("a client");
        let on_all = !line.contains("--stack");
        for route in routes::all().filter(|route| route.caller != Caller::Anyone) {
            for (stack, task) in &tasks {
                let (values, body, has_object) = request(route, stack, task);
                let expected = expected(route, *rights, on_all, has_object && *stack == "rival");
                if has_object || *stack == "shop" {
                    cases.push((line, client.clone(), route, values, body, expected));
                }
            }
        }
    }
    // Permitted changes come last, and removals at their end, so that every other request finds its object.
    cases.sort_by_key(|(_, _, route, .., expected)| match (expected, route.method) {
        (Outcome::Authorized, "DELETE") => 3,
        (Outcome::Authorized, _) if ["STOP", "RESTART"].contains(&route.name) => 2,
        (Outcome::Authorized, method) if method != "GET" => 1,
        _ => 0,
    });
    let mut wrong = Vec::new();
    for (line, client, route, values, body, expected) in cases {
        let (outcome, response) = runtime.block_on(call(&client, route, &values, &body));
        // Routes of hosts and of the local socket need only be closed.
        let is_closed = route.caller != Caller::Operator
            && (outcome != Outcome::Authorized || response == format!("there is no {} {}", route.method, route.path));
        let shows_rival = outcome == Outcome::Authorized && line.contains("--stack") && response.contains("rival");
        if (outcome != expected && !is_closed) || shows_rival {
            wrong.push(format!("{line}: {} {values:?}: {outcome:?}, not {expected:?}: {response:.200}", route.name));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    cluster.down();
}
