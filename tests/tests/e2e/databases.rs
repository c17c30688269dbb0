//! PostgreSQL keeps every acknowledged row, whatever happens to its service and its host.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use stack_testenv::namespaced::{NamespacedCluster, get, text};

use crate::backups::{IDENTITY, RECIPIENT};
use crate::commands::on_ok;
use crate::failover_cluster;
use crate::inventory::rebuild;
use crate::standby::{now, wait_for_standby};

/// A root file system archive with PostgreSQL, nginx, Python and the guestbook's wheels.
pub fn debian() -> PathBuf {
    stack_testenv::tool("images/services.tar")
}

/// The writer runs on a separate host and counts the acknowledged rows.
fn file(image: &str, version: &str) -> String {
    format!(
        r#"name: shop
services:
  db:
    image: {image}
    init: true
    user: postgres
    environment: {{PGDATA: /var/lib/postgresql/data/main, VERSION: "{version}"}}
    command:
      - sh
      - -ec
      - |
        [ -s $$PGDATA/PG_VERSION ] || /pg/initdb -A trust
        echo 'host all all all trust' >> $$PGDATA/pg_hba.conf
        exec /pg/postgres -c listen_addresses='*' -c unix_socket_directories=/tmp
    volumes: ["rows:/var/lib/postgresql/data"]
    healthcheck: {{test: /pg/pg_isready -h /tmp, interval: 1s, start_period: 60s, start_interval: 300ms}}
    deploy:
      placement: {{constraints: ["node.labels.writer != yes"]}}
      update_config: {{monitor: 1s}}
  writer:
    image: pg:1
    init: true
    environment: {{PGHOST: db, PGUSER: postgres, PGCONNECT_TIMEOUT: "2"}}
    command:
      - sh
      - -c
      - |
        until /pg/psql -qc 'create table rows (n int)'; do sleep 0.3; done
        n=1
        while true; do
          if /pg/psql -qc "insert into rows values ($$n)"; then
            count=; until count=$$(/pg/psql -Atc 'select count(distinct n) from rows'); do sleep 0.2; done
            echo "acknowledged $$n found $$count"
            n=$$((n + 1))
          fi
          sleep 0.1
        done
    deploy: {{placement: {{constraints: ["node.labels.writer == yes"]}}}}
volumes: {{rows: }}
"#
    )
}

/// Waits for new rows and compares their count with the number acknowledged.
fn check(cluster: &NamespacedCluster, after: &str) {
    let read = || -> Vec<(u64, u64)> {
        let log = cluster.stack_ok(&["logs", "shop/writer"]);
        let number = |line: &str, word: &str| line.split_once(word)?.1.split(' ').next()?.trim().parse().ok();
        log.lines().filter_map(|line| Some((number(line, "acknowledged ")?, number(line, "found ")?))).collect()
    };
    let before = read().len();
    let rows = cluster.wait("new rows", || {
        let rows = read();
        if rows.len() >= before + 3 { Ok(rows) } else { Err(format!("{} rows {after}", rows.len())) }
    });
    for (acknowledged, found) in rows {
        assert!(found >= acknowledged, "{after}: {acknowledged} rows were acknowledged, and {found} are there");
    }
}

fn home(cluster: &NamespacedCluster) -> String {
    cluster.wait_ready("shop/db", 1)[0]["node"].as_str().expect("a node").to_owned()
}

#[test]
fn a_database_keeps_every_acknowledged_row() {
    let archive = debian();
    let cluster = failover_cluster(3, 3, &[]);
    cluster.stack_ok(&["node", "label", "node3", "writer=yes"]);
    let path = archive.to_str().expect("UTF-8");
    cluster.stack_ok(&["image", "import", path, "pg:1"]);
    cluster.stack_ok(&["deploy", "--timeout", "5m", &cluster.file("shop.yml", &file("pg:1", "1"))]);
    check(&cluster, "after the first start");
    let first = home(&cluster);

    // From now on, the other hosts are less loaded.
    let crowd = r#"name: crowd
services:
  all:
    image: busybox:test
    command: ["sleep", "1000000"]
    stop_grace_period: 1s
    deploy: {replicas: 6, placement: {constraints: ["node.hostname == HOST"]}}
"#;
    cluster.stack_ok(&["deploy", &cluster.file("crowd.yml", &crowd.replace("HOST", &first))]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &file("pg:1", "2"))]);
    check(&cluster, "after a new environment");

    let other = cluster.scratch().join("other.tar");
    std::fs::copy(&archive, &other).expect("copied");
    std::fs::write(cluster.scratch().join("release"), "2").expect("written");
    let appended =
        Command::new("tar").arg("-rf").arg(&other).arg("-C").arg(cluster.scratch()).arg("./release").status();
    assert!(appended.expect("tar runs").success());
    cluster.stack_ok(&["image", "import", other.to_str().expect("UTF-8"), "pg:2"]);
    cluster.stack_ok(&["deploy", "--timeout", "5m", &cluster.file("shop.yml", &file("pg:2", "2"))]);
    check(&cluster, "after a new image");

    cluster.dev(&["kill", &first]);
    cluster.dev(&["restart", &first]);
    check(&cluster, "after a reboot");

    cluster.stack_ok(&["node", "drain", &first]);
    cluster.stack_ok(&["node", "activate", &first]);
    check(&cluster, "after a drain without a move");
    let hosts: BTreeSet<String> = [home(&cluster), first.clone()].into();
    assert_eq!(hosts.len(), 1, "it never left its data");

    // A drain waits for replicas that no other host can take.
    cluster.stack_ok(&["rm", "crowd"]);
    cluster.stack_ok(&["node", "drain", &first, "--move-volumes", "--wait"]);
    check(&cluster, "after a drain with its volume");
    assert_ne!(home(&cluster), first);
    cluster.stack_ok(&["node", "activate", &first]);
    check(&cluster, "at the end");
    cluster.down();
}

fn sql(cluster: &NamespacedCluster, query: &str) -> String {
    cluster.wait("an answer of PostgreSQL", || {
        let output = cluster.stack(&["exec", "shop/db", "/pg/psql", "-h", "/tmp", "-Atc", query]);
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        } else {
            Err(text(&output))
        }
    })
}

/// The database without the writer, with extra services and a different volume definition.
fn database_with(rest: &str) -> String {
    let whole = file("pg:1", "1");
    format!("{}{rest}", whole.split_once("  writer:").expect("the second service").0)
}

#[test]
fn a_database_under_load_continues_from_its_standby_copy() {
    let archive = debian();
    let cluster = failover_cluster(3, 1, &[]);
    cluster.stack_ok(&["node", "label", "node1", "writer=yes"]);
    cluster.stack_ok(&["image", "import", archive.to_str().expect("UTF-8"), "pg:1"]);
    let rest = r#"  load:
    image: pg:1
    init: true
    environment: {PGHOST: db, PGUSER: postgres, PGCONNECT_TIMEOUT: "2"}
    command: [sh, -c, "until /pg/pgbench -i -s 2; do sleep 0.3; done; /pg/pgbench -n -c 4 -T 1000000; exec sleep 1000000"]
    deploy: {placement: {constraints: ["node.labels.writer == yes"]}}
volumes: {rows: {x-stack-standby: {every: 1s}}}
"#;
    cluster.stack_ok(&["deploy", "--timeout", "5m", &cluster.file("shop.yml", &database_with(rest))]);
    let transactions = || sql(&cluster, "select count(*) from pgbench_history").parse::<u64>().expect("a number");
    // Let several rounds overlap with checkpoints and writes.
    let mut committed = 0;
    for _ in 0..4 {
        committed =
            cluster.wait("transactions", || Some(transactions()).filter(|count| *count > committed + 200).ok_or("few"));
        sql(&cluster, "checkpoint");
        wait_for_standby(&cluster, "shop_rows", now());
    }
    committed = transactions();
    let standby = wait_for_standby(&cluster, "shop_rows", now());

    cluster.dev(&["kill", &home(&cluster)]);
    cluster.stack_ok(&["stop", "shop/load"]);
    crate::standby::promote(&cluster, "shop_rows");
    assert_eq!(home(&cluster), standby);
    assert!(transactions() >= committed, "{committed} transactions were committed before the last round");
    let sums = "select count(distinct sum) from (select sum(abalance) from pgbench_accounts union all \
                select sum(tbalance) from pgbench_tellers union all select sum(delta) from pgbench_history) as sums";
    assert_eq!(sql(&cluster, sums), "1", "each transaction is there as a whole or not at all");
    let amcheck = ["/pg/pg_amcheck", "-h", "/tmp", "--install-missing", "--heapallindexed", "--parent-check"];
    cluster.stack_ok(&[&["exec", "shop/db"], &amcheck[..]].concat());
    cluster.down();
}

struct Bucket(Child);

impl Drop for Bucket {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// SeaweedFS on port 8333 of the test's own network namespace.
fn serve_bucket(cluster: &NamespacedCluster) -> Bucket {
    let identities = r#"{"identities": [{"name": "backup", "actions": ["Admin", "Read", "Write", "List"],
        "credentials": [{"accessKey": "key", "secretKey": "secret"}]}]}"#;
    let directory = cluster.scratch().join("bucket");
    std::fs::create_dir(&directory).expect("a directory");
    let mut command = Command::new(stack_testenv::tool("bin/weed"));
    command.args([
        "server",
        "-ip=127.0.0.1",
        "-master.volumeSizeLimitMB=512",
        "-volume.max=16",
        "-s3",
        "-s3.port=8333",
    ]);
    command.arg(format!("-s3.ip.bind={}", gateway(cluster))).arg(format!("-dir={}", directory.display()));
    command.arg(format!("-s3.config={}", cluster.file("s3.json", identities)));
    Bucket(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts"))
}

fn gateway(cluster: &NamespacedCluster) -> std::net::Ipv4Addr {
    let [a, b, c, _] = cluster.host("node1").address.octets();
    std::net::Ipv4Addr::new(a, b, c, 1)
}

/// Follows the commands of "All hosts are lost" in docs/operate/recovery.md.
#[test]
fn a_site_returns_from_a_bucket_after_the_loss_of_all_hosts() {
    let archive = debian();
    let _ = stack_testenv::tool("bin/weed");
    let cluster = failover_cluster(2, 1, &[]);
    let _bucket = serve_bucket(&cluster);
    let endpoint = format!("http://{}:8333", gateway(&cluster));
    let (credentials, identity) = (cluster.file("bucket.txt", "key:secret\n"), cluster.file("key.txt", IDENTITY));
    let recipients = cluster.file("recipients.txt", RECIPIENT);
    cluster.wait("the bucket", || {
        let create = ["-fsS", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "key:secret", "-X", "PUT"];
        let output = Command::new("curl").args(create).arg(format!("{endpoint}/backups")).output().expect("curl runs");
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    cluster.stack_ok(&["image", "import", archive.to_str().expect("UTF-8"), "pg:1"]);
    std::fs::create_dir(cluster.scratch().join("web")).expect("a directory");
    let _ = cluster.file("web/Dockerfile", "FROM pg:1\nCOPY site.py /\nCMD [\"python3\", \"/site.py\"]\n");
    let site = r#"import http.server, subprocess
class Site(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        rows = subprocess.check_output(["/pg/psql", "-h", "db", "-U", "postgres", "-Atc", "select count(*), sum(n) from rows"])
        self.send_response(200); self.end_headers(); self.wfile.write(rows.strip())
http.server.HTTPServer(("", 80), Site).serve_forever()
"#;
    let _ = cluster.file("web/site.py", site);
    let rest = format!(
        r#"  web: {{build: ./web, init: true, ports: ["8080:80"]}}
volumes:
  rows:
    x-stack-backup: {{schedule: "0 0 1 1 *", to: "s3://backups/shop", endpoint: "{endpoint}", credentials: bucket, recipients: [{RECIPIENT}]}}
secrets: {{bucket: {{file: ./bucket.txt}}}}
"#
    );
    let stack_file = cluster.file("shop.yml", &database_with(&rest));
    cluster.stack_ok(&["deploy", "--timeout", "5m", &stack_file]);
    sql(&cluster, "create table rows as select generate_series(1, 100000) as n");
    let wait_for_site = || {
        cluster.wait("the site with its rows", || match get((cluster.host("node1").address, 8080), "/") {
            Ok(page) if page == "100000|5000050000" => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    wait_for_site();
    cluster.stack_ok(&["backup", "run", "shop_rows"]);
    // A controller catches up on the last midnight when it starts.
    let settings = format!(
        "backup_schedule = '@daily'\nbackup_recipients = {recipients:?}\nbackup_images = true\n\
         backup_bucket = 's3://backups/shop'\nbackup_credentials = {credentials:?}\nbackup_endpoint = {endpoint:?}\n"
    );
    let configuration = cluster.host_directory("node1").join("stackd.toml");
    let previous = std::fs::read_to_string(&configuration).expect("the settings");
    std::fs::write(&configuration, settings + &previous).expect("written");
    cluster.dev(&["restart", "node1", "--daemon"]);
    cluster.wait("a backup of the cluster", || {
        let list = ["-fsS", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "key:secret"];
        let found =
            text(&Command::new("curl").args(list).arg(format!("{endpoint}/backups")).output().expect("curl runs"));
        if found.contains("shop/cluster-") { Ok(()) } else { Err(found) }
    });

    std::fs::write(&configuration, previous).expect("written");
    std::fs::remove_dir_all(cluster.scratch().join("web")).expect("removed");
    std::fs::remove_file(stack_file).expect("removed");
    cluster.dev(&["kill", "node2"]);
    rebuild(&cluster, "node1");
    let from = ["--from", "s3://backups/shop", "--s3-credentials", &credentials, "--s3-endpoint", &endpoint];
    on_ok(&cluster, "node1", &[&["cluster", "restore", "--identity-file", &identity], &from[..]].concat());
    on_ok(&cluster, "node1", &["backup", "restore", "shop_rows", "--identity-file", &identity, "--node", "node1"]);
    on_ok(&cluster, "node1", &["node", "rm", "--force", "node2"]);
    wait_for_site();
    cluster.down();
}
