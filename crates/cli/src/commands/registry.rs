//! `stack registry`: the cluster's registry credentials.

use std::io::Read;

use stack_api::bodies::SetRegistryRequest;
use stack_api::routes;
use stack_api::views::{RegistryView, Written};
use stack_model::RegistryCredential;

use crate::arguments::RegistryCommand;
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, Session};

pub async fn run(session: &Session, command: RegistryCommand) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    match command {
        RegistryCommand::Login { registry, username } => {
            let mut password = String::new();
            std::io::stdin().lock().take(64 * 1024).read_to_string(&mut password)?;
            let password = password.trim_end_matches(['\r', '\n']).to_owned();
            if password.is_empty() {
                return Err(Failure::new(ExitCode::Usage, "no password was provided on standard input")
                    .with_hint(format!("`stack registry login {registry} --username {username} < FILE`")));
            }
            let request = SetRegistryRequest { credential: RegistryCredential { username, password } };
            let _: Written =
                client.call(routes::SET_REGISTRY, &[&registry], None::<&()>, Some(&request), QUICK).await?;
            output::progress(&format!("the hosts now use this credential for {registry}"));
        }
        RegistryCommand::Ls(arguments) => {
            let registries: Vec<RegistryView> = client.invoke(routes::REGISTRIES, &[], QUICK).await?;
            output::listing(arguments.format, &registries, &["REGISTRY", "USERNAME"], |registry| {
                vec![registry.registry.clone(), registry.username.clone()]
            })?;
        }
        RegistryCommand::Logout { registry } => {
            let _: Written = client.invoke(routes::REMOVE_REGISTRY, &[&registry], QUICK).await?;
            output::progress(&format!("removed the credential for {registry}"));
        }
    }
    Ok(ExitCode::Done)
}
