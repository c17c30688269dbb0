//! A deployer cannot reach the host or another stack, by any way to start a container.

use stack_testenv::namespaced::text;

use super::{Bearer, admin, idle, list};
use crate::cluster;

/// Keys of a service, top-level keys, and the exception that they need.
const OF_CONTAINERS: &[(&str, &str, &str)] = &[
    ("privileged: true", "", "privileged"),
    ("post_start: [{command: id, privileged: true}]", "", "privileged"),
    ("pre_stop: [{command: id, privileged: true}]", "", "privileged"),
    ("cap_add: [SYS_ADMIN]", "", "capability:SYS_ADMIN"),
    ("cap_add: [NET_RAW]", "", "capability:NET_RAW"),
    ("devices: ['/dev/zero:/dev/other']", "", "device:/dev/zero"),
    ("device_cgroup_rules: ['c 1:5 r']", "", "device"),
    ("security_opt: ['seccomp=unconfined']", "", "security-opt:seccomp"),
    ("security_opt: ['apparmor=unconfined']", "", "security-opt:apparmor"),
    ("security_opt: ['systempaths=unconfined']", "", "security-opt:systempaths"),
    ("sysctls: {net.ipv4.ip_forward: 1}", "", "sysctl:net.ipv4.ip_forward"),
    ("oom_score_adj: -500", "", "priority"),
    ("network_mode: host", "", "host-namespace:network"),
    ("pid: host", "", "host-namespace:pid"),
    ("ipc: host", "", "host-namespace:ipc"),
    ("uts: host", "", "host-namespace:uts"),
    ("cgroup: host", "", "host-namespace:cgroup"),
    ("userns_mode: host", "", "host-namespace:user"),
    ("volumes: ['/etc:/host']", "", "bind:/etc"),
    ("volumes: ['/var/run/docker.sock:/docker.sock:ro']", "", "bind:/"),
    ("x-stack-docker-socket: read-only", "", "bind-ro:/"),
    ("logging: {driver: syslog, options: {syslog-address: 'udp://127.0.0.1:9'}}", "", "log-driver:syslog"),
    ("volumes: ['v:/v']", "volumes: {v: {driver_opts: {type: none, o: bind, device: /etc}}}", "volume-options"),
    ("volumes: ['v:/v']", "volumes: {v: {external: true, name: rival_data}}", "volume:rival_data"),
    ("networks: [n]", "networks: {n: {external: true, name: rival_default}}", "network:rival_default"),
    ("secrets: [s]", "secrets: {s: {external: true, name: rival_file}}", "secret:rival_file"),
    ("configs: [c]", "configs: {c: {external: true, name: rival_file}}", "config:rival_file"),
];

/// These give a process in the container nothing, or an admin could not deploy them here either.
const OF_STACKS: &[(&str, &str, &str)] = &[
    (
        "volumes: ['w:/w']",
        "volumes: {w: {x-stack-backup: {to: /etc/backups, schedule: '0 3 * * *'}}}",
        "backup:/etc/backups",
    ),
    ("gpus: all", "", "device"),
    (
        "deploy: {resources: {reservations: {generic_resources: [{discrete_resource_spec: {kind: a.com/gpu, value: 1}}]}}}",
        "",
        "device",
    ),
    ("runtime: other", "", "runtime:other"),
    ("ports: ['22:22']", "", "port:22"),
    ("x-stack-ingress: [{host: bank.test, port: 80, tls: none}]", "", "host:bank.test"),
    (
        "x-stack-ingress: [{host: a.test, port: 80, tls: none, forward_auth: {service: rival/app, path: /}}]",
        "",
        "network:rival_default",
    ),
    ("labels: {com.docker.stack.namespace: rival}", "", "label:com.docker.stack.namespace"),
    ("mem_limit: 64g", "", "memory:"),
    ("scale: 1000", "", "replicas:1000"),
    ("volumes: ['v:/v']", "volumes: {v: {name: unclaimed}}", "volume:unclaimed"),
    ("networks: [n]", "networks: {n: {ipam: {config: [{subnet: 10.99.0.0/24}]}}}", "subnet:10.99.0.0/24"),
];

#[test]
fn each_denied_key_is_denied_in_deploy_update_rollback_and_run() {
    let cluster = cluster(1, 1, &[]);
    let rival = cluster.file("rival.yml", &idle("rival", "    volumes: ['data:/data']\nvolumes:\n  data:\n"));
    admin(&cluster, &format!("deploy {rival}"));
    admin(&cluster, &format!("secret create rival_file {rival}"));
    admin(&cluster, &format!("configs create rival_file {rival}"));
    let deployer = Bearer::create(&cluster, "ci --role deployer --stack shop* --exec");
    let mut wrong = Vec::new();
    for (number, case @ (key, top, exception)) in OF_CONTAINERS.iter().chain(OF_STACKS).enumerate() {
        let name = format!("shop{number}");
        // Without replicas, nothing of this runs on the host.
        let none = if key.starts_with("scale") { "" } else { "    scale: 0\n" };
        let bad = cluster.file("bad.yml", &idle(&name, &format!("{none}    {key}\n{top}\n")));
        let good = cluster.file("good.yml", &idle(&name, "    scale: 0\n"));
        let mut denied = |line: &str| {
            let output = deployer.run(line);
            if output.status.success() || !text(&output).contains(&format!("needs `{exception}")) {
                wrong.push(format!("{key} {top}: {line}: {}", text(&output)));
            }
        };
        denied(&format!("deploy --detach {bad}"));
        deployer.ok(&format!("deploy --detach {good}"));
        denied(&format!("deploy --detach {bad}"));
        if OF_CONTAINERS.contains(case) {
            admin(&cluster, &format!("deploy --detach {bad}"));
            let revisions = list(&cluster, &format!("history {name}"));
            let revision =
                revisions.iter().filter_map(|version| version["revision"].as_u64()).max().expect("a version");
            denied(&format!("run {name}/app true"));
            deployer.ok(&format!("deploy --detach {good}"));
            denied(&format!("rollback {name} --to {revision} --detach"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    // One exception permits one thing.
    let file = |path: &str| cluster.file("shop.yml", &idle("shop", &format!("    volumes: ['{path}:/host:ro']\n")));
    admin(&cluster, "user grant ci --stack shop* --allow bind-ro:/usr");
    deployer.denied(&format!("deploy {}", file("/usr/../etc")), "needs `bind-ro:");
    deployer.ok(&format!("deploy {}", file("/usr")));
    deployer.ok("exec shop/app true");
    admin(&cluster, "user revoke ci --stack shop* --allow bind-ro:/usr");
    deployer.denied("exec shop/app true", "needs `bind-ro:/usr`");
    deployer.denied("cp shop/app:/host/bin/true stolen", "needs `bind-ro:/usr`");
    deployer.denied("scale shop/app=51", "needs `replicas:51`");
    cluster.down();
}

#[test]
fn a_deployer_builds_and_ships_files_but_cannot_use_the_images_and_volumes_of_others() {
    let cluster = cluster(2, 1, &[]);
    let shop = Bearer::create(&cluster, "shop --role deployer --stack shop --exec");
    let rival = Bearer::create(&cluster, "rival --role deployer --stack shop_eu --exec");
    std::fs::create_dir(cluster.scratch().join("context")).expect("a directory");
    let _ = cluster.file(
        "context/Dockerfile",
        "FROM busybox:test\nRUN head -c 16 /dev/urandom | md5sum > /built\nCMD [\"sleep\", \"1000000\"]\n",
    );
    let _ = cluster.file("site.conf", "shipped");
    let _ = cluster.file("password", "open-sesame");
    let file = |name: &str, service: &str, top: &str| {
        cluster.file("app.yml", &format!("name: {name}\nservices:\n  app: {{init: true, {service}}}\n{top}"))
    };
    let own = "build: context, volumes: ['./site.conf:/site.conf:ro', 'eu_db:/db'], secrets: [password]";
    shop.ok(&format!("deploy {}", file("shop", own, "volumes: {eu_db: {}}\nsecrets: {password: {file: password}}")));
    assert_eq!(shop.ok("exec shop/app cat /site.conf /run/secrets/password"), "shippedopen-sesame");
    // Docker's default capabilities without NET_RAW.
    assert!(shop.ok("exec shop/app grep CapBnd /proc/self/status").contains("a80405fb"));

    let images = shop.ok("image ls --format json");
    let images: Vec<serde_json::Value> = serde_json::from_str(&images).expect("a list");
    let mut names = images.iter().filter_map(|image| image["references"][0].as_str());
    let image = names.find(|name| name.contains("shop") && name.contains("app")).expect("the built image");
    assert!(!rival.ok("image ls").contains("shop"));
    rival.denied(&format!("deploy {}", file("shop_eu", &format!("image: '{image}'"), "")), "needs `image:");
    let colliding = file("shop_eu", "image: 'busybox:test', volumes: ['db:/db']", "volumes: {db: {}}");
    rival.denied(&format!("deploy {colliding}"), "shop_eu_db");
    for (service, reason) in [
        (format!("image: '{image}', build: context"), "lacks"),
        (format!("build: {{context: context, tags: ['{image}']}}"), "lacks"),
        ("image: 'busybox:test', build: context".to_owned(), "lacks"),
        ("build: {context: context, network: host}".to_owned(), "host-namespace:network"),
        ("build: {context: context, privileged: true}".to_owned(), "privileged"),
        (format!("build: {{context: context, dockerfile_inline: 'FROM {image}'}}"), "image:"),
    ] {
        rival.denied(&format!("build {}", file("shop_eu", &service, "")), reason);
    }
    // The same step runs again, because the build cache is not shared.
    rival.ok(&format!("deploy {}", file("shop_eu", "build: context", "")));
    assert_ne!(rival.ok("exec shop_eu/app cat /built"), shop.ok("exec shop/app cat /built"));

    let lifted = text(&cluster.stack(&["deploy", &file("shop_eu", "build: context", "")]));
    assert!(lifted.contains("gives NET_RAW back to app"), "{lifted}");
    rival.ok("rm shop_eu");
    rival.denied(&format!("image rm {image}"), "needs");
    rival.ok("image rm shop_eu-app");
    cluster.down();
}

#[test]
fn an_abort_does_not_give_a_deployer_the_privileges_or_volumes_that_a_release_has_removed() {
    let cluster = cluster(1, 1, &[]);
    let deployer = Bearer::create(&cluster, "ci --role deployer --stack shop");
    let tool = "  tool: {image: 'busybox:test', command: [sleep, '9999'], privileged: true, stop_grace_period: 0s}";
    admin(&cluster, &format!("deploy {} --stable 0s", cluster.file("one.yml", &idle("shop", tool))));
    admin(&cluster, &format!("deploy {} --stable 10m --detach", cluster.file("two.yml", &idle("shop", ""))));
    deployer.denied("rollout abort shop", "privileged");
    admin(&cluster, "rollout abort shop");
    cluster.wait_ready("shop/tool", 1);

    let reader = tool.replace("privileged: true", "volumes: ['rows:/rows']") + "\nvolumes: {rows: {name: bank_rows}}";
    let bank = cluster.file("bank.yml", &idle("bank", &reader));
    admin(&cluster, &format!("deploy {bank} --stable 0s"));
    let borrower = reader.replace("bank_rows", "bank_rows, external: true").replace(":/rows", ":/rows:ro");
    admin(&cluster, &format!("deploy {} --stable 0s", cluster.file("one.yml", &idle("shop", &borrower))));
    admin(&cluster, &format!("deploy {} --stable 10m --detach", cluster.file("two.yml", &idle("shop", ""))));
    deployer.denied("rollout abort shop", "bank_rows");
    admin(&cluster, "rollout abort shop");

    // Another service has the volume now, so the stack still declares it.
    let audited = idle("shop", &borrower.replace("tool:", "audit:"));
    admin(&cluster, &format!("deploy {} --stable 10m --detach", cluster.file("two.yml", &audited)));
    deployer.denied("rollout abort shop", "bank_rows");
    cluster.down();
}
