//! `stack user`, `stack token`, `stack owner` and `stack audit`.

use std::time::Duration;

use stack_api::access::{
    AddUserRequest, AuditQuery, CallerView, CreateTokenRequest, CreatedToken, CredentialView, GrantQuery, Ownership,
    RemoveUserQuery, UserView,
};
use stack_api::views::Written;
use stack_api::{Client, routes};
use stack_model::Timestamp;
use stack_model::access::{Exception, Grant, ObjectKind, Role, StackPattern};
use stack_model::audit::{AuditEntry, AuditKind};

use super::context::{certified_context, print_context};
use crate::arguments::{
    AuditArguments, AuditKindName, GrantArguments, KindName, OwnerCommand, RoleName, TokenCommand, UserCommand,
};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session};

impl From<RoleName> for Role {
    fn from(role: RoleName) -> Self {
        match role {
            RoleName::Viewer => Self::Viewer,
            RoleName::Deployer => Self::Deployer,
            RoleName::Admin => Self::Admin,
        }
    }
}

impl From<KindName> for ObjectKind {
    fn from(kind: KindName) -> Self {
        match kind {
            KindName::Volume => Self::Volume,
            KindName::Network => Self::Network,
            KindName::Secret => Self::Secret,
            KindName::Config => Self::Config,
            KindName::Image => Self::Image,
        }
    }
}

fn grants(GrantArguments { role, mut stacks, exec, allow }: GrantArguments) -> Vec<Grant> {
    warn_about_exceptions(&allow);
    stacks.sort();
    stacks.dedup();
    let grant = |stack| Grant { role: role.into(), stack, exec, allow: allow.iter().cloned().collect() };
    stacks.into_iter().map(grant).collect()
}

fn warn_about_exceptions(allow: &[Exception]) {
    for (exception, expected) in allow.iter().filter_map(|one| Some((one, one.never_matches()?))) {
        output::warning(&format!("the exception `{exception}` permits nothing: its value must be {expected}"));
    }
}

fn listed(grants: &[Grant]) -> String {
    if grants.is_empty() {
        "none".to_owned()
    } else {
        grants.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// A time in UTC, to the second.
pub(super) fn time(at: Timestamp) -> String {
    let second = i64::try_from(at.0 / 1000).ok().and_then(|second| jiff::Timestamp::from_second(second).ok());
    second.map_or_else(|| at.0.to_string(), |time| time.to_string())
}

fn expiry(expires_at: Option<Timestamp>) -> String {
    match expires_at {
        None => "never".to_owned(),
        Some(at) if at <= output::now() => format!("expired {}", time(at)),
        Some(at) => time(at),
    }
}

/// Whole seconds, rounded up.
pub(super) fn seconds(span: Duration) -> u64 {
    span.as_secs().saturating_add(u64::from(span.subsec_nanos() > 0))
}

pub async fn user(session: &Session, command: UserCommand) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    match command {
        UserCommand::Add { name, grant } => {
            let request = |certificate_request| AddUserRequest { grants: grants(grant), certificate_request };
            print_context(&certified_context(&client, routes::ADD_USER, &[&name], request).await?)?;
        }
        UserCommand::Ls(arguments) => {
            let users: Vec<UserView> = session.reader()?.invoke(routes::USERS, &[], QUICK).await?;
            output::listing(arguments.format, &users, &["USER", "GRANTS", "CERTIFICATES (EXPIRY)"], |user| {
                let one =
                    |CredentialView { id, expires_at, .. }: &CredentialView| format!("{id} ({})", expiry(*expires_at));
                vec![
                    user.name.clone(),
                    listed(&user.grants),
                    user.credentials.iter().map(one).collect::<Vec<_>>().join(", "),
                ]
            })?;
        }
        UserCommand::Rm { name: None, .. } => {
            let _: Written = client.invoke(routes::REVOKE_LEGACY, &[], QUICK).await?;
            output::progress("revoked all certificates that `stack user ls` does not list");
        }
        UserCommand::Rm { name: Some(name), certificate, legacy } => {
            let what =
                certificate.as_ref().map_or_else(|| format!("user {name}"), |id| format!("certificate {id} of {name}"));
            let query = RemoveUserQuery { credential: certificate, legacy };
            let _: Written = client.call(routes::REMOVE_USER, &[&name], Some(&query), None::<&()>, QUICK).await?;
            output::progress(&format!("revoked {what}"));
        }
        UserCommand::Grant { name, role, stack, exec, allow } => {
            let before = present(&client, &name).await?.grants;
            warn_about_exceptions(&allow);
            let grant = extended(before.clone(), stack, role.map(Role::from), exec, allow)?;
            match before.iter().find(|old| old.stack == grant.stack) {
                Some(old) if old.role > grant.role => {
                    output::warning(&format!("this lowers the role of the grant `{old}`"))
                }
                None if grant.stack.to_string() == "*" => {
                    output::warning(&format!(
                        "{name} gets this role on all stacks; `stack user revoke {name}` undoes that"
                    ));
                }
                Some(_) | None => {}
            }
            set_grant(&client, &name, &grant).await?;
        }
        UserCommand::Revoke { name, stack, exec: false, allow } if allow.is_empty() => {
            let query = GrantQuery { stack };
            let _: Written = client.call(routes::REMOVE_GRANT, &[&name], Some(&query), None::<&()>, QUICK).await?;
            output::progress(&format!("{name} has no grant for {} any more", query.stack));
        }
        UserCommand::Revoke { name, stack, exec, allow } => {
            let grant = reduced(present(&client, &name).await?.grants, &stack, exec, &allow)?;
            set_grant(&client, &name, &grant).await?;
        }
        UserCommand::Whoami(arguments) => {
            let caller: CallerView = client.invoke(routes::CALLER, &[], QUICK).await?;
            match arguments.format {
                Format::Json => output::json(&caller)?,
                Format::Table => output::listing(Format::Table, &[caller], &["NAME", "GRANTS", "EXPIRY"], |caller| {
                    vec![caller.name.clone(), listed(&caller.grants), expiry(caller.expires_at)]
                })?,
            }
        }
    }
    Ok(ExitCode::Done)
}

async fn present(client: &Client, name: &str) -> Result<UserView, Failure> {
    for route in [routes::USERS, routes::ACCESS_TOKENS] {
        let all: Vec<UserView> = client.invoke(route, &[], QUICK).await?;
        if let Some(user) = all.into_iter().find(|user| user.name == name) {
            return Ok(user);
        }
    }
    Err(Failure::new(ExitCode::NotFound, format!("there is no user or token `{name}`"))
        .with_hint("`stack user ls` and `stack token ls` list them"))
}

/// Prints all grants afterwards, because a wider one makes a narrower one pointless.
async fn set_grant(client: &Client, name: &str, grant: &Grant) -> Result<(), Failure> {
    let _: Written = client.call(routes::SET_GRANT, &[name], None::<&()>, Some(grant), QUICK).await?;
    // The caller may just have given up the right to list users.
    let all = present(client, name).await.map_or_else(|_| grant.to_string(), |user| listed(&user.grants));
    output::progress(&format!("{name}: {all}"));
    Ok(())
}

fn no_grant(grants: &[Grant], stack: &StackPattern) -> String {
    format!("there is no grant for the pattern `{stack}`; the present ones are: {}", listed(grants))
}

/// Pure. The grant for a pattern, with additions.
fn extended(
    grants: Vec<Grant>,
    stack: StackPattern,
    role: Option<Role>,
    exec: bool,
    allow: Vec<Exception>,
) -> Result<Grant, Failure> {
    let missing = || Failure::new(ExitCode::Usage, no_grant(&grants, &stack)).with_hint("add `--role` to create it");
    let present = grants.iter().find(|grant| grant.stack == stack);
    let role = role.or(present.map(|grant| grant.role)).ok_or_else(missing)?;
    let allow = present.into_iter().flat_map(|grant| grant.allow.iter().cloned()).chain(allow).collect();
    Ok(Grant { role, exec: exec || present.is_some_and(|grant| grant.exec), allow, stack })
}

/// Pure. The grant for a pattern, without some parts. A part that it lacks is an error: the caller would believe it revoked.
fn reduced(grants: Vec<Grant>, stack: &StackPattern, exec: bool, allow: &[Exception]) -> Result<Grant, Failure> {
    let present = grants.iter().find(|grant| grant.stack == *stack);
    let mut grant = present.cloned().ok_or_else(|| Failure::new(ExitCode::NotFound, no_grant(&grants, stack)))?;
    if grant.role == Role::Admin {
        return Err(Failure::new(ExitCode::Failed, "an admin has no limits").with_hint("grant another role first"));
    }
    if (exec && !grant.exec) || allow.iter().any(|exception| !grant.allow.contains(exception)) {
        return Err(Failure::new(ExitCode::NotFound, format!("this is not part of the grant `{grant}`")));
    }
    grant.exec &= !exec;
    grant.allow.retain(|exception| !allow.contains(exception));
    Ok(grant)
}

pub async fn token(session: &Session, command: TokenCommand) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    match command {
        TokenCommand::Create { name, grant, expires, controller } => {
            let request = CreateTokenRequest {
                grants: grants(grant),
                expires_in_seconds: expires.map(seconds),
                controllers: controller,
            };
            let created: CreatedToken =
                client.call(routes::CREATE_ACCESS_TOKEN, &[&name], None::<&()>, Some(&request), QUICK).await?;
            output::data(&created.token);
            output::hint(&format!(
                "set it as `STACK_TOKEN`; it is not shown again. Expiry: {}",
                expiry(created.expires_at)
            ));
        }
        TokenCommand::Ls(arguments) => {
            let tokens: Vec<UserView> = session.reader()?.invoke(routes::ACCESS_TOKENS, &[], QUICK).await?;
            output::listing(arguments.format, &tokens, &["TOKEN", "GRANTS", "CREATED", "BY", "EXPIRY"], |token| {
                let expires_at = token.credentials.first().and_then(|credential| credential.expires_at);
                let by = token.created_by.clone().unwrap_or_default();
                vec![token.name.clone(), listed(&token.grants), time(token.created_at), by, expiry(expires_at)]
            })?;
        }
        TokenCommand::Rm { name } => {
            let _: Written = client.invoke(routes::REMOVE_ACCESS_TOKEN, &[&name], QUICK).await?;
            output::progress(&format!("revoked token {name}"));
        }
    }
    Ok(ExitCode::Done)
}

pub async fn owner(session: &Session, command: OwnerCommand) -> Result<ExitCode, Failure> {
    let stack_of = |object: &Ownership| object.stack.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
    let ownership = match command {
        OwnerCommand::Ls(arguments) => {
            let all: Vec<Ownership> = session.reader()?.invoke(routes::OWNERS, &[], QUICK).await?;
            let cells = |object: &Ownership| vec![object.kind.to_string(), object.name.clone(), stack_of(object)];
            return output::listing(arguments.format, &all, &["KIND", "NAME", "STACK"], cells).map(|()| ExitCode::Done);
        }
        OwnerCommand::Set { kind, name, stack } => Ownership { kind: kind.into(), name, stack: Some(stack) },
        OwnerCommand::Rm { kind, name } => Ownership { kind: kind.into(), name, stack: None },
    };
    let _: Written = session.client()?.call(routes::SET_OWNER, &[], None::<&()>, Some(&ownership), QUICK).await?;
    let owner = ownership.stack.as_ref().map_or_else(|| "no stack".to_owned(), |stack| format!("stack {stack}"));
    output::progress(&format!("{} {} belongs to {owner}", ownership.kind, ownership.name));
    Ok(ExitCode::Done)
}

pub async fn audit(session: &Session, arguments: AuditArguments) -> Result<ExitCode, Failure> {
    let AuditArguments { actor, stack, kind, since, until, after, tail, format } = arguments;
    let kind = kind.map(|kind| match kind {
        AuditKindName::Change => AuditKind::Change,
        AuditKindName::Access => AuditKind::Access,
        AuditKindName::Denial => AuditKind::Denial,
    });
    let query =
        AuditQuery { actor, stack, kind, since: since.map(|at| at.0), until: until.map(|at| at.0), after, tail };
    let entries: Vec<AuditEntry> = session.reader()?.call(routes::AUDIT, &[], Some(&query), None::<&()>, QUICK).await?;
    output::listing(format, &entries, &["ID", "TIME", "KIND", "ACTOR", "STACK", "ACTION", "DETAIL"], |entry| {
        let stack = entry.stack.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
        let (actor, action, detail) = (entry.actor.clone(), entry.action.clone(), entry.detail.clone());
        vec![entry.id.to_string(), time(entry.time), entry.kind.to_string(), actor, stack, action, detail]
    })?;
    Ok(ExitCode::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_is_extended_and_reduced_in_parts() {
        let (shop, port) = ("shop".parse::<StackPattern>().unwrap(), "port:80".parse::<Exception>().unwrap());
        extended(Vec::new(), shop.clone(), None, true, Vec::new()).unwrap_err();
        let first = extended(Vec::new(), shop.clone(), Some(Role::Deployer), true, Vec::new()).unwrap();
        let second = extended(vec![first.clone()], shop.clone(), None, false, vec![port.clone()]).unwrap();
        assert_eq!(second.to_string(), "deployer on shop +exec +port:80");
        assert_eq!(reduced(vec![second], &shop, false, std::slice::from_ref(&port)).unwrap(), first);
        reduced(vec![first], &shop, false, &[port]).unwrap_err();
    }
}
