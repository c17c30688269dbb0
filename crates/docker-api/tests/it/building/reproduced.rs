//! The same input produces the same image on another host.

use std::sync::{Arc, Mutex};

use crate::building::project::{Project, import_box};
use crate::clients::served::{run, served};

const TEXT: &str = "FROM box:1 AS made\nRUN mkdir -p /d/e && echo x > /d/f && ln /d/f /d/g && rm /bin/true\nWORKDIR /w\n\
                    FROM made\nCOPY --from=made /d /copy\nCOPY --chown=5:6 a.txt /new/place/\nADD old.tar /old\n\
                    COPY <<X /text\nwords\nX\nENV A=1\n";

#[test]
fn an_epoch_makes_images_reproducible() {
    const EPOCH: u64 = 1_600_000_000;
    let digests = Arc::new(Mutex::new(Vec::new()));
    for name in ["build-epoch-1", "build-epoch-2"] {
        let digests = Arc::clone(&digests);
        served(name, async move |served| {
            import_box(&served).await;
            let project = Project::new(&served, "epoch", &[("Dockerfile", TEXT), ("a.txt", "a\n")]);
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_mtime(EPOCH - 5);
            header.set_mode(0o644);
            header.set_size(2);
            archive.append_data(&mut header, "f", &b"f\n"[..]).unwrap();
            std::fs::write(project.directory.join("old.tar"), archive.into_inner().unwrap()).unwrap();
            project.built(&served, &["-t", "without"]).await;
            project.built(&served, &["-t", "with", "--build-arg", &format!("SOURCE_DATE_EPOCH={EPOCH}")]).await;
            let image = served.engine.images().get("with").unwrap();
            assert_ne!(image.digest, served.engine.images().get("without").unwrap().digest);
            let times =
                ["run", "--rm", "--network=none", "with", "stat", "-c", "%Y", "/d/f", "/new/place", "/w", "/old/f"];
            let times = run(&served, &times).await;
            assert_eq!(times, format!("{EPOCH}\n{EPOCH}\n{EPOCH}\n{}\n", EPOCH - 5));
            let created = run(&served, &["image", "inspect", "--format", "{{.Created}}", "with"]).await;
            assert_eq!(created, "2020-09-13T12:26:40Z\n");
            digests.lock().unwrap().push((image.digest, image.id));
        });
    }
    let digests = digests.lock().unwrap();
    assert_eq!(digests[0], digests[1]);
}
