//! Tests the conversion of Dockerfiles to graphs through the public API.
#![expect(clippy::unwrap_used, clippy::expect_used, reason = "what fails here fails the test")]

mod checks;
mod graphs;
mod instructions;
mod random;

use stack_dockerfile::{BaseImage, Dockerfile, Graph, ImageConfiguration, ImageRequest, Images, Options, Plan, plan};
use stack_oci::{Digest, Platform};

fn host() -> Platform {
    platform("linux", "amd64")
}

fn platform(os: &str, architecture: &str) -> Platform {
    Platform { os: os.to_owned(), architecture: architecture.to_owned(), variant: None }
}

/// A fake image for any request. Names containing `onbuild` get `ONBUILD` triggers.
fn image(request: &ImageRequest) -> BaseImage {
    let mut configuration = serde_json::json!({
        "os": request.platform.os,
        "architecture": request.platform.architecture,
        "config": {"Env": ["PATH=/usr/bin:/bin", "BASE=1"], "Cmd": ["sh"]},
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(request.reference.as_bytes())]},
        "history": [{"created_by": "base"}],
    });
    if request.reference.contains("onbuild") {
        configuration["config"]["OnBuild"] =
            serde_json::json!(["COPY . /src", "RUN --mount=from=tools,target=/t make"]);
    }
    let configuration = ImageConfiguration::read(configuration.to_string().as_bytes()).expect("a configuration");
    BaseImage { digest: Some(Digest::of(request.reference.as_bytes())), configuration }
}

/// The graph, or the error message. Every image exists.
fn build(text: &str, options: &Options) -> Result<Graph, String> {
    let dockerfile = Dockerfile::parse(text.as_bytes()).map_err(|error| error.error.to_string())?;
    let mut images = Images::new();
    loop {
        match plan(&dockerfile, options, &images).map_err(|error| error.error.to_string())? {
            Plan::Build(graph) => return Ok(*graph),
            Plan::Resolve(missing) => {
                assert!(!missing.is_empty(), "an empty round");
                for missing in missing {
                    let image = image(&missing.request);
                    assert!(images.insert(missing.request, image).is_none(), "a second request for one image");
                }
            }
        }
    }
}
