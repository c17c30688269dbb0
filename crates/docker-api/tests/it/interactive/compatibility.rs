//! Long-standing container behavior that scripts and tools rely on.

use hyper::Method;

use super::host_options::run;
use super::served::served;

#[test]
fn host_devices_and_cgroups_can_be_passed_through() {
    served("habits-whole", async |served| {
        let seen = run(&served, &["-v", "/dev:/dev"], "echo lost > /dev/null && ls -d /dev/null /dev/full").await;
        assert_eq!(seen, "/dev/full\n/dev/null\n");
        let seen =
            run(&served, &["--privileged", "-v", "/dev:/dev:ro"], "touch /dev/mine 2>/dev/null || echo kept").await;
        assert_eq!(seen, "kept\n");
        let groups = ["--privileged", "--cgroupns", "host", "-v", "/sys/fs/cgroup:/sys/fs/cgroup"];
        let here = std::fs::read_dir("/sys/fs/cgroup").unwrap().count();
        assert_eq!(run(&served, &groups, "ls -A /sys/fs/cgroup | wc -l").await.trim(), here.to_string());
        // Nothing was created in the host's /dev.
        assert!(!std::path::Path::new("/dev/mine").exists() && !std::path::Path::new("/dev/core").is_dir());
    });
}

#[test]
fn a_container_has_the_name_that_its_network_gives_it() {
    served("habits-names", async |served| {
        let host = nix::unistd::gethostname().unwrap().into_string().unwrap();
        let seen = run(&served, &["--network", "host", "--add-host", "db:10.1.2.3"], "hostname; cat /etc/hosts").await;
        let hosts = std::fs::read_to_string("/etc/hosts").unwrap();
        assert_eq!(seen, format!("{host}\n{}\n10.1.2.3\tdb\n", hosts.trim_end_matches('\n')));

        served.fine(&["network", "create", "front"]).await;
        served
            .fine(&[
                "run",
                "-d",
                "--name",
                "svc",
                "--hostname",
                "kafka1",
                "--network",
                "front",
                "box:1",
                "sleep",
                "600",
            ])
            .await;
        assert_eq!(run(&served, &["--network", "container:svc"], "hostname").await, "kafka1\n");
        let seen = run(&served, &["--network", "front"], "ping -c 1 -W 20 kafka1 >/dev/null && echo found").await;
        assert_eq!(seen, "found\n");
    });
}

#[test]
fn a_container_is_marked_as_one() {
    served("habits-mark", async |served| {
        served.fine(&["run", "--name", "one", "box:1", "ls", "/.dockerenv"]).await;
        assert!(!served.fine(&["diff", "one"]).await.contains("dockerenv"));
        served.fine(&["start", "one"]).await;
    });
}

#[test]
fn killed_container_can_be_removed_immediately() {
    served("habits-kill", async |served| {
        for _ in 0..8 {
            served.fine(&["network", "create", "passing"]).await;
            served.fine(&["run", "-d", "--name", "one", "--network", "passing", "box:1", "sleep", "600"]).await;
            served.fine(&["kill", "one"]).await;
            served.fine(&["network", "rm", "passing"]).await;
            served.fine(&["rm", "one"]).await;
        }
    });
}

#[test]
fn client_gets_the_error_while_still_sending() {
    served("habits-unread", async |served| {
        served.fine(&["run", "-d", "--name", "one", "box:1", "sleep", "600"]).await;
        let much = vec![b'x'; 2 << 20];
        for _ in 0..20 {
            let ended = served.docker_with(&much, &["exec", "-i", "one", "sh", "-c", "exit 3"]).await;
            assert_eq!(ended.code, 3, "{ended:?}");
            // The daemon rejects the archive long before the client has sent it all.
            let rejected = served.docker_with(&much, &["load"]).await;
            assert!(rejected.code == 1 && !rejected.error.contains("broken pipe"), "{rejected:?}");
            assert!(!rejected.error.contains("reset by peer") && !rejected.error.is_empty(), "{rejected:?}");
        }
    });
}

#[test]
fn older_clients_get_the_container_address() {
    served("habits-inspect", async |served| {
        served.fine(&["run", "-d", "--name", "one", "--expose", "81", "box:1", "sleep", "600"]).await;
        let address = run(&served, &["--network", "container:one"], "ip -4 -o addr show eth0").await;
        let (_, document) = served.ask(Method::GET, "/v1.51/containers/one/json", None).await;
        let settings = &document["NetworkSettings"];
        let reported = settings["IPAddress"].as_str().unwrap();
        assert!(!reported.is_empty() && address.contains(&format!("inet {reported}/")), "{address} {settings}");
        assert_eq!(settings["MacAddress"], settings["Networks"]["bridge"]["MacAddress"]);
        assert!(settings["Ports"]["81/tcp"].is_null() && settings["Ports"].as_object().unwrap().contains_key("81/tcp"));
        assert!(std::path::Path::new(settings["SandboxKey"].as_str().unwrap()).exists());

        let asked =
            ["--mount", "type=tmpfs,target=/t", "--tmpfs", "/u:size=1m", "--security-opt", "no-new-privileges:true"];
        let mac = ["--mac-address", "02:42:ac:11:00:77", "-v", "/tmp:/in"];
        let words = ["create", "--name", "two"].into_iter().chain(asked).chain(mac).chain(["box:1", "true"]);
        served.fine(&words.collect::<Vec<_>>()).await;
        let (_, document) = served.ask(Method::GET, "/containers/two/json", None).await;
        let host = &document["HostConfig"];
        assert_eq!(host["SecurityOpt"], serde_json::json!(["no-new-privileges:true"]));
        assert_eq!(
            (&host["Binds"], &host["Tmpfs"]),
            (&serde_json::json!(["/tmp:/in"]), &serde_json::json!({"/u": "size=1m"}))
        );
        assert_eq!(host["Mounts"][0]["Target"], "/t");
    });
}
