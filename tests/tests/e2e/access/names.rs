//! The guards see the names that hosts use, and a deployer's ordinary work needs no exception.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use stack_testenv::namespaced::text;

use super::{Bearer, admin, idle};
use crate::cluster;

#[test]
fn a_deployer_gets_no_volume_and_no_dns_name_of_another_stack() {
    let cluster = cluster(1, 1, &[]);
    let ci = Bearer::create(&cluster, "ci --role deployer --stack shop --allow network:shared");
    let file = |stack: &str, service: &str, volume: &str| {
        let more = format!(
            "    volumes: ['rows:/rows']\n    networks: [shared]\nnetworks: {{shared: {{external: true}}}}\nvolumes: {{rows: {volume}}}"
        );
        format!("deploy --stable 0s {}", cluster.file("app.yml", &idle(stack, &more).replace("app:", service)))
    };
    admin(&cluster, "network create shared");
    admin(&cluster, &file("shop", "web:", "{name: prod.shop}"));
    admin(&cluster, &file("billing", "api:", "{name: prod.billing}"));
    let archive = cluster.file("rows.tar", "");
    ci.ok(&format!("volume backup prod.shop {archive}"));
    ci.denied(&format!("volume backup prod.billing {archive}"), "on stack `billing`");
    for service in
        ["api:", "api.billing:", "billing_api:", "web:\n    hostname: API", "web:\n    hostname: example.com"]
    {
        ci.denied(&file("shop", service, "{}"), "--allow 'alias:");
    }
    ci.ok(&file("shop", "web:", "{name: shop-rows}"));
    admin(&cluster, &file("reports", "reader:", "{name: prod.shop, external: true}"));
    admin(&cluster, "stop reports/reader");
    ci.denied("volume rm prod.shop", "on stack `reports`");

    admin(&cluster, &file("shop", "web:", "{driver_opts: {type: tmpfs, device: tmpfs}}"));
    for change in ["set volume shop_rows shop", "rm volume shop_rows", "set volume shop_rows shop"] {
        admin(&cluster, &format!("owner {change}"));
        ci.denied(&file("shop", "web:", "{}"), "volume-options");
    }
    cluster.down();
}

#[test]
fn a_deployer_plans_and_deploys_what_an_admin_has_built_and_is_denied_before_a_build() {
    let cluster = cluster(1, 1, &["--set", "registry_listen=\"0.0.0.0:5000\""]);
    let ci = Bearer::create(&cluster, "ci --role deployer --stack shop");
    std::fs::create_dir(cluster.scratch().join("image")).unwrap();
    let file = |version: u8, more: &str| {
        let _ = cluster.file("image/Dockerfile", &format!("FROM busybox:test\nRUN echo version-{version}\n"));
        cluster.file("app.yml", &idle("shop", more).replace("image: busybox:test", "build: ./image"))
    };
    admin(&cluster, &format!("build {}", file(1, "")));
    let denial = text(&ci.run(&format!("deploy {}", file(2, "    privileged: true"))));
    assert!(denial.contains("--allow 'privileged'") && !denial.contains("version-2"), "{denial}");
    assert!(ci.ok(&format!("plan {}", file(2, ""))).contains("build its image"));
    ci.ok(&format!("deploy --stable 0s {}", file(2, "")));
    ci.ok(&format!("deploy --stable 0s {}", file(3, "    image: localhost:5000/shop/app:1\n    pull_policy: build")));
    let images = admin(&cluster, "image ls");
    assert!(!images.contains("localhost") && images.contains("shop/app:1"), "{images}");
    ci.denied("image rm shop/app:missing", "the cluster has no image");

    let limits = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes";
    let stack_file = file(4, "");
    let _ = cluster.file("image/Dockerfile", &format!("FROM busybox:test\nRUN {limits} | grep -x {}\n", 4_u64 << 30));
    ci.ok(&format!("build {stack_file}"));

    ci.ok(&format!("secret create shop_key {stack_file}"));
    assert!(ci.ok("secret ls").lines().any(|line| line.starts_with("shop_key") && line.trim_end().ends_with("shop")));

    let output = text(&cluster.stack(&["user", "grant", "ci", "--role", "viewer", "--allow", "capability:net_admin"]));
    assert!(output.contains("on all stacks") && output.contains("permits nothing"), "{output}");
    cluster.down();
}

#[test]
fn an_idle_port_forward_ends_with_its_token() {
    let cluster = cluster(1, 1, &[]);
    let ci = Bearer::create(&cluster, "ci --role deployer --stack shop --exec");
    ci.ok(&format!("deploy --stable 0s {}", cluster.file("app.yml", &idle("shop", ""))));
    let mut forward =
        ci.command("port-forward shop/app 0:80").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    BufReader::new(forward.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    admin(&cluster, "token rm ci");
    cluster.wait("its end", || forward.try_wait().unwrap().ok_or(()));
    let output = forward.wait_with_output().unwrap();
    assert!(!output.status.success() && text(&output).contains("revoked"), "{}", text(&output));
    cluster.down();
}
