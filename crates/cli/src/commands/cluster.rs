//! `stack cluster`.

use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use stack_api::access::TemporaryTokenRequest;
use stack_api::bodies::{InitRequest, JoinClusterRequest};
use stack_api::routes;
use stack_api::views::{ClusterView, LocalView, MemberView, NodeView, TokensView};
use stack_model::NodeRole;
use stack_model::node::is_private;

use super::{access, ca, cluster_backup, encrypt_networks};
use crate::arguments::{ClusterCommand, Encryption};
use crate::context::Context;
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::remote::{self, Target, Task};
use crate::request::{QUICK, Session};

/// Timeout for a join, which blocks until the leader has registered the new member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(session: &Session, command: ClusterCommand) -> Result<ExitCode, Failure> {
    match command {
        ClusterCommand::Init { advertise, encryption, reached_at, address_pool, subnet_size, format } => {
            let pools: Vec<_> = address_pool.iter().map(ipnet::Ipv4Net::trunc).collect();
            let address_pools =
                (!pools.is_empty()).then_some(stack_model::address_pools::AddressPools { pools, subnet_size });
            let Encryption { encrypt_networks, no_encrypt_networks } = encryption;
            let request = InitRequest {
                advertise,
                encrypt_networks,
                no_encrypt_networks,
                reached_at,
                listen: None,
                address_pools,
            };
            let member: MemberView =
                session.local()?.call(routes::CLUSTER_INIT, &[], None::<&()>, Some(&request), JOIN_TIMEOUT).await?;
            print_member(&member, format)?;
            if format == Format::Table {
                describe_traffic(&session.local()?, &member, encryption).await;
                output::hint("`stack cluster token` prints the command for joining other hosts");
            }
        }
        ClusterCommand::Create { host, name, advertise, encryption, from } => {
            create(session, &host, name, advertise, encryption, from)?;
        }
        ClusterCommand::Join { token_file, token, advertise, controllers, format } => {
            let token = match token {
                Some(token) => token,
                None => read_token(token_file.as_deref().unwrap_or(Path::new("-")))?,
            };
            let request = JoinClusterRequest { token: token.trim().to_owned(), controllers, advertise, listen: None };
            let client = session.local()?;
            let before: LocalView = client.invoke(routes::LOCAL, &[], QUICK).await?;
            let member: MemberView =
                client.call(routes::CLUSTER_JOIN, &[], None::<&()>, Some(&request), JOIN_TIMEOUT).await?;
            if before.member.is_some() {
                let is_done = |local: &LocalView| local.has_leader || member.role != NodeRole::Controller;
                cluster_backup::wait_for_restart(&client, before.started_at, is_done).await?;
            }
            print_member(&member, format)?;
        }
        ClusterCommand::Backup { file, recipients_file, passphrase_file, images } => {
            let (recipients, passphrase) = (recipients_file.as_deref(), passphrase_file.as_deref());
            cluster_backup::backup(session, &file, recipients, passphrase, images).await?;
        }
        ClusterCommand::Restore { file, source, images_only, identity_file, passphrase_file, advertise, format } => {
            let (identity, passphrase) = (identity_file.as_deref(), passphrase_file.as_deref());
            let opened = cluster_backup::open(file.as_deref(), &source, identity, passphrase).await?;
            if images_only {
                cluster_backup::restore_images(&session.client()?, opened).await?;
            } else {
                print_member(&cluster_backup::restore(session, opened, advertise).await?, format)?;
            }
        }
        ClusterCommand::Recover { yes } => cluster_backup::recover(session, yes).await?,
        ClusterCommand::Upgrade(arguments) => return super::upgrade::run(session, &arguments).await,
        ClusterCommand::ConfirmUpgrade => return cluster_backup::confirm_upgrade(session).await,
        ClusterCommand::EncryptNetworks { off, no_verify } => encrypt_networks::run(session, !off, !no_verify).await?,
        ClusterCommand::Leave { force } => cluster_backup::leave(session, force).await?,
        ClusterCommand::Ca { format } => ca::show(session, format).await?,
        ClusterCommand::RotateCa { detach, timeout } => ca::rotate(session, detach, timeout).await?,
        ClusterCommand::Token { role, rotate, expires, quiet } => {
            let client = session.client()?;
            let role_name = role.as_str();
            let tokens: TokensView = if let Some(lifetime) = expires {
                let request = TemporaryTokenRequest { expires_in_seconds: access::seconds(lifetime) };
                client.call(routes::TEMPORARY_TOKEN, &[role_name], None::<&()>, Some(&request), QUICK).await?
            } else if rotate {
                client.invoke(routes::ROTATE_TOKEN, &[role_name], QUICK).await?
            } else {
                client.invoke(routes::TOKENS, &[], QUICK).await?
            };
            match role.expiry(&tokens) {
                Some(expiry) if expiry <= output::now() => {
                    return Err(Failure::new(
                        ExitCode::Failed,
                        format!("the token has expired at {}", access::time(expiry)),
                    )
                    .with_hint(format!("`stack cluster token {role_name} --rotate --expires 1h` creates a new one")));
                }
                Some(expiry) if !quiet => output::note(&format!("the token expires at {}", access::time(expiry))),
                Some(_) | None => {}
            }
            let token = role.of(&tokens);
            output::data(token);
            if !quiet && let Some(controller) = tokens.controllers.first() {
                output::hint(&format!(
                    "to join a host as a {role_name}, run this on it: `stack cluster join --token-file FILE \
                     {controller}`"
                ));
            }
        }
        ClusterCommand::Info { format } => {
            let cluster: ClusterView = session.reader()?.invoke(routes::CLUSTER, &[], QUICK).await?;
            if format == Format::Json {
                output::json(&cluster)?;
            } else {
                output::data(&format!("cluster {} at revision {}", cluster.cluster_id, cluster.revision));
                output::listing(
                    format,
                    &cluster.controllers,
                    &["CONTROLLER", "ADDRESS", "VOTE", "LEADER"],
                    |controller| {
                        vec![
                            controller.name.clone(),
                            controller.address.to_string(),
                            if controller.voter { "yes" } else { "no" }.to_owned(),
                            if controller.leader { "leader" } else { "" }.to_owned(),
                        ]
                    },
                )?;
                if cluster.controllers.len().is_multiple_of(2) {
                    output::hint("an even number of controllers adds no fault tolerance: use 1, 3 or 5");
                }
            }
        }
    }
    Ok(ExitCode::Done)
}

/// Creates a cluster on a host over ssh and makes it the current context.
fn create(
    session: &Session,
    host: &Target,
    name: Option<String>,
    advertise: Option<SocketAddr>,
    encryption: Encryption,
    from: Option<PathBuf>,
) -> Result<(), Failure> {
    let name = name.unwrap_or_else(|| host.host.replace(':', "-"));
    // Check this before changing anything on the host.
    match session.contexts.read(&name) {
        Err(failure) if failure.code == ExitCode::NotFound => {}
        Err(failure) if failure.code == ExitCode::Usage => return Err(failure),
        _ => {
            let message = format!("context `{name}` already exists");
            return Err(Failure::new(ExitCode::Failed, message)
                .with_hint("use --name to choose another name for the new cluster"));
        }
    }
    let mut arguments: Vec<String> = advertise.iter().map(|address| format!("--advertise={address}")).collect();
    arguments.extend(encryption.encrypt_networks.then(|| "--encrypt-networks".to_owned()));
    arguments.extend(encryption.no_encrypt_networks.then(|| "--no-encrypt-networks".to_owned()));
    let operator = std::env::var("USER").ok().filter(|user| !user.is_empty()).unwrap_or_else(|| "operator".to_owned());
    let printed = remote::set_up(
        host,
        from,
        &Task::Create {
            operator,
            reached_at: host.address().map(|address| address.to_string()).unwrap_or_default(),
            arguments,
        },
    )?;
    let context: Context = serde_json::from_str(&printed).map_err(|error| {
        Failure::new(ExitCode::Failed, format!("{} returned an invalid context: {error}", host.host))
    })?;
    session.contexts.write(&name, &context)?;
    session.contexts.set_current(Some(&name))?;
    output::progress(&format!("switched to the new cluster, context {name}"));
    output::hint("`stack node add ssh://HOST --role controller` adds hosts");
    Ok(())
}

/// Says what the firewall of a new cluster must admit.
async fn describe_traffic(client: &stack_api::Client, member: &MemberView, encryption: Encryption) {
    // The cluster exists, so this must not fail the command.
    let node: Result<NodeView, _> = client.invoke(routes::NODE, &[&member.node.to_string()], QUICK).await;
    let Ok(node) = node else { return };
    let (address, port) = (node.address.ip(), node.address.port());
    output::note(&format!("other hosts reach this one at {address}, by default on {port}/tcp and 4792 to 4795/udp"));
    if is_private(address) {
        output::note(
            "that is a private address. If a public one leads to it, set `advertise` in stackd.toml for hosts elsewhere",
        );
    }
    match node.description.encryption.and_then(|encryption| encryption.unable) {
        _ if encryption.no_encrypt_networks => output::note(
            "traffic of containers between hosts is not encrypted. Outside of a private network, run `stack cluster encrypt-networks`",
        ),
        Some(reason) if encryption.encrypt_networks => {
            output::warning(&format!("this host can run no task of an encrypted network: {reason}"))
        }
        Some(reason) => output::warning(&format!(
            "traffic of containers between hosts is not encrypted, because this host cannot do that: {reason}. Once it can, run \
             `stack cluster encrypt-networks`"
        )),
        None => output::note("traffic of containers between hosts is encrypted with WireGuard"),
    }
}

fn read_token(path: &Path) -> Result<String, Failure> {
    let mut token = String::new();
    let read = if path == Path::new("-") {
        std::io::stdin().lock().take(4096).read_to_string(&mut token)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(4096).read_to_string(&mut token))
    };
    read.map_err(|error| {
        Failure::new(ExitCode::Failed, format!("cannot read the token from {}: {error}", path.display()))
    })?;
    Ok(token)
}

fn print_member(member: &MemberView, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(member),
        Format::Table => {
            output::progress(&format!(
                "this host is node {} of cluster {}, a {}",
                member.node.short(),
                member.cluster_id,
                member.role.as_str()
            ));
            Ok(())
        }
    }
}
