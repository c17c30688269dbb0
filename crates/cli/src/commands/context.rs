//! `stack context`: access to clusters.

use std::io::Read;
use std::path::Path;

use serde::Serialize;
use stack_api::Client;
use stack_api::bodies::{CertificateRequest, CertificateResponse};
use stack_api::routes::{self, Route};

use crate::arguments::ContextCommand;
use crate::context::{Context, key_failure, signing_request};
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, Session};

pub async fn run(session: &Session, command: ContextCommand) -> Result<ExitCode, Failure> {
    let contexts = &session.contexts;
    match command {
        ContextCommand::Ls(arguments) => {
            #[derive(Serialize)]
            struct Row {
                name: String,
                address: String,
                current: bool,
            }
            let current = contexts.current();
            let mut rows = Vec::new();
            for name in contexts.names()? {
                let address = contexts.read(&name)?.address();
                rows.push(Row { current: current.as_deref() == Some(&name), name, address });
            }
            output::listing(arguments.format, &rows, &["CONTEXT", "ADDRESS", "CURRENT"], |row| {
                vec![row.name.clone(), row.address.clone(), if row.current { "*" } else { "" }.to_owned()]
            })?;
        }
        ContextCommand::Create { name, controller, ca, certificate, key } => {
            let context = Context::Remote {
                controllers: controller,
                ca_certificate: read_text(&ca)?,
                certificate: read_text(&certificate)?,
                key: read_text(&key)?,
            };
            // Reject an unusable context now rather than at the first command.
            context.client()?;
            contexts.write(&name, &context)?;
            output::progress(&format!("context {name} points to {}", context.address()));
        }
        ContextCommand::Export { operator } => {
            print_context(&new_operator(&session.client()?, &operator).await?)?;
        }
        ContextCommand::Import { name, file } => {
            let text = read_text(&file)?;
            let context: Context = serde_json::from_str(&text)
                .map_err(|error| Failure::new(ExitCode::Failed, format!("{}: {error}", file.display())))?;
            context.client()?;
            contexts.write(&name, &context)?;
            output::progress(&format!(
                "context {name} points to {}; `stack context use {name}` selects it",
                context.address()
            ));
        }
        ContextCommand::Use { name } => {
            contexts.set_current(name.as_deref())?;
            match name {
                Some(name) => output::progress(&format!("switched to context {name}")),
                None => output::progress("switched to the local daemon"),
            }
        }
        ContextCommand::Rm { name } => {
            if !contexts.remove(&name)? {
                return Err(Failure::new(ExitCode::NotFound, format!("there is no context `{name}`")));
            }
            output::progress(&format!("removed context {name}"));
        }
    }
    Ok(ExitCode::Done)
}

/// Creates a context with a new certificate for `operator`. The private key is generated locally and never sent.
pub async fn new_operator(client: &Client, operator: &str) -> Result<Context, Failure> {
    let request = |certificate_request| CertificateRequest { name: Some(operator.to_owned()), certificate_request };
    certified_context(client, routes::OPERATORS, &[], request).await
}

pub(super) fn print_context(context: &Context) -> Result<(), Failure> {
    output::json(context)?;
    output::hint("this contains a private key: keep it secret; import it with `stack context import NAME FILE`");
    Ok(())
}

/// Generates a key, and sends its signing request in the body that `body` makes of it.
pub(super) async fn certified_context<B: Serialize + Sync>(
    client: &Client,
    route: Route,
    values: &[&str],
    body: impl FnOnce(String) -> B,
) -> Result<Context, Failure> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(key_failure)?;
    let request = body(signing_request(&key)?);
    let response: CertificateResponse = client.call(route, values, None::<&()>, Some(&request), QUICK).await?;
    Ok(Context::Remote {
        controllers: response.controllers,
        ca_certificate: response.ca_certificate,
        certificate: response.certificate,
        key: key.serialize_pem(),
    })
}

fn read_text(path: &Path) -> Result<String, Failure> {
    let mut text = String::new();
    let read = if path == Path::new("-") {
        std::io::stdin().lock().take(1024 * 1024).read_to_string(&mut text)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(1024 * 1024).read_to_string(&mut text))
    };
    read.map_err(|error| Failure::new(ExitCode::Failed, format!("cannot read {}: {error}", path.display())))?;
    Ok(text)
}
