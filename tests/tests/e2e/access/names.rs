//! The guards see the names that hosts use, and a deployer's ordinary work needs no exception.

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
    assert!(!admin(&cluster, "image ls").contains("localhost"));

    let output = text(&cluster.stack(&["user", "grant", "ci", "--role", "viewer", "--allow", "capability:net_admin"]));
    assert!(output.contains("on all stacks") && output.contains("permits nothing"), "{output}");
    cluster.down();
}
