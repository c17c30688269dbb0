//! Pure. Converts Dockerfiles and `.dockerignore` files to a graph of build steps, following the `docker/dockerfile:1`
//! frontend.
//!
//! ```
//! use stack_dockerfile::{BaseImage, Dockerfile, ImageConfiguration, Images, Options, Plan, plan};
//! use stack_oci::Platform;
//!
//! let dockerfile = Dockerfile::parse(b"FROM alpine\nRUN make\n")?;
//! let host = Platform { os: "linux".into(), architecture: "amd64".into(), variant: None };
//! let options = Options::new(host);
//! let mut images = Images::new();
//! let graph = loop {
//!     match plan(&dockerfile, &options, &images)? {
//!         Plan::Resolve(missing) => {
//!             for image in missing {
//!                 // A real caller fetches the digest and configuration from a registry.
//!                 let configuration = ImageConfiguration::empty(&image.request.platform);
//!                 images.insert(image.request, BaseImage { digest: None, configuration });
//!             }
//!         }
//!         Plan::Build(graph) => break graph,
//!     }
//! };
//! assert_eq!(graph.nodes.last().map(|node| node.description.as_str()), Some("[2/2] RUN make"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod check;
mod directive;
mod error;
mod expand;
mod graph;
mod healthcheck;
mod ignore;
mod image;
mod instruction;
mod lines;
mod listing;
mod mount;
mod options;
mod parse;
mod paths;
mod pattern;
mod plan;
mod platform;
mod position;
mod suggest;
mod text;
mod words;

pub use check::{Checks, Rule, Warning};
pub use directive::{Directives, other_frontend};
pub use error::{Limit, ParseError};
pub use expand::ExpandError;
pub use graph::{
    Access, BuildResult, CopySource, CopyStep, Download, File, GitSource, Graph, ImageSource, Input, Mount, Node,
    NodeId, RunStep, Step,
};
pub use ignore::{Decision, Ignore, IgnoreError};
pub use image::{ContainerConfiguration, HealthConfiguration, History, ImageConfiguration, RootFs};
pub use instruction::{
    Argument, Command, CommandLine, Device, Heredoc, Instruction, Network, Pair, Run, Security, Stage, Transfer,
};
pub use listing::{LISTED_LIMIT, Listed, ListedError, ListedKind, ListingDigest};
pub use mount::{MountError, Sharing};
pub use options::{BaseImage, ImageRequest, Images, MissingImage, NamedContext, NoCache, Options};
pub use parse::Dockerfile;
pub use plan::{
    Needed, Outline, Parameter, Plan, PlanError, Report, base_tags, check, is_url, outline, plan, repository,
};
pub use platform::{ParsePlatformError, parse_platform};
pub use position::{Located, Span};
pub use text::decode;
