//! Tasks that fail, end, or are replaced.

use std::time::Duration;

use stack_proxy::protocol::{ForwardAuth, HEALTH_PATH};
use tokio::io::AsyncWriteExt as _;

use crate::harness::{DEADLINE, Proxy, echo, listen, read_until, status, wait};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nold";
const BODY: &str = "Content-Length: 2\r\n\r\n";

/// Nothing listens on port 1, and no test gets it by chance.
fn refusing() -> std::net::SocketAddr {
    ([127, 0, 0, 1], 1).into()
}

#[tokio::test]
async fn a_request_that_no_task_received_goes_to_another_one() {
    let mut proxy = Proxy::start(&[refusing(), echo("web").await.0]).await;
    for _ in 0..4 {
        assert!(proxy.send("POST /", BODY).await.ends_with("\n2 bytes\n"));
    }
    proxy.set_backends(&[refusing()]);
    proxy.update().await;
    assert_eq!(status(&proxy.send("GET /", "").await), "502");
}

#[tokio::test]
async fn only_an_idempotent_request_is_repeated_after_a_task_closed_its_connection() {
    let (listener, address) = listen().await;
    let proxy = Proxy::start(&[address]).await;
    let response = stack_spawn::spawn(proxy.send("GET /", ""));
    read_until(&mut listener.accept().await.unwrap().0, "\r\n\r\n").await;
    let mut second = listener.accept().await.unwrap().0;
    read_until(&mut second, "\r\n\r\n").await;
    second.write_all(OK).await.unwrap();
    assert_eq!(status(&response.await.unwrap()), "200");
    // The proxy closes an idle connection before a server would.
    assert_eq!(crate::harness::read_to_close(&mut second).await, "");

    let response = stack_spawn::spawn(proxy.send("POST /", ""));
    read_until(&mut listener.accept().await.unwrap().0, "\r\n\r\n").await;
    assert_eq!(status(&response.await.unwrap()), "502");
}

#[tokio::test]
async fn requests_are_held_for_a_bounded_time_while_no_task_is_ready() {
    let mut proxy = Proxy::start(&[]).await;
    proxy.route("/").hold = Duration::from_millis(300);
    proxy.update().await;
    assert_eq!(status(&proxy.send("GET /", "").await), "503");
    proxy.route("/").hold = DEADLINE;
    proxy.update().await;
    wait("no connections", async || proxy.process.status().await.unwrap().unwrap().connections == 0).await;
    let held = stack_spawn::spawn(proxy.send("POST /", BODY));
    wait("the request", async || proxy.process.status().await.unwrap().unwrap().connections == 1).await;
    proxy.set_backends(&[echo("new").await.0]);
    proxy.update().await;
    assert!(held.await.unwrap().contains("new POST /"));

    // A rollback gives the route back to another service.
    proxy.set_backends(&[refusing()]);
    wait("no connections", async || proxy.update().await.connections == 0).await;
    let held = stack_spawn::spawn(proxy.send("POST /", BODY));
    wait("the request", async || proxy.update().await.connections == 1).await;
    proxy.route("/").upstream = proxy.upstream(echo("former").await.0);
    proxy.update().await;
    assert!(held.await.unwrap().contains("former POST /"));
}

#[tokio::test]
async fn a_held_request_reaches_no_task_that_came_with_other_rules() {
    let changes: [fn(&mut Proxy); 6] = [
        |proxy| (proxy.routes.hosts, proxy.backends) = Default::default(),
        |proxy| proxy.route("/").allow = vec!["192.0.2.0/24".parse().unwrap()],
        |proxy| proxy.route("/admin").users = Some(Default::default()),
        |proxy| "other".clone_into(&mut proxy.route("/admin").upstream),
        |proxy| drop(proxy.routes.hosts.remove("plain.test")),
        |proxy| proxy.route("/admin").strip_path = true,
    ];
    for change in changes {
        let (listener, address) = listen().await;
        let mut proxy = Proxy::start(&[address]).await;
        proxy.route("/").hold = DEADLINE;
        proxy.update().await;
        let held = stack_spawn::spawn(proxy.send("GET /admin", ""));
        // The task ends with the request, which has thus been admitted.
        let connection = listener.accept().await.unwrap();
        drop((listener, connection));
        proxy.set_backends(&[echo("private").await.0]);
        change(&mut proxy);
        proxy.update().await;
        let response = held.await.unwrap();
        assert!(response.contains("the route has changed"), "{response}");
    }
}

#[tokio::test]
async fn a_held_request_takes_the_form_of_the_route_that_gets_it() {
    for is_renamed in [false, true] {
        let ((login, address), web) = (listen().await, echo("web").await.0);
        let mut proxy = Proxy::start(&[]).await;
        let auth = ForwardAuth { upstream: proxy.upstream(address), path: "/".to_owned(), ..ForwardAuth::default() };
        let route = proxy.route("/api");
        (route.hold, route.strip_path, route.options.forward_auth) = (DEADLINE, true, Some(auth));
        proxy.update().await;
        let held = stack_spawn::spawn(proxy.send("POST /api/admin", BODY));
        // The check shows that the request has taken the old route.
        let mut check = login.accept().await.unwrap().0;
        read_until(&mut check, "\r\n\r\n").await;
        check.write_all(OK).await.unwrap();
        if is_renamed {
            proxy.route("/api").upstream = proxy.upstream(web);
        } else {
            proxy.set_backends(&[web]);
        }
        let route = proxy.route("/api");
        (route.strip_path, route.options.forward_auth) = (false, None);
        proxy.update().await;
        let response = held.await.unwrap();
        assert!(response.contains("web POST /api/admin") && response.contains("\n2 bytes"), "{response}");
    }
}

#[tokio::test]
async fn a_draining_task_finishes_its_requests_and_a_lost_one_is_given_up() {
    let ((listener, old), (new, _)) = (listen().await, echo("new").await);
    let mut proxy = Proxy::start(&[old]).await;
    let (first, second) = (stack_spawn::spawn(proxy.send("GET /", "")), stack_spawn::spawn(proxy.send("GET /", "")));
    let mut connections = [listener.accept().await.unwrap().0, listener.accept().await.unwrap().0];
    read_until(&mut connections[0], "\r\n\r\n").await;
    proxy.set_backends(&[new]);
    proxy.backends.draining.insert(old.ip());
    assert_eq!(proxy.update().await.draining_since, Some(proxy.routes.generation));
    connections[0].write_all(OK).await.unwrap();
    wait("a response", async || first.is_finished() || second.is_finished()).await;
    proxy.backends.draining.clear();
    assert_eq!(proxy.update().await.draining_since, None);
    let responses = first.await.unwrap() + &second.await.unwrap();
    assert!(responses.contains("\r\n\r\nold") && responses.contains("new GET /"), "{responses}");
}

#[tokio::test]
async fn a_silent_task_times_out() {
    let (_listener, address) = listen().await;
    let mut proxy = Proxy::start(&[address]).await;
    proxy.route("/").timeout = Duration::from_millis(200);
    proxy.update().await;
    assert_eq!(status(&proxy.send("GET /", "").await), "504");
}

#[tokio::test]
async fn a_sticky_cookie_selects_the_same_task_on_every_proxy_while_it_is_ready() {
    let (one, two) = (echo("one").await.0, echo("two").await.0);
    let mut proxies = [Proxy::start(&[one]).await, Proxy::start(&[two, one]).await];
    for proxy in &mut proxies {
        proxy.route("/").sticky = true;
        proxy.update().await;
    }
    let response = proxies[0].send("GET /", "").await;
    let cookie = response.split("set-cookie: ").nth(1).unwrap().split(';').next().unwrap();
    let header = format!("Cookie: a=b; {cookie}\r\n");
    for _ in 0..4 {
        let response = proxies[1].send("GET /", &header).await;
        assert!(response.contains("one GET") && !response.contains("set-cookie"), "{response}");
    }
    proxies[1].set_backends(&[two]);
    proxies[1].update().await;
    let response = proxies[1].send("GET /", &header).await;
    assert!(response.contains("two GET") && response.contains("set-cookie"), "{response}");
}

#[tokio::test]
async fn a_post_on_a_lost_task_fails_before_its_timeout() {
    let (listener, address) = listen().await;
    let mut proxy = Proxy::start(&[address]).await;
    let response = stack_spawn::spawn(proxy.send("POST /", BODY));
    let _silent = listener.accept().await.unwrap();
    proxy.set_backends(&[]);
    proxy.update().await;
    assert_eq!(status(&response.await.unwrap()), "502");
}

#[tokio::test]
async fn the_health_url_fails_on_a_drained_host_and_on_a_stale_one_that_cannot_serve() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    proxy.route("/lost").upstream = proxy.upstream(refusing());
    let health = async |proxy: &Proxy, host: &str| {
        status(&proxy.raw(&format!("GET {HEALTH_PATH} HTTP/1.0\r\n{host}\r\n")).await).to_owned()
    };
    for (is_leaderless, is_drained, expected) in
        [(false, true, ["503"; 2]), (true, false, ["200", "503"]), (false, false, ["200"; 2])]
    {
        (proxy.is_leaderless, proxy.routes.is_drained) = (is_leaderless, is_drained);
        wait(&format!("{expected:?}"), async || {
            proxy.update().await;
            [health(&proxy, "").await, health(&proxy, "Host: plain.test\r\n").await] == expected
        })
        .await;
    }
    wait("the missing daemon to be noticed", async || health(&proxy, "").await == "503").await;
}

#[tokio::test]
async fn the_health_url_fails_once_all_routes_are_closed() {
    let mut proxy = Proxy::start(&[echo("web").await.0]).await;
    for (count, expected) in [(1, "200"), (usize::MAX, "503")] {
        let routes = proxy.routes.hosts.values_mut().flat_map(|host| host.routes.values_mut());
        routes.take(count).for_each(|route| route.options.is_closed = true);
        proxy.update().await;
        assert_eq!(status(&proxy.raw(&format!("GET {HEALTH_PATH} HTTP/1.0\r\n\r\n")).await), expected);
    }
}
