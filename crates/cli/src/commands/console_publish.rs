//! `stack console publish`: makes an image of this program, and deploys it as an ordinary stack without a credential.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use clap::Parser as _;
use serde_json::{Value, json};
use stack_api::views::{NodeView, StackDetail};
use stack_api::{ErrorCode, routes};
use stack_model::{Digest, NodeRole, Platform, Readiness};

use crate::arguments::{Arguments, Command, ImageCommand, NodeArguments};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, Session};
use crate::temporary::Temporary;

const STACK: &str = "stack-console";
const PORT: u16 = 8080;
const MAX_REPLICAS: usize = 2;

pub async fn publish(session: &Session, host: &str, tls: &str, allow: &[String]) -> Result<ExitCode, Failure> {
    if !host.chars().all(|character| character.is_ascii_alphanumeric() || matches!(character, '.' | '-')) {
        let failure = Failure::new(ExitCode::Usage, format!("`{host}` is not a host name"));
        return Err(failure.with_hint("such as `stack console publish console.example.com`"));
    }
    let client = session.client()?;
    match client.invoke::<StackDetail>(routes::STACK, &[STACK], QUICK).await {
        Ok(found) if found.spec.services.values().any(|one| !one.container.image.reference.starts_with(STACK)) => {
            return Err(Failure::new(
                ExitCode::Failed,
                format!("the stack `{STACK}` has other services, which this would remove"),
            ));
        }
        Err(error) if error.refused().is_none_or(|body| body.code != ErrorCode::NotFound) => return Err(error.into()),
        Ok(_) | Err(_) => {}
    }
    let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], QUICK).await?;
    let architecture = Platform::of_this_host().architecture;
    let suitable =
        nodes.iter().filter(|node| node.description.architecture == architecture && node.readiness == Readiness::Ready);
    let suitable: Vec<String> = suitable.take(MAX_REPLICAS).map(|node| node.name.clone()).collect();
    if suitable.is_empty() {
        let failure = Failure::new(
            ExitCode::Failed,
            format!("no host that is up has the architecture of this program, {architecture}"),
        );
        return Err(failure.with_hint("run the command on a controller"));
    }
    let (directory, program) = (Temporary::directory()?, std::env::current_exe()?);
    let image = format!("{STACK}:{:.12}", Digest::of(&std::fs::read(&program)?).hex());
    let stack = stack_file(&image, (host, tls, allow), &nodes, (&architecture, suitable.len()));
    let (archive, file) = (directory.path().join("image.tar"), directory.path().join("stack.yaml"));
    std::fs::write(&file, stack.to_string().replace('$', "$$"))?;
    let libraries = write_image(&program, File::create(&archive)?)?;
    // A program from `cargo build` needs its loader, whatever path it was linked with.
    let loader =
        libraries.iter().find(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("ld-")));
    let loader = loader.map(|path| [path.display().to_string(), "--library-path".to_owned(), library_path(&libraries)]);
    let entrypoint = loader.into_iter().flatten().chain(["/stack".to_owned()]).collect();
    let import = ImageCommand::Import {
        file: archive,
        reference: image,
        command: Vec::new(),
        entrypoint,
        nodes: NodeArguments { node: suitable },
    };
    super::image::run(session, import).await?;
    let words = ["stack", "deploy", "--prune", "--message", "stack console publish"].map(Into::into);
    let Ok(Arguments { command: Command::Deploy(deploy), .. }) =
        Arguments::try_parse_from(words.into_iter().chain([file]))
    else {
        return Err(Failure::new(ExitCode::Failed, "cannot prepare the deploy"));
    };
    let code = super::deploy::deploy(session, deploy).await?;
    if code == ExitCode::Done {
        output::hint(&format!(
            "sign in at https://{host} with a token, such as that of `stack token create NAME --role viewer`"
        ));
    }
    Ok(code)
}

/// Pure. Its network is encrypted, because the ingress sends the tokens of users to its tasks.
fn stack_file(
    image: &str,
    (host, tls, allow): (&str, &str, &[String]),
    nodes: &[NodeView],
    (architecture, replicas): (&str, usize),
) -> Value {
    let controllers = nodes.iter().filter(|node| node.role == NodeRole::Controller);
    let command = ["console", "serve"].map(str::to_owned).into_iter();
    let command = command.chain([format!("--listen=0.0.0.0:{PORT}"), format!("--public-url=https://{host}")]);
    let command: Vec<String> =
        command.chain(controllers.map(|node| format!("--controller={}", node.address))).collect();
    let mut route = json!({"host": host, "port": PORT, "tls": tls});
    if !allow.is_empty() {
        route["allow"] = json!(allow);
    }
    json!({
        "name": STACK,
        "services": {"web": {
            "image": image,
            "command": command,
            "user": "65534:65534",
            "read_only": true,
            "cap_drop": ["ALL"],
            "security_opt": ["no-new-privileges:true"],
            "x-stack-ingress": [route],
            "deploy": {
                "replicas": replicas,
                "update_config": {"order": "start-first"},
                "placement": {"constraints": [format!("node.platform.arch == {architecture}")]},
                "resources": {"limits": {"memory": "256M"}},
            },
        }},
        "networks": {"default": {"x-stack-encrypted": true}},
    })
}

fn library_path(libraries: &BTreeSet<PathBuf>) -> String {
    let directories: BTreeSet<_> = libraries.iter().filter_map(|path| path.parent()?.to_str()).collect();
    Vec::from_iter(directories).join(":")
}

/// Writes the program and the shared libraries that it has loaded, and returns those. A release has none.
fn write_image(program: &Path, file: File) -> io::Result<BTreeSet<PathBuf>> {
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    let mapped = maps.lines().filter_map(|line| line.get(line.find('/')?..)).filter(|path| path.contains(".so"));
    let libraries: BTreeSet<PathBuf> = mapped.map(PathBuf::from).filter(|path| path != program).collect();
    let mut archive = tar::Builder::new(io::BufWriter::new(file));
    let named = libraries.iter().filter_map(|path| Some((path.as_path(), path.strip_prefix("/").ok()?)));
    for (source, name) in named.chain([(program, Path::new("stack"))]) {
        let (content, mut header) = (File::open(source)?, tar::Header::new_gnu());
        header.set_mode(0o755);
        header.set_size(content.metadata()?.len());
        archive.append_data(&mut header, name, content)?;
    }
    io::Write::flush(&mut archive.into_inner()?)?;
    Ok(libraries)
}
