//! A cloud with 1:1 NAT and two homes, around the bridge of a [`Lab`] as the internet.
//!
//! | host | site | own address | public address |
//! |---|---|---|---|
//! | 11, 12 | cloud | 10.0.0.11, 10.0.0.12 | 198.18.0.11, 198.18.0.12 |
//! | 13 | far home, behind a slow line with an MTU of 1,400 | 192.168.1.13 | 198.19.0.2, shared |
//! | 14 | near home | 192.168.1.13, too | 198.18.0.4, shared |

use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::process::Output;
use std::time::{Duration, Instant};

use stack_testenv::namespaced::{TIMEOUT, text};

use super::line::Line;
use crate::remote::{Lab, run};

pub const CLOUD: usize = 2;
pub const FAR_HOME: usize = 3;
pub const NEAR_HOME: usize = 4;
pub const HOSTS: [usize; 4] = [11, 12, 13, 14];

const HOME_RULES: &str = "table ip home {
    chain postrouting { type nat hook postrouting priority 100; oifname wan masquerade random; }
    chain forward { type filter hook forward priority 0; iifname wan ct state new drop; }
    chain input { type filter hook input priority 0; iifname wan ct state new drop; }
}";
/// It has no hairpin from a host to itself.
const CLOUD_RULES: &str = "table ip cloud {
    chain prerouting { type nat hook prerouting priority -100;
        dnat to ip daddr map { 198.18.0.11 : 10.0.0.11, 198.18.0.12 : 10.0.0.12 }; }
    chain postrouting { type nat hook postrouting priority 100;
        oifname wan snat to ip saddr map { 10.0.0.11 : 198.18.0.11, 10.0.0.12 : 198.18.0.12 }
        ct status dnat snat to ip saddr map { 10.0.0.11 : 198.18.0.11, 10.0.0.12 : 198.18.0.12 }; }
    chain forward { type filter hook forward priority 0; ip saddr . ip daddr { 10.0.0.11 . 10.0.0.11, 10.0.0.12 . 10.0.0.12 } drop; }
}";

pub struct Sites {
    pub line: Line,
    pub lab: Lab,
}

pub fn ip(namespace: &str, commands: &[&str]) {
    commands.iter().for_each(|command| run("ip", &format!("-n {namespace} {command}")));
}

fn within(lab: &Lab, namespace: &str, words: &[&str]) -> Output {
    lab.in_namespace(namespace, words[0]).args(&words[1..]).output().unwrap()
}

fn route(lab: &Lab, namespace: &str, rules: &str) {
    // Frames on the bridge of a site are none of its router's business.
    let script =
        "echo 1 >/proc/sys/net/ipv4/ip_forward; echo 0 2>/dev/null >/proc/sys/net/bridge/bridge-nf-call-iptables; true";
    for words in [&["sh", "-c", script][..], &[stack_testenv::command("nft").get_program().to_str().unwrap(), rules]] {
        let output = within(lab, namespace, words);
        assert!(output.status.success(), "{}", text(&output));
    }
}

impl Sites {
    /// The hosts have only sshd.
    pub fn new() -> Self {
        let mut lab = Lab::new();
        let internet = lab.name.clone();
        let [cloud, far, near] = [CLOUD, FAR_HOME, NEAR_HOME].map(|site| lab.add_namespace(site));
        let line = Line::between((&internet, "line"), (&far, "wan"));
        ip(&internet, &["address add 198.19.0.1/24 dev line", "link set line mtu 1400 up"]);
        ip(
            &far,
            &["address add 198.19.0.2/24 dev wan", "link set wan mtu 1400 up", "route add default via 198.19.0.1"],
        );
        for (site, port, addresses) in [(&cloud, "cloud", &[2, 11, 12][..]), (&near, "near", &[4])] {
            let veth = format!("link add {port} type veth peer name wan netns {site}");
            ip(&internet, &[&veth, &format!("link set {port} master bridge up")]);
            addresses.iter().for_each(|last| ip(site, &[&format!("address add 198.18.0.{last}/24 dev wan")]));
            ip(site, &["link set wan up", "route add default via 198.18.0.1"]);
        }
        route(&lab, &internet, "table ip internet {}");
        for (site, gateway, rules) in
            [(&cloud, "10.0.0.1", CLOUD_RULES), (&far, "192.168.1.1", HOME_RULES), (&near, "192.168.1.1", HOME_RULES)]
        {
            ip(
                site,
                &["link add bridge type bridge", &format!("address add {gateway}/24 dev bridge"), "link set bridge up"],
            );
            route(&lab, site, rules);
        }
        lab.start_host_at(11, &cloud, Ipv4Addr::new(10, 0, 0, 11));
        lab.start_host_at(12, &cloud, Ipv4Addr::new(10, 0, 0, 12));
        lab.start_host_at(13, &far, Ipv4Addr::new(192, 168, 1, 13));
        lab.start_host_at(14, &near, Ipv4Addr::new(192, 168, 1, 13));
        Self { line, lab }
    }

    /// The commands of the README. The laptop is at each home for its host.
    pub fn form_cluster(&self) {
        let created = self.lab.stack("cluster create ssh://root@198.18.0.11 --name prod");
        assert!(
            created.status.success() && text(&created).contains("reach this one at 198.18.0.11"),
            "{}",
            text(&created)
        );
        self.ok("node add ssh://root@198.18.0.12 --role controller");
        for home in [FAR_HOME, NEAR_HOME] {
            let added = self.stack_at(home, "node add ssh://root@192.168.1.13");
            assert!(
                added.status.success() && text(&added).contains("is behind NAT"),
                "{}\n{}",
                text(&added),
                self.logs()
            );
        }
    }

    pub fn stack_at(&self, site: usize, arguments: &str) -> Output {
        self.lab.client(&self.lab.group(site)).args(arguments.split_whitespace()).output().unwrap()
    }

    pub fn try_stack(&self, arguments: &[&str]) -> Result<String, String> {
        let output = self.lab.client(&self.lab.name).args(arguments).output().unwrap();
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(text(&output))
        }
    }

    pub fn ok(&self, arguments: &str) -> String {
        let words: Vec<&str> = arguments.split_whitespace().collect();
        self.try_stack(&words).unwrap_or_else(|error| panic!("stack {arguments}: {error}\n{}", self.logs()))
    }

    /// Runs a program in the network namespace of a site's router or of a host.
    pub fn run(&self, number: usize, words: &[&str]) -> Result<String, String> {
        let output = within(&self.lab, &self.lab.group(number), words);
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(text(&output))
        }
    }

    /// A request to a port of a host, from that host.
    pub fn get(&self, host: usize, port_and_path: &str) -> Result<String, String> {
        self.run(
            host,
            &["curl", "-sSf", "--connect-timeout", "1", "-m", "30", &format!("http://127.0.0.1:{port_and_path}")],
        )
    }

    pub fn file(&self, name: &str, content: &str) -> String {
        let path = self.lab.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    pub fn wait<T, E: Debug>(&self, what: &str, mut look: impl FnMut() -> Result<T, E>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match look() {
                Ok(found) => return found,
                Err(error) => assert!(Instant::now() < deadline, "waited for {what}: {error:?}\n{}", self.logs()),
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    pub fn logs(&self) -> String {
        let tail = |host| {
            let log = std::fs::read_to_string(self.lab.path(&format!("host{host}/log/stackd.log"))).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            format!("== host{host}\n{}\n", lines[lines.len().saturating_sub(25)..].join("\n"))
        };
        HOSTS.map(tail).concat()
    }
}
