//! Certificates from pebble. It and its DNS server listen on the cluster's own bridge, so their ports are free.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Stdio};

use serde_json::json;
use stack_testenv::namespaced::{NamespacedCluster, text};

use super::{NODES, curl, deploy_ok, self_signed, shop};
use crate::{cluster, failover_cluster};

struct Pebble<'a> {
    cluster: &'a NamespacedCluster,
    address: Ipv4Addr,
    processes: Vec<Child>,
}

impl<'a> Pebble<'a> {
    /// Starts the CA, and creates the cluster's account.
    fn start(cluster: &'a NamespacedCluster, lifetime_seconds: u32) -> Self {
        let address = crate::failures::gateway(cluster);
        self_signed(cluster, "pebble", &format!("IP:{address}"));
        let configuration = json!({"pebble": {
            "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
            "certificate": "pebble.crt", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": lifetime_seconds,
        }});
        let mut dns = stack_testenv::command("pebble-challtestsrv");
        dns.args(["-dns01", &format!("{address}:8053"), "-management", &format!("{address}:8055")]);
        dns.args(["-http01", "", "-https01", "", "-tlsalpn01", "", "-defaultIPv4", "", "-defaultIPv6", ""]);
        let _ = cluster.file("pebble.json", &configuration.to_string());
        let mut interceptor = Command::new("python3");
        interceptor.args(["-c", include_str!("interceptor.py"), &address.to_string()]).arg(cluster.scratch());
        let mut pebble = Self { cluster, address, processes: Vec::new() };
        for mut command in [dns, interceptor] {
            pebble.processes.push(
                command.current_dir(cluster.scratch()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap(),
            );
        }
        pebble.start_ca();
        pebble.request(&[&format!("https://{address}:14001/dir")]);
        let (directory, root) =
            (format!("https://{address}:14001/dir"), cluster.scratch().join("pebble.crt").display().to_string());
        let account = [
            "ingress",
            "acme",
            "--email",
            "ops@shop.test",
            "--directory",
            &directory,
            "--root",
            &root,
            "--accept-terms",
        ];
        assert!(text(&cluster.stack(&account[..8])).contains("terms of service"));
        cluster.stack_ok(&account);
        pebble
    }

    /// It replaces a running one, and has none of its accounts.
    fn start_ca(&mut self) {
        for mut running in self.processes.drain(2..) {
            running.kill().unwrap();
            running.wait().unwrap();
        }
        let (mut ca, address) = (stack_testenv::command("pebble"), self.address);
        ca.args(["-config", "pebble.json", "-dnsserver", &format!("{address}:8053")])
            .current_dir(self.cluster.scratch());
        ca.env_clear().envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")]);
        self.processes.push(ca.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let _ = self.cluster.file("ca.pem", &self.request(&[&format!("https://{address}:15000/roots/0")]));
        self.request(&[&format!("https://{address}:14000/dir")]);
    }

    /// A DNS provider, which logs its calls.
    fn dns_program(&self) -> String {
        let script = format!(
            "#!/bin/sh\n[ $1 = present ] && path=set-txt || path=clear-txt\necho \"$1 $2\" >>$0.log\n\
         exec curl -fsS -d \"{{\\\"host\\\": \\\"$2\\\", \\\"value\\\": \\\"$3\\\"}}\" http://{}:8055/$path\n",
            self.address
        );
        self.program("dns", &script)
    }

    fn program(&self, name: &str, script: &str) -> String {
        let program = self.cluster.file(name, script);
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        program
    }

    /// Repeats a request until the server has started.
    fn request(&self, arguments: &[&str]) -> String {
        self.cluster.wait("a response of pebble", || {
            let mut command = Command::new("curl");
            command
                .args(["-fsS", "--noproxy", "*", "--cacert", "pebble.crt"])
                .args(arguments)
                .current_dir(self.cluster.scratch());
            let output = command.output().unwrap();
            if output.status.success() {
                Ok(String::from_utf8_lossy(&output.stdout).into_owned())
            } else {
                Err(text(&output))
            }
        })
    }

    fn point(&self, host: &str, node: &str) {
        let record = json!({"host": host, "addresses": [self.cluster.host(node).address]}).to_string();
        self.request(&["-d", &record, &format!("http://{}:8055/add-a", self.address)]);
    }

    fn count(&self, path: &str) -> usize {
        std::fs::read_to_string(self.cluster.scratch().join("requests")).unwrap().matches(path).count()
    }
}

impl Drop for Pebble<'_> {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// The serial number of the certificate that all nodes serve for a host.
fn serial(cluster: &NamespacedCluster, host: &str) -> String {
    cluster.wait("the same certificate on every host", || {
        let of = |node: &str| {
            let page = curl(cluster, node, &[&format!("https://{host}/")]);
            let script = format!(
                "openssl s_client -connect {}:443 -servername {host} | openssl x509 -noout -serial",
                cluster.host(node).address
            );
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            if page == "1" && output.status.success() {
                Ok(String::from_utf8(output.stdout).unwrap())
            } else {
                Err(page)
            }
        };
        let mut serials = NODES.into_iter().map(of).collect::<Result<BTreeSet<_>, _>>()?;
        serials.pop_first().filter(|_| serials.is_empty()).ok_or(format!("also {serials:?}"))
    })
}

fn with_hosts(hosts: &[&str]) -> String {
    let routes: Vec<String> = hosts.iter().map(|host| format!("{{host: '{host}', port: 8080}}")).collect();
    shop("1", "{replicas: 3}", &routes.iter().map(String::as_str).collect::<Vec<_>>(), "")
}

#[test]
fn one_order_gives_every_host_the_certificate() {
    let cluster = cluster(3, 1, &[]);
    let pebble = Pebble::start(&cluster, 86_400);
    // The challenge reaches a host that is not the leader.
    pebble.point("shop.test", "node3");
    deploy_ok(&cluster, &with_hosts(&["shop.test"]));
    let first = serial(&cluster, "shop.test");
    assert!(curl(&cluster, "node1", &["https://unknown.shop.test/"]).starts_with("curl: (35)"));

    // A name that comes back still has its certificate.
    cluster.stack_ok(&["rm", "shop"]);
    deploy_ok(&cluster, &with_hosts(&["shop.test"]));
    assert_eq!((serial(&cluster, "shop.test"), pebble.count("/order-plz")), (first.clone(), 1));

    // A dead name fails alone, and is explained.
    let output = deploy_ok(&cluster, &with_hosts(&["shop.test", "dead.test"]));
    assert!(output.contains("warning: dead.test has no certificate"), "{output}");
    cluster.wait("the explanation", || {
        let findings = text(&cluster.stack(&["doctor"]));
        let is_explained = findings.contains("the last order for dead.test failed: the CA could not validate the name");
        if is_explained && findings.contains("has no A or AAAA record") { Ok(()) } else { Err(findings) }
    });
    cluster.stack_ok(&["ingress", "renew", "shop.test"]);
    assert_ne!(serial(&cluster, "shop.test"), first);
    assert_eq!(cluster.stack(&["ingress", "renew", "dead.test"]).status.code(), Some(4));
    pebble.point("dead.test", "node2");
    cluster.stack_ok(&["ingress", "renew", "dead.test"]);
    serial(&cluster, "dead.test");

    // A wildcard needs DNS-01.
    assert!(super::deploy(&cluster, &with_hosts(&["*.shop.test"])).1.contains("stack ingress dns"));
    let program = pebble.dns_program();
    cluster.stack_ok(&["ingress", "dns", "command", &program, "--delay", "0s"]);
    deploy_ok(&cluster, &with_hosts(&["*.shop.test"]));
    serial(&cluster, "any.shop.test");
    let calls = std::fs::read_to_string(program + ".log").unwrap();
    assert_eq!(calls, "present _acme-challenge.shop.test.\ncleanup _acme-challenge.shop.test.\n");
    drop(pebble);
    cluster.down();
}

#[test]
fn a_certificate_is_renewed_before_it_expires() {
    let cluster = cluster(3, 1, &[]);
    let pebble = Pebble::start(&cluster, 100);
    pebble.point("shop.test", "node2");
    deploy_ok(&cluster, &with_hosts(&["shop.test"]));
    let first = serial(&cluster, "shop.test");
    cluster.wait("a renewal", || {
        assert_eq!(curl(&cluster, "node3", &["https://shop.test/"]), "1");
        (pebble.count("/certZ/") == 2).then_some(()).ok_or(())
    });
    cluster.wait("the new certificate", || (serial(&cluster, "shop.test") != first).then_some(()).ok_or(()));
    assert_eq!(pebble.count("/order-plz"), 2);
    drop(pebble);
    cluster.down();
}

#[test]
fn a_leader_that_is_killed_at_any_step_costs_no_second_certificate() {
    let cluster = failover_cluster(3, 3, &[]);
    let pebble = Pebble::start(&cluster, 86_400);
    let mut hosts = Vec::new();
    for (number, step) in (1..).zip(["/order-plz", "/authZ/", "/chalZ/", "/finalize-order/", "/certZ/"]) {
        let (host, leader) = (format!("step{number}.test"), crate::controllers::leader(&cluster));
        pebble.point(&host, NODES.into_iter().find(|node| *node != leader).unwrap());
        hosts.push(host.clone());
        let (orders, trap) = (pebble.count("/order-plz"), cluster.file("trap", step));
        let file = cluster.file("shop.yml", &with_hosts(&hosts.iter().map(String::as_str).collect::<Vec<_>>()));
        cluster.wait("a deploy", || {
            Some(cluster.stack(&["deploy", &file, "--detach"]))
                .filter(|output| !output.status.success())
                .map_or(Ok(()), Err)
        });
        cluster.wait(step, || (!std::path::Path::new(&trap).exists()).then_some(()).ok_or(()));
        cluster.dev(&["kill", &leader, "--daemon"]);
        crate::controllers::leader(&cluster);
        cluster.dev(&["restart", &leader, "--daemon"]);
        serial(&cluster, &host);
        // Only an order whose URL never arrived is placed again.
        let expected = (if step == "/order-plz" { 2 } else { 1 }, number);
        assert_eq!((pebble.count("/order-plz") - orders, pebble.count("/finalize-order/")), expected, "{step}");
    }
    drop(pebble);
    cluster.down();
}

#[test]
fn a_site_keeps_its_certificate_while_its_source_and_its_account_change() {
    let cluster = cluster(1, 1, &[]);
    let mut pebble = Pebble::start(&cluster, 86_400);
    self_signed(&cluster, "own", "DNS:shop.test");
    let file =
        |tls: &str, rest: &str| shop("1", "{}", &[&format!("{{host: shop.test, port: 8080, tls: {tls}}}")], rest);
    deploy_ok(&cluster, &file("{certificate: crt, key: key}", "secrets: {crt: {file: own.crt}, key: {file: own.key}}"));
    deploy_ok(&cluster, &file("acme-tls", ""));
    let own = cluster.scratch().join("own.crt").display().to_string();
    assert_eq!(curl(&cluster, "node1", &["--cacert", &own, "https://shop.test/"]), "1");

    pebble.point("shop.test", "node1");
    cluster.stack_ok(&["ingress", "acme", "--email", "new@shop.test"]);
    assert_eq!((pebble.count("/sign-me-up"), pebble.count("/my-account/")), (1, 1));
    cluster.stack_ok(&["ingress", "renew", "shop.test"]);
    assert_eq!(curl(&cluster, "node1", &["https://shop.test/"]), "1");
    assert!(!cluster.stack_ok(&["ingress", "logs"]).contains("acme-challenge"), "TLS-ALPN-01 needs no port 80");

    pebble.start_ca();
    cluster.stack_ok(&["ingress", "renew", "shop.test"]);
    assert_eq!((curl(&cluster, "node1", &["https://shop.test/"]).as_str(), pebble.count("/sign-me-up")), ("1", 2));

    // Orders that wait for their records delay no others.
    cluster.stack_ok(&["ingress", "dns", "command", &pebble.dns_program(), "--delay", "10m"]);
    pebble.point("z.test", "node1");
    let hosts = with_hosts(&["*.a.test", "*.b.test", "*.c.test", "*.d.test", "*.e.test", "z.test"]);
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", &hosts)]);
    cluster.wait("a certificate", || {
        Some(curl(&cluster, "node1", &["https://z.test/"])).filter(|page| page != "1").map_or(Ok(()), Err)
    });
    drop(pebble);
    cluster.down();
}

#[test]
fn lego_obtains_a_wildcard_with_the_script_of_the_manual() {
    let (lego, cluster) = (stack_testenv::command("lego"), cluster(1, 1, &[]));
    let pebble = Pebble::start(&cluster, 86_400);
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/deploy/certificates.md")).unwrap();
    let script = manual[manual.find("#!/bin/sh").unwrap()..].split("```").next().unwrap();
    let (scratch, lego) = (cluster.scratch().display(), lego.get_program().display());
    let provider = format!("EXEC_PATH={}\nLEGO_CA_CERTIFICATES={scratch}/pebble.crt\n", pebble.dns_program());
    let script = script.replace("/etc/stack/lego.env", &cluster.file("lego.env", &provider));
    let options = format!("{lego} --dns exec --dns.disable-cp --dns.resolvers {}:8053", pebble.address);
    let script = script.replace("/var/lib/lego", &format!("{scratch}/lego")).replace("lego --dns hetzner", &options);
    cluster.stack_ok(&["ingress", "dns", "client", &pebble.program("lego-dns", &script)]);
    deploy_ok(&cluster, &with_hosts(&["*.shop.test"]));
    cluster.stack_ok(&["ingress", "renew", "*.shop.test"]);
    assert_eq!(curl(&cluster, "node1", &["https://any.shop.test/"]), "1");
    drop(pebble);
    cluster.down();
}

#[test]
fn a_working_url_is_not_redirected_to_a_name_without_a_certificate() {
    let cluster = cluster(1, 1, &[]);
    let pebble = Pebble::start(&cluster, 3600);
    let [old, new] = ["{host: old.test, port: 8080, tls: none}", "{host: new.test, port: 8080}"];
    let moved = shop("1", "{}", &["{host: old.test, tls: none, redirect: 'https://new.test/app'}", new], "");
    deploy_ok(&cluster, &shop("1", "{}", &[old], ""));
    let (code, output) = super::deploy(&cluster, &moved);
    assert!(code != 0 && output.contains("new.test, which has no certificate"), "{output}");
    pebble.point("new.test", "node1");
    deploy_ok(&cluster, &shop("1", "{}", &[old, new], ""));
    cluster.wait("its certificate", || {
        let (code, output) = super::deploy(&cluster, &moved);
        (code == 0).then_some(()).ok_or(output)
    });
    drop(pebble);
    cluster.down();
}
