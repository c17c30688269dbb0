//! Name and filter lookups, and the errors when nothing matches.

use axum::http::StatusCode;

use crate::clients::served::{Served, fails, loopback_up, run, served};

async fn docker(served: &Served, line: &str) -> String {
    run(served, &line.split(' ').collect::<Vec<_>>()).await.trim().to_owned()
}

#[test]
fn listings_follow_images_and_networks() {
    served("docker-api-lookups", async |served| {
        let network = docker(&served, "network create own").await;
        docker(&served, "create --name old --network none made:1 true").await;
        let child = docker(&served, "commit old child:1").await;
        docker(&served, "create --name new --network own --mac-address 02:00:00:00:00:07 child:1 true").await;
        let names = async |filter: &str| docker(&served, &format!("ps -a --format {{{{.Names}}}} -f {filter}")).await;
        assert_eq!(names("network=none").await, "old");
        assert_eq!(names(&format!("network={}", &network[..12])).await, "new");
        assert_eq!(names("ancestor=made:1").await, "new\nold");
        assert_eq!(names(&format!("ancestor={child}")).await, "new");
        assert_eq!(docker(&served, "ps -q -f since=old").await, "");
        assert_eq!(served.get("/images/child:1/json").await["Parent"], served.get("/images/made:1/json").await["Id"]);
        docker(&served, "tag made:1 child:1").await;
        let rows = served.get("/containers/json?all=1").await;
        assert_eq!([&rows[0]["Image"], &rows[1]["Image"]], [child.as_str(), "made:1"]);
        assert_eq!(rows[0]["NetworkSettings"]["Networks"]["own"]["MacAddress"], "02:00:00:00:00:07");
    });
}

#[test]
fn stopped_containers_keep_events_volumes_and_hostnames() {
    served("docker-api-past", async |served| {
        docker(&served, "run -di --name first -v first:/data made:1 sh").await;
        docker(&served, "top first").await;
        docker(&served, "pause first").await;
        assert_eq!(served.post("/containers/first/start").await, 409);
        docker(&served, "kill first").await;
        docker(&served, "run --name last -h its-hostname -v last:/data made:1 true").await;
        assert!(docker(&served, "cp last:/etc/hostname -").await.contains("its-hostname"));
        docker(&served, "create --name both --volumes-from first --volumes-from last made:1 true").await;
        assert_eq!(served.get("/containers/both/json").await["Mounts"][0]["Name"], "last");
        let events = format!("events --until {} -f event=top --format {{{{.Action}}}}", jiff::Timestamp::now());
        assert_eq!(docker(&served, &events).await, "top");
    });
}

#[test]
fn missing_images_have_the_errors_that_clients_know() {
    served("docker-api-missing", async |served| {
        assert!(fails(&served, &["inspect", "app:1"]).await.contains("No such object"));
        loopback_up();
        for (status, words) in
            [(StatusCode::FORBIDDEN, "repository does not exist"), (StatusCode::NOT_FOUND, "manifest unknown")]
        {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let name = format!("{}/app", listener.local_addr().unwrap());
            stack_spawn::spawn(axum::serve(listener, axum::Router::new().fallback(status)).into_future());
            assert!(fails(&served, &["pull", &name]).await.contains(words));
        }
    });
}
