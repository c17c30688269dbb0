//! buildx options either take effect or produce a warning.

use std::os::unix::fs::MetadataExt as _;

use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use stack_testenv::registry::Registry;

use crate::building::buildkit::docker;
use crate::building::project::{Project, import_box};
use crate::clients::served::{loopback_up, served};
use crate::support::TIMEOUT;

fn read(project: &Project, path: &str) -> Value {
    serde_json::from_slice(&std::fs::read(project.directory.join(path)).unwrap()).unwrap()
}

#[test]
fn layouts_and_registries_get_annotations_and_compression() {
    served("outputs-layouts", async |served| {
        loopback_up();
        import_box(&served).await;
        let project = Project::new(
            &served,
            "layouts",
            &[("Dockerfile", "FROM box:1\nCOPY a /\nCMD [\"cat\", \"/a\"]\n"), ("a", "a\n")],
        );
        let cli = async |line: &str| docker(&served, &project, &line.split(' ').collect::<Vec<_>>()).await;
        let blob = |descriptor: &Value| {
            read(&project, &format!("out/blobs/{}", descriptor["digest"].as_str().unwrap().replace(':', "/")))
        };
        let output = cli("build -o type=oci,tar=false,dest=out,compression=zstd,odd=1 --provenance=true --annotation index,manifest:k=v .").await;
        assert!(output.contains("`odd` has no effect"), "{output}");
        let index = blob(&read(&project, "out/index.json")["manifests"][0]);
        let manifest = blob(&index["manifests"][0]);
        assert!(index["annotations"]["k"] == "v" && manifest["annotations"]["k"] == "v", "{index} {manifest}");
        let is_zstd = |layer: usize| manifest["layers"][layer]["mediaType"].as_str().unwrap().ends_with("zstd");
        assert!(!is_zstd(0) && is_zstd(1), "{manifest}");

        cli("builder prune -af").await;
        project.write("Dockerfile", "FROM base\nRUN echo b >> /a\n");
        let build = "build --build-context base=oci-layout://./out --metadata-file facts";
        let output = cli(&format!("{build} -t plain .")).await;
        assert!(!output.contains("WARN"), "{output}");
        assert_eq!(cli("run --rm plain").await, "a\nb\n");
        let registry = Registry::start().expect("a registry");
        for (repository, option) in
            [("plain", "compression=uncompressed,force-compression=true"), ("zstd", "compression=zstd")]
        {
            let name = format!("{}/{repository}", registry.address());
            cli(&format!("{build} --annotation k=pushed -o type=image,name={name},push=true,{option} .")).await;
            let descriptor = &read(&project, "facts")["containerimage.descriptor"];
            let text =
                cli(&format!("buildx imagetools inspect --raw {name}@{}", descriptor["digest"].as_str().unwrap()))
                    .await;
            assert!(
                text.contains(r#""k":"pushed""#) && descriptor["size"] == text.trim_end().len(),
                "{descriptor} {text}"
            );
            assert_eq!(cli(&format!("run --rm {name}")).await, "a\nb\n");
        }
        let id = cli("images -q plain").await;
        assert_eq!(cli(&format!("run --rm {}", id.trim())).await, "a\nb\n", "one id with three manifests");
    });
}

#[test]
fn a_directory_is_a_base_and_gets_hard_links_back() {
    served("outputs-links", async |served| {
        let project = Project::new(&served, "links", &[("Dockerfile", "FROM files\n"), ("root/a", "a\n")]);
        std::fs::hard_link(project.directory.join("root/a"), project.directory.join("root/b")).unwrap();
        docker(&served, &project, &["build", "--build-context", "files=root", "-o", "out", "."]).await;
        let status = std::fs::metadata(project.directory.join("out/b")).unwrap();
        assert_eq!((status.nlink(), status.len()), (2, 2));
    });
}

#[test]
fn the_gateway_frontends_and_filters_are_known() {
    served("outputs-options", async |served| {
        import_box(&served).await;
        let text = "# syntax=example.invalid/other\nFROM box:1\n\
                    RUN --mount=type=cache,target=/c ip route | grep \"via $(grep gate /etc/hosts | cut -f 1) \"\n";
        let project = Project::new(&served, "options", &[("Dockerfile", text)]);
        let output = docker(
            &served,
            &project,
            &["build", "--add-host=gate:host-gateway", "--cache-to=type=gha,url=http://127.0.0.1:1,token=none", "."],
        )
        .await;
        let warning = "the frontend `example.invalid/other` is not supported";
        assert!(output.contains(warning) && output.contains("type=gha` has no effect"), "{output}");
        let kinds = async || served.get("/system/df").await["BuildCache"].to_string();
        docker(&served, &project, &["builder", "prune", "-f", "--min-free-space", "1mb"]).await;
        assert!(kinds().await.contains("exec.cachemount"));
        docker(&served, &project, &["builder", "prune", "-f", "--filter", "type=exec.cachemount"]).await;
        assert!(!kinds().await.contains("exec.cachemount") && kinds().await.contains("regular"));
        project.write("Dockerfile", "{\"steps\": []}\n");
        let (is_fine, output) = project.build(&served, &["--build-arg", "BUILDKIT_SYNTAX=example.invalid/other"]).await;
        assert!(!is_fine && output.contains(warning), "{output}");
    });
}

#[test]
fn an_empty_definition_is_solved() {
    // A gRPC frame of 5 bytes: the reference `x`, and a definition without fields.
    const SOLVE: &[u8] = b"\0\0\0\0\x05\x0a\x01x\x12\0";
    served("outputs-empty", async |served| {
        let builder = stack_build::Builder::new(served.engine.clone(), &served.root.join("empty"));
        let (ours, theirs) = tokio::io::duplex(64 << 10);
        stack_spawn::spawn(async move { stack_buildkit::Buildkit::new(builder, "0".to_owned()).serve(theirs).await });
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(ours)).await.unwrap();
        stack_spawn::spawn(connection);
        let request = hyper::Request::post("http://docker/moby.buildkit.v1.Control/Solve")
            .header("content-type", "application/grpc");
        let response =
            tokio::time::timeout(TIMEOUT, sender.send_request(request.body(Full::new(SOLVE)).unwrap())).await;
        let body = response.unwrap().unwrap().into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    });
}
