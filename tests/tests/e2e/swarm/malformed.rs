//! Malformed requests on the Swarm routes, and on our own routes for tasks and changes.

use serde_json::{Value, json};

use super::{Docker, ask, get, request, with_shop};

const BROKEN: [&str; 6] = ["", "[", "7", "\"x\"", "{\"Name\": 7", "\u{0}"];

fn collect(value: &Value, place: String, to: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                collect(member, format!("{place}/{}", name.replace('~', "~0").replace('/', "~1")), to);
            }
        }
        Value::Array(members) => {
            for (number, member) in members.iter().enumerate() {
                collect(member, format!("{place}/{number}"), to);
            }
        }
        _ => to.push(place),
    }
}

/// All variants of the document with one value replaced.
fn mutations(good: &Value, others: impl Fn(&Value) -> Vec<Value>) -> Vec<String> {
    let mut places = Vec::new();
    collect(good, String::new(), &mut places);
    let mut bodies = Vec::new();
    for place in places {
        for other in others(good.pointer(&place).expect("a place")) {
            let mut body = good.clone();
            *body.pointer_mut(&place).expect("a place") = other;
            bodies.push(body.to_string());
        }
    }
    bodies
}

#[test]
fn malformed_requests_get_a_reason_and_change_nothing() {
    let cluster = with_shop(1, 1);
    let docker = Docker::on(&cluster, "node1");
    let (socket, own) = (&docker.socket, &cluster.host("node1").stackd_socket.display().to_string());
    docker.ok("secret create -l a=b mine key");
    docker.ok("config create -l a=b mine conf");
    let objects = || {
        let nodes = get(socket, "/nodes")[0]["Version"].clone();
        (["/services", "/secrets", "/configs", "/swarm"].map(|path| get(socket, path)), nodes)
    };
    let before = objects();
    let update = |path: &str| {
        let object = get(socket, path);
        (
            socket,
            "POST",
            format!("{path}/update?rotateWorkerToken=1&version={}", object["Version"]["Index"]),
            object["Spec"].clone(),
        )
    };
    let mut service = get(socket, "/services/shop_web")["Spec"].clone();
    (service["Name"], service["EndpointSpec"]["Ports"][0]["PublishedPort"]) = (json!("shop_new"), json!(8081));
    let file = json!({"Name": "new", "Data": "eA==", "Labels": {"a": "b"}});
    let joining = json!({"AdvertiseAddr": "127.0.0.1", "RemoteAddrs": ["127.0.0.1"], "JoinToken": "x"});
    let (task, named) =
        (cluster.tasks("shop/web")[0]["id"].as_str().expect("an id").to_owned(), json!({"services": ["shop/web"]}));
    let labels = json!({"labels": {"a": "c"}, "expected_revision": 1});
    let mut routes =
        ["/services/shop_web", "/nodes/node1", "/secrets/mine", "/configs/mine", "/swarm"].map(update).to_vec();
    routes.extend(
        [
            (socket, "POST", "/services/create", &service),
            (socket, "POST", "/secrets/create", &file),
            (socket, "POST", "/configs/create", &file),
            (socket, "POST", "/swarm/init", &joining),
            (socket, "POST", "/swarm/join", &joining),
            (socket, "POST", "/swarm/unlock", &json!({"UnlockKey": "x"})),
            (own, "POST", "/v1/stop", &named),
            (own, "POST", "/v1/start", &named),
            (own, "POST", "/v1/stacks/shop/rollback", &json!({"to": 1})),
            (
                own,
                "PATCH",
                "/v1/stacks/shop",
                &json!({"spec": {"name": "shop", "services": {}}, "expected_revision": 1}),
            ),
            (own, "PUT", "/v1/nodes/node1/role", &json!({"role": "worker"})),
            (own, "PATCH", "/v1/secrets/mine", &labels),
            (own, "PATCH", "/v1/configs/mine", &labels),
            (own, "POST", "/v1/stacks/shop/run", &named),
            (own, "POST", &format!("/v1/tasks/{task}/exec"), &named),
            (own, "POST", &format!("/v1/tasks/{task}/attach"), &named),
            (own, "POST", &format!("/v1/tasks/{task}/forward"), &named),
        ]
        .map(|(socket, method, path, body)| (socket, method, path.to_owned(), body.clone())),
    );
    let is_rejection = |status: u16, response: &Value| (400..500).contains(&status) && response["message"].is_string();
    let mut wrong = Vec::new();
    for (socket, method, path, good) in routes {
        let other_types = |_: &Value| vec![json!([[7]]), json!({"a": 7}), json!(1e300)];
        for body in mutations(&good, other_types).into_iter().chain(BROKEN.map(str::to_owned)) {
            let (status, response) = request(socket, method, &path, &body);
            wrong.extend((!is_rejection(status, &response)).then(|| format!("{path}: {status} {response} for {body}")));
        }
    }
    for kind in ["services", "tasks", "nodes", "secrets", "configs"] {
        for rest in ["?filters=%7B", "?filters=%7B%22colour%22:%5B%22red%22%5D%7D", "/%00", "/%ff", "/.."] {
            let (status, response) = ask(socket, "GET", &format!("/{kind}{rest}"), None);
            wrong.extend((!is_rejection(status, &response)).then(|| format!("{kind}{rest}: {status} {response}")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(objects(), before);

    // Odd values of the right type reach the controller, and some are valid. Pause the node so that none of them run.
    docker.ok("node update --availability pause node1");
    let odd = |value: &Value| match value {
        Value::String(_) => vec![json!(""), json!("\u{0}/../ä"), json!("X".repeat(5000))],
        _ => vec![json!(-1), json!(i64::MAX)],
    };
    for (kind, good) in [("services", &service), ("secrets", &file), ("configs", &file)] {
        for body in mutations(good, odd) {
            let (status, response) = ask(socket, "POST", &format!("/{kind}/create"), Some(&body));
            match response["ID"].as_str() {
                Some(id) => assert!(ask(socket, "DELETE", &format!("/{kind}/{id}"), None).0 < 300, "{body}"),
                None => assert!(is_rejection(status, &response), "{status} {response} for {body}"),
            }
        }
    }
    assert_eq!(get(socket, "/services"), before.0[0]);
    cluster.down();
}
