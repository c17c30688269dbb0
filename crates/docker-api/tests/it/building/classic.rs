//! What clients of Docker's classic builder rely on.

use crate::building::project::{Project, import_box};
use crate::clients::served::{loopback_up, run, served};

#[test]
fn commands_run_on_a_named_network_or_that_of_a_container() {
    served("classic-networks", async |served| {
        import_box(&served).await;
        let id = run(&served, &["network", "create", "back"]).await;
        run(&served, &["run", "-d", "--name", "peer", "--network", "back", "box:1", "sleep", "600"]).await;
        let project = Project::new(&served, "networks", &[("Dockerfile", "FROM box:1\nRUN ping -c 1 peer\n")]);
        for network in ["back", &id[..12], "container:peer"] {
            project.built(&served, &["--no-cache", "--network", network]).await;
        }
        let (is_fine, output) = project.build(&served, &["--network", "missing"]).await;
        assert!(!is_fine && output.contains("missing"), "{output}");
    });
}

#[test]
fn cache_from_excludes_other_results_and_stderr_is_red() {
    served("classic-cache", async |served| {
        loopback_up();
        import_box(&served).await;
        let project = Project::new(&served, "cache", &[("Dockerfile", "FROM box:1\nRUN touch /a; echo ran >&2\n")]);
        let ran = async |arguments: &[&str]| project.built(&served, arguments).await.contains("\x1b[91mran\n\x1b[0m");
        assert!(ran(&["-t", "127.0.0.1:1/first"]).await);
        assert!(!ran(&["--cache-from", "127.0.0.1:1/first"]).await);
        assert!(ran(&["--cache-from", "127.0.0.1:1/other"]).await);
    });
}

#[test]
fn a_build_sends_one_create_event() {
    served("classic-event", async |served| {
        let project = Project::new(&served, "event", &[("Dockerfile", "FROM scratch\nCOPY . /\n")]);
        project.built(&served, &["-t", "one", "-t", "two"]).await;
        let until = jiff::Timestamp::now().to_string();
        let events =
            ["events", "--since=1", "--until", &until, "-f=type=image", "-f=event=create", "--format={{.Actor.ID}}"];
        assert_eq!(run(&served, &events).await, run(&served, &["images", "-q", "--no-trunc", "one"]).await);
    });
}
