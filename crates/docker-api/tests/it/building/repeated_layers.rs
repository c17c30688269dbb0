//! Images that contain the same layer twice. overlayfs rejects duplicate lower directories.

use serde_json::json;
use stack_oci::{Digest, Platform};

use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, docker_with, run, served};

fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, *content).unwrap();
    }
    archive.into_inner().unwrap()
}

/// Loads an image whose layers are busybox (`r`), `a` and `b` in some order. Each of the last two removes a file of the other.
async fn load(served: &Served, order: &str) {
    let root = stack_testenv::root::busybox_tar();
    let a = archive(&[("d/both", b"a"), ("d/restored", b"a"), ("d/.wh.removed", b"")]);
    let b = archive(&[("d/both", b"b"), ("d/own", b"b"), ("d/removed", b"b"), ("d/.wh.restored", b"")]);
    let layers = [("r", root.as_slice()), ("a", &a), ("b", &b)];
    let names: Vec<String> = order.chars().map(String::from).collect();
    let digest = |name: &String| Digest::of(layers.iter().find(|(own, _)| own == name).unwrap().1);
    let rootfs = json!({"type": "layers", "diff_ids": names.iter().map(digest).collect::<Vec<_>>()});
    let architecture = Platform::of_this_host().architecture;
    let config = json!({"architecture": architecture, "os": "linux", "config": {}, "rootfs": rootfs}).to_string();
    let manifest = json!([{"Config": "config", "RepoTags": [format!("layers:{order}")], "Layers": names}]).to_string();
    let files = [&layers[..], &[("config", config.as_bytes()), ("manifest.json", manifest.as_bytes())]].concat();
    let (is_fine, _, error) = docker_with(served, &["load"], &archive(&files)).await;
    assert!(is_fine, "{error}");
}

#[test]
fn steps_without_changes_build_and_run() {
    served("repeated-steps", async |served| {
        import_box(&served).await;
        let text = "FROM box:1\nRUN echo 1\nRUN echo 2\nWORKDIR /tmp\nWORKDIR /etc\nRUN echo 3\n";
        Project::new(&served, "steps", &[("Dockerfile", text)]).built(&served, &["-t", "steps"]).await;
        let layers = &served.get("/images/steps/json").await["RootFS"]["Layers"];
        assert_eq!(layers[3], layers[4]);
        assert_eq!(run(&served, &["run", "--rm", "--network=none", "steps", "pwd"]).await, "/etc\n");
    });
}

#[test]
fn topmost_copy_of_a_layer_wins_everywhere() {
    const FILES: &str = "both:a\nown:b\nrestored:a\n";
    served("repeated-layers", async |served| {
        load(&served, "raba").await;
        load(&served, "aa").await;
        for runtime in ["stack", "runc"] {
            let mount = |image: &str| json!({"Type": "image", "Source": format!("layers:{image}"), "Target": format!("/{image}")});
            let body = json!({
                "Image": "layers:raba",
                "Cmd": ["sh", "-c", "for d in /d /raba/d; do cd $d; grep . *; done; cat /aa/d/both; rm /d/restored"],
                "HostConfig": {"Runtime": runtime, "NetworkMode": "none", "Mounts": [mount("raba"), mount("aa")]},
            });
            let (status, text) = served.post_json(&format!("/containers/create?name={runtime}"), &body).await;
            assert_eq!(status, 201, "{text}");
            assert_eq!(run(&served, &["start", "-a", runtime]).await, format!("{FILES}{FILES}a"), "{runtime}");
            assert!(run(&served, &["diff", runtime]).await.contains("D /d/restored"));
            let copy = served.root.join(format!("copy-{runtime}")).display().to_string();
            run(&served, &["cp", &format!("{runtime}:/d/both"), &copy]).await;
            assert_eq!(std::fs::read_to_string(&copy).unwrap(), "a");
            run(&served, &["cp", &copy, &format!("{runtime}:/d/")]).await;
        }
        let text = "FROM layers:raba\nCOPY --from=layers:raba /d /copy\nCOPY --from=layers:aa /d/both /d/\n\
                    RUN --mount=from=layers:raba,target=/m for d in /d /copy /m/d; do cd $d; grep . *; done\n";
        let output = Project::new(&served, "layers", &[("Dockerfile", text)]).built(&served, &[]).await;
        assert!(output.contains(&FILES.repeat(3)), "{output}");
    });
}
