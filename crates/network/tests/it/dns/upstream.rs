//! Queries that are forwarded to upstream servers.

use std::net::{IpAddr, Ipv4Addr};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use stack_network::dns::{Client, Upstream};

use crate::dns::machines::{Behaviour, Machine, World, converse, exchange, name_servers, on_a_host, query};

const HOST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

fn client(upstream: Upstream) -> Client {
    Client { upstream, ..Client::default() }
}

fn only(address: Ipv4Addr) -> Vec<IpAddr> {
    vec![IpAddr::V4(address)]
}

#[test]
fn loopback_upstream_is_queried_from_the_host_namespace() {
    on_a_host(|host| async move {
        let directory = tempfile::tempdir().unwrap();
        let world = World::start(&host, LOOPBACK, Behaviour::Good).await;
        let servers = name_servers(&directory, "nameserver 127.0.0.53\n");
        let container = Machine::new().await;
        servers.serve("one", &container.netns, client(Upstream::Host)).await.unwrap();
        assert_eq!(container.addresses("www.example.org.").await, only(LOOPBACK));
        let printed = container.nslookup(&["www.example.org"]).await;
        assert!(printed.contains("127.0.0.53"), "{printed}");
        // Served from the cache, regardless of letter case.
        assert_eq!(container.addresses("WWW.Example.ORG.").await, only(LOOPBACK));
        assert_eq!(world.asked_for("www.example.org."), 2, "once for A and once for AAAA");
        let absent = container.ask("nothing.example.org.", RecordType::A).await;
        assert_eq!(absent.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(absent.authorities.len(), 1);
        container.ask("nothing.example.org.", RecordType::A).await;
        assert_eq!(world.asked_for("nothing.example.org."), 1);
    });
}

#[test]
fn container_upstreams_are_queried_from_its_namespace() {
    on_a_host(|_host| async move {
        let directory = tempfile::tempdir().unwrap();
        let servers = name_servers(&directory, "nameserver 192.0.2.77\n");
        let (container, outside) = (Machine::new().await, Machine::new().await);
        container.link(HOST, &outside, OUTSIDE).await;
        let _world = World::start(&outside, OUTSIDE, Behaviour::Good).await;
        let own = Upstream::Servers(vec![IpAddr::V4(OUTSIDE)]);
        servers.serve("one", &container.netns, client(own)).await.unwrap();
        assert_eq!(container.addresses("www.example.org.").await, only(OUTSIDE));
        let text = container.run(|| converse(&[query("big.example.org.", RecordType::TXT, None)])).await;
        assert_eq!(text[0].answers.len(), 20, "the upstream server was asked over TCP in the namespace too");
    });
}

#[test]
fn upstream_servers_are_tried_in_order() {
    on_a_host(|host| async move {
        let at = |last| Ipv4Addr::new(127, 0, 1, last);
        let failing = World::start(&host, at(1), Behaviour::Failing).await;
        let silent = World::start(&host, at(2), Behaviour::Silent).await;
        let good = World::start(&host, at(3), Behaviour::Good).await;
        let directory = tempfile::tempdir().unwrap();
        // Nothing listens on the first address.
        let file = "nameserver 127.0.1.9\nnameserver 127.0.1.1\nnameserver 127.0.1.2\nnameserver 127.0.1.3\n";
        let servers = name_servers(&directory, file);
        let container = Machine::new().await;
        servers.serve("one", &container.netns, client(Upstream::Host)).await.unwrap();
        let first = container.ask("www.example.org.", RecordType::A).await;
        assert_eq!(first.answers.iter().filter_map(crate::dns::machines::address).collect::<Vec<_>>(), only(at(3)));
        assert_eq!((failing.asked_for("www.example.org."), silent.asked_for("www.example.org.")), (1, 1));
        // The unresponsive server is not retried immediately.
        container.ask("big.example.org.", RecordType::A).await;
        assert_eq!(silent.asked_for("big.example.org."), 0);
        assert_eq!(good.asked_for("big.example.org."), 1);
    });
}

#[test]
fn client_gets_an_error_if_no_server_responds() {
    on_a_host(|host| async move {
        let _failing = World::start(&host, LOOPBACK, Behaviour::Failing).await;
        let directory = tempfile::tempdir().unwrap();
        let servers = name_servers(&directory, "nameserver 127.0.0.53\n");
        let container = Machine::new().await;
        servers.serve("one", &container.netns, client(Upstream::Host)).await.unwrap();
        let response = container.ask("www.example.org.", RecordType::A).await;
        assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
        assert_eq!(servers.metrics().failures.get(), 1);
        // A container on an internal network has no upstream.
        assert!(servers.update("one", client(Upstream::Disabled)));
        let response = container.ask("www.example.org.", RecordType::A).await;
        assert_eq!(response.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(servers.metrics().forwarded.get(), 1);
    });
}

#[test]
fn large_responses_are_fetched_over_tcp_and_relayed() {
    on_a_host(|host| async move {
        let world = World::start(&host, LOOPBACK, Behaviour::Good).await;
        let directory = tempfile::tempdir().unwrap();
        let servers = name_servers(&directory, "nameserver 127.0.0.53\n");
        let container = Machine::new().await;
        servers.serve("one", &container.netns, client(Upstream::Host)).await.unwrap();
        let (cut, whole) = container
            .run(|| {
                let ask = query("big.example.org.", RecordType::TXT, None);
                (exchange(&ask), converse(std::slice::from_ref(&ask)))
            })
            .await;
        assert!(cut.metadata.truncation);
        assert_eq!(whole[0].answers.len(), 20);
        assert_eq!(world.over_tcp(), 1, "the second time from memory");
    });
}

#[test]
fn non_edns_servers_and_spoofed_responses_are_handled() {
    on_a_host(|host| async move {
        for manner in [Behaviour::Old, Behaviour::Noisy] {
            let _world =
                World::start(&host, if manner == Behaviour::Old { LOOPBACK } else { HOST_LOOPBACK }, manner).await;
            let directory = tempfile::tempdir().unwrap();
            let address = if manner == Behaviour::Old { LOOPBACK } else { HOST_LOOPBACK };
            let servers = name_servers(&directory, &format!("nameserver {address}\n"));
            let container = Machine::new().await;
            servers.serve("one", &container.netns, client(Upstream::Host)).await.unwrap();
            assert_eq!(container.addresses("www.example.org.").await, only(address), "{manner:?}");
        }
    });
}

const HOST_LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 54);

#[test]
fn identical_queries_are_coalesced_and_excess_ones_refused() {
    on_a_host(|host| async move {
        let world = World::start(&host, LOOPBACK, Behaviour::Good).await;
        let directory = tempfile::tempdir().unwrap();
        let servers = name_servers(&directory, "nameserver 127.0.0.53\n");
        let container = Machine::new().await;
        servers.serve("one", &container.netns, client(Upstream::Host)).await.unwrap();
        let asking = container.run(|| {
            let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            socket.connect((stack_network::dns::NAME_SERVER, 53)).unwrap();
            socket.set_read_timeout(Some(crate::dns::machines::TIMEOUT)).unwrap();
            for _ in 0..300 {
                socket.send(&query("slow.example.org.", RecordType::A, None).to_vec().unwrap()).unwrap();
            }
            let mut buffer = [0; 512];
            let mut codes = Vec::new();
            let mut take = |codes: &mut Vec<ResponseCode>, count| {
                for _ in 0..count {
                    let length = socket.recv(&mut buffer).unwrap();
                    let response = hickory_proto::op::Message::from_vec(&buffer[..length]).unwrap();
                    codes.push(response.metadata.response_code);
                }
            };
            // Queries over the limit are answered immediately, the others when the gate opens.
            take(&mut codes, 44);
            (socket, codes)
        });
        let (socket, rejected) = asking.await;
        assert!(rejected.iter().all(|code| *code == ResponseCode::ServFail), "{rejected:?}");
        world.open_gate();
        let answered = container
            .run(move || {
                let mut buffer = [0; 512];
                (0..256)
                    .filter(|_| {
                        let length = socket.recv(&mut buffer).unwrap();
                        let response = hickory_proto::op::Message::from_vec(&buffer[..length]).unwrap();
                        response.answers.len() == 1
                    })
                    .count()
            })
            .await;
        assert_eq!(answered, 256);
        assert_eq!(world.asked_for("slow.example.org."), 1);
        assert_eq!(servers.metrics().refused.get(), 44);
    });
}

#[test]
fn changed_resolv_conf_is_reloaded() {
    on_a_host(|host| async move {
        let _first = World::start(&host, LOOPBACK, Behaviour::Good).await;
        let _second = World::start(&host, HOST_LOOPBACK, Behaviour::Good).await;
        let directory = tempfile::tempdir().unwrap();
        let servers = name_servers(&directory, "nameserver 127.0.0.53\n");
        let container = Machine::new().await;
        servers.serve("one", &container.netns, client(Upstream::Host)).await.unwrap();
        assert_eq!(container.addresses("www.example.org.").await, only(LOOPBACK));
        std::fs::write(directory.path().join("resolv.conf"), "nameserver 127.0.0.54\n").unwrap();
        let deadline = tokio::time::Instant::now() + crate::dns::machines::TIMEOUT;
        while container.addresses("www.example.org.").await != only(HOST_LOOPBACK) {
            assert!(tokio::time::Instant::now() < deadline, "the new server is never asked");
        }
    });
}
