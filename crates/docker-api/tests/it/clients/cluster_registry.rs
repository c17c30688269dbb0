//! Pushing and pulling images through the cluster's registry.

use stack_registry::Settings;

use crate::clients::served::{docker_with, fails, loopback_up, run, served};
use crate::cluster::TestRegistry as Cluster;

#[test]
fn docker_pushes_to_the_registry_of_the_cluster() {
    served("docker-api-own-registry", async |served| {
        loopback_up();
        // With tokens when anonymous pulls are allowed, and otherwise with HTTP Basic.
        for anonymous_pull in [true, false] {
            let cluster = Cluster::start(Settings { anonymous_pull, ..Settings::default() }).await;
            let address = cluster.address.to_string();
            let name = format!("{address}/team/app:1");
            run(&served, &["tag", "made:1", &name]).await;
            assert!(fails(&served, &["push", &name]).await.contains("denied access"));
            let login = ["login", "-u", "writer", "--password-stdin", &address];
            assert!(!docker_with(&served, &login, b"wrong").await.0);
            let (fine, output, error) = docker_with(&served, &login, b"secret").await;
            assert!(fine && output.contains("Login Succeeded"), "{output}{error}");
            let pushed = run(&served, &["push", &name]).await;
            let digest = pushed.split_whitespace().find(|word| word.starts_with("sha256:")).unwrap();
            assert!(run(&served, &["push", &name]).await.contains("Layer already exists"));
            run(&served, &["logout", &address]).await;

            run(&served, &["rmi", &name]).await;
            if anonymous_pull {
                run(&served, &["pull", &name]).await;
            } else {
                assert!(fails(&served, &["pull", &name]).await.contains("requires credentials"));
                assert!(docker_with(&served, &login, b"secret").await.0);
            }
            let pinned = format!("{address}/team/app@{digest}");
            run(&served, &["pull", &pinned]).await;
            assert_eq!(run(&served, &["run", "--rm", &pinned]).await.trim(), "from the image");
        }
    });
}
