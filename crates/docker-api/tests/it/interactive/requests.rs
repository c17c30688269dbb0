//! Requests as scripts and older tools send them, and the responses they expect.

use std::io::Read as _;

use hyper::Method;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::host_options::run;
use super::served::{Served, served};

/// Sends a request with an unescaped URL and returns the response.
async fn plainly(served: &Served, address: &str) -> String {
    let mut stream = tokio::net::UnixStream::connect(&served.socket).await.unwrap();
    let request = format!("GET {address} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[test]
fn handwritten_requests_are_accepted() {
    served("requests-forms", async |served| {
        let body =
            json!({"image": "box:1", "cmd": "true", "env": ["FOO", "BAR=1"], "hostConfig": {"memory": 67_108_864}});
        assert_eq!(served.ask(Method::POST, "/containers/create?name=one", Some(body)).await.0, 201);
        let found = plainly(&served, r#"/containers/json?all=1&filters={"name":["one"]}"#).await;
        assert!(found.starts_with("HTTP/1.1 200") && found.contains("\"/one\""), "{found}");
        let (_, document) = served.ask(Method::GET, "/containers/one/json", None).await;
        assert_eq!(document["HostConfig"]["Memory"], 67_108_864);
        assert_eq!(document["Config"]["Env"], json!(["FOO", "BAR=1", "PATH=/bin", "FROM_IMAGE=yes"]));
        for (part, member) in [("HostConfig", "CapAdd"), ("HostConfig", "Links"), ("Config", "Entrypoint")] {
            assert!(document[part].as_object().unwrap()[member].is_null(), "{part}.{member}");
        }

        // A network may be created between a container's creation and its start.
        served.fine(&["create", "--name", "two", "--network", "a b", "box:1", "true"]).await;
        let rejected = served.docker(&["start", "two"]).await;
        assert!(rejected.code == 1 && rejected.error.contains("network a b not found"), "{rejected:?}");
        served.fine(&["network", "create", "a b"]).await;
        served.fine(&["start", "-a", "two"]).await;
        let six = json!({"Name": "four", "IPAM": {"Config": [{"Subnet": "fd00:77::/64"}]}, "Options": {"com.docker.network.x": ""}});
        let (status, made) = served.ask(Method::POST, "/networks/create", Some(six)).await;
        let warning = made["Warning"].as_str().unwrap();
        assert!(
            status == 201 && warning.contains("com.docker.network.x") && warning.contains("fd00:77::/64"),
            "{made}"
        );
        for (network, options) in [("four", "null"), ("a b", "{}")] {
            assert_eq!(
                served.fine(&["network", "inspect", "-f", "{{json .IPAM.Options}}", network]).await.trim(),
                options
            );
        }

        let rejected = served.docker(&["run", "--log-driver", "asdf", "box:1", "true"]).await;
        assert!(rejected.error.contains("logger: no log driver named 'asdf' is registered"), "{rejected:?}");
        let rejected = served.docker(&["tag", "box:1", "sha256:x"]).await;
        assert!(rejected.error.contains("ambiguous tag"), "{rejected:?}");
        let rejected = served.ask(Method::POST, "/images/create?fromImage=box&tag=1&platform=nonsense", None).await;
        assert!(rejected.0 == 400 && rejected.1["message"].as_str().unwrap().contains("nonsense"), "{rejected:?}");
        let empty = json!({"Image": "box:1", "Cmd": [""]});
        assert_eq!(served.ask(Method::POST, "/containers/create?name=three", Some(empty)).await.0, 201);
        assert_eq!(served.docker(&["start", "three"]).await.code, 1);
    });
}

#[test]
fn tty_exec_started_without_tty_is_multiplexed() {
    served("requests-frames", async |served| {
        served.fine(&["run", "-d", "--name", "one", "box:1", "sleep", "600"]).await;
        let exec = json!({"AttachStdout": true, "Tty": true, "Cmd": ["echo", "hi"]});
        for (start, expected) in
            [(json!({}), b"\x01\0\0\0\0\0\0\x04hi\r\n".as_slice()), (json!({"Tty": true}), b"hi\r\n")]
        {
            let (_, made) = served.ask(Method::POST, "/containers/one/exec", Some(exec.clone())).await;
            let path = format!("/exec/{}/start", made["Id"].as_str().unwrap());
            let response = served.send(Method::POST, &path, Some(start)).await;
            let output = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
            assert_eq!(&output[..], expected);
        }
        served.fine(&["rm", "-f", "one"]).await;
    });
}

#[test]
fn networks_follow_their_options() {
    served("requests-networks", async |served| {
        served.fine(&["network", "create", "--ipv6", "--subnet", "fd00:78::/64", "six"]).await;
        let off = ["--network", "six", "--sysctl", "net.ipv6.conf.all.disable_ipv6=1"];
        assert_eq!(run(&served, &off, "ip -6 addr show eth0").await, "");
        let on = run(&served, &["--network", "six"], "ip -6 addr show eth0").await;
        assert!(on.contains("fd00:78::"), "{on}");
        let endpoint = json!({
            "DriverOpts": {"com.docker.network.endpoint.ifname": "lan0", "else": "x"}, "Links": ["later:friend"],
        });
        let body = json!({
            "Image": "box:1", "Cmd": ["sh", "-c", "ls -d /sys/class/net/lan0 && ping -c 1 -W 20 friend >/dev/null && echo found"],
            "HostConfig": {"NetworkMode": "six"}, "NetworkingConfig": {"EndpointsConfig": {"six": endpoint}},
        });
        let (status, made) = served.ask(Method::POST, "/containers/create?name=one", Some(body)).await;
        assert_eq!(
            (status, &made["Warnings"]),
            (201, &json!(["The driver option else of the network six has no effect"]))
        );
        served.fine(&["run", "-d", "--name", "later", "--network", "six", "box:1", "sleep", "600"]).await;
        assert_eq!(served.fine(&["start", "-a", "one"]).await, "/sys/class/net/lan0\nfound\n");
        let (_, document) = served.ask(Method::GET, "/containers/one/json", None).await;
        let network = &document["NetworkSettings"]["Networks"]["six"];
        assert_eq!((&network["Links"], &network["DriverOpts"]["else"]), (&json!(["later:friend"]), &json!("x")));
        assert_eq!(network["DNSNames"][0], "one");
    });
}

#[test]
fn a_network_may_be_without_the_host_and_with_two_addresses() {
    served("requests-pair", async |served| {
        let without_host = "com.docker.network.bridge.inhibit_ipv4=true";
        let make = ["network", "create", "--internal", "--subnet", "192.168.135.0/31", "-o", without_host, "pair"];
        served.fine(&make).await;
        served.fine(&["run", "-d", "--name", "first", "--network", "pair", "box:1", "sleep", "600"]).await;
        let line = "ip -o -4 addr show eth0; ip route; ping -c 1 -W 20 first >/dev/null && echo found";
        let seen = run(&served, &["--network", "pair"], line).await;
        assert!(seen.contains("192.168.135.1/31") && !seen.contains("default"), "{seen}");
        assert!(seen.ends_with("found\n"), "{seen}");
        let (_, document) = served.ask(Method::GET, "/containers/first/json", None).await;
        let network = &document["NetworkSettings"]["Networks"]["pair"];
        assert_eq!((&network["IPAddress"], &network["Gateway"]), (&json!("192.168.135.0"), &json!("")));
        // If the network has a route out, the gateway address stays reserved.
        served.fine(&["network", "create", "--subnet", "192.168.136.0/29", "-o", without_host, "routed"]).await;
        let seen = run(&served, &["--network", "routed"], "ip -o -4 addr show eth0; ip route").await;
        assert!(
            seen.contains("192.168.136.2/29 brd 192.168.136.7") && seen.contains("default via 192.168.136.1"),
            "{seen}"
        );
    });
}

#[test]
fn link_provides_names_and_variables() {
    served("requests-links", async |served| {
        served
            .fine(&["run", "-d", "--name", "db1", "-e", "USER=me", "--expose", "3306", "box:1", "sleep", "600"])
            .await;
        served
            .fine(&[
                "create",
                "--name",
                "web",
                "--link",
                "db1:db",
                "box:1",
                "sh",
                "-c",
                "env | grep ^DB_; cat /etc/hosts",
            ])
            .await;
        let seen = served.fine(&["start", "-a", "web"]).await;
        for expected in
            ["DB_PORT=tcp://", "_PORT_3306_TCP_PROTO=tcp\n", "DB_NAME=/web/db\n", "DB_ENV_USER=me\n", " db1\n"]
        {
            assert!(seen.contains(expected), "{expected}: {seen}");
        }
        let (_, document) = served.ask(Method::GET, "/containers/web/json", None).await;
        assert_eq!(document["HostConfig"]["Links"], json!(["/db1:/web/db"]));
        let names = served.fine(&["ps", "--no-trunc", "--filter", "name=db1", "--format", "{{.Names}}"]).await;
        assert_eq!(names, "db1,web/db\n");
        served.fine(&["rm", "--link", "web/db"]).await;
        let (_, document) = served.ask(Method::GET, "/containers/web/json", None).await;
        assert!(document["HostConfig"]["Links"].is_null(), "{document}");
    });
}

#[test]
fn files_have_the_expected_location_and_owner() {
    served("requests-files", async |served| {
        assert_eq!(run(&served, &[], "readlink /etc/mtab").await, "/proc/mounts\n");
        served.fine(&["run", "--name", "one", "box:1", "true"]).await;
        assert_eq!(served.fine(&["diff", "one"]).await, "A /declared\n");
        // A file keeps its owner from the archive if the container has no user set.
        let file = served.root.join("given");
        std::fs::write(&file, "x").unwrap();
        std::os::unix::fs::chown(&file, Some(1234), Some(2345)).unwrap();
        served.fine(&["run", "-d", "--name", "two", "box:1", "sleep", "600"]).await;
        served.fine(&["cp", "-a", file.to_str().unwrap(), "two:/tmp-given"]).await;
        assert_eq!(served.fine(&["exec", "two", "stat", "-c", "%u:%g", "/tmp-given"]).await, "1234:2345\n");
        // An empty volume subpath is also populated from the target.
        run(&served, &["-v", "parts:/v"], "mkdir /v/part").await;
        let mount =
            json!({"Type": "volume", "Source": "parts", "Target": "/data", "VolumeOptions": {"Subpath": "part"}});
        let body = json!({"Image": "box:1", "Cmd": ["cat", "/data/seed"], "HostConfig": {"Mounts": [mount]}});
        assert_eq!(served.ask(Method::POST, "/containers/create?name=part", Some(body)).await.0, 201);
        assert_eq!(served.fine(&["start", "-a", "part"]).await, "from the image\n");
        // An anonymous volume exists before the first start.
        served.fine(&["create", "--name", "three", "-v", "/own", "box:1", "true"]).await;
        let (_, document) = served.ask(Method::GET, "/containers/three/json", None).await;
        let own = document["Mounts"].as_array().unwrap().iter().find(|mount| mount["Destination"] == "/own").unwrap();
        assert!(std::path::Path::new(own["Source"].as_str().unwrap()).is_dir(), "{own}");
        let (_, document) = served.ask(Method::GET, "/containers/two/json", None).await;
        assert!(document["LogPath"].as_str().unwrap().ends_with(".log"), "{document}");
        assert!(std::path::Path::new(document["HostsPath"].as_str().unwrap()).is_file(), "{document}");
        let propagation = ["create", "--name", "four", "-v", "/:/host", "box:1", "true"];
        served.fine(&propagation).await;
        let seen = served.fine(&["inspect", "-f", "{{range .Mounts}}{{.Propagation}}{{end}}", "four"]).await;
        assert!(seen.contains("rslave"), "{seen}");
    });
}

#[test]
fn images_are_saved_with_all_tags_and_imported_for_any_platform() {
    served("requests-images", async |served| {
        served.fine(&["tag", "box:1", "many:latest"]).await;
        served.fine(&["tag", "box:1", "many:old"]).await;
        let path = served.root.join("many.tar");
        served.fine(&["save", "-o", path.to_str().unwrap(), "many"]).await;
        let mut archive = tar::Archive::new(std::fs::File::open(&path).unwrap());
        let mut manifest = String::new();
        let mut entries = archive.entries().unwrap().map(Result::unwrap);
        let mut found = entries.find(|entry| entry.path().unwrap().ends_with("manifest.json")).unwrap();
        found.read_to_string(&mut manifest).unwrap();
        assert!(manifest.contains("many:latest") && manifest.contains("many:old"), "{manifest}");
        let loaded = served.fine(&["load", "-i", path.to_str().unwrap()]).await;
        assert_eq!(loaded.lines().count(), 2, "{loaded}");

        let imported = served.docker_with(&[0; 1024], &["import", "--platform", "linux/arm64", "-", "other:1"]).await;
        assert_eq!(imported.code, 0, "{imported:?}");
        assert_eq!(served.fine(&["image", "inspect", "-f", "{{.Architecture}}", "other:1"]).await, "arm64\n");
    });
}
