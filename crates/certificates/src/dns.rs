//! Publishes and removes the TXT records of DNS-01.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hickory_proto::op::{Message, Query, ResponseCode, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RData, RecordSet, RecordType, TSigner};
use stack_model::Content;
use stack_model::ingress::DnsProvider;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const UPDATE_TIMEOUT: Duration = Duration::from_secs(20);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const TTL_SECONDS: u32 = 60;
/// The permitted clock skew of a TSIG signature, in seconds.
const TSIG_FUDGE: u16 = 300;
const MAX_DELEGATIONS: usize = 8;

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Present,
    Cleanup,
}

/// Checks the settings without using them.
pub fn check(provider: &DnsProvider) -> Result<(), String> {
    match provider {
        DnsProvider::Command { program } | DnsProvider::Client { program } if program.is_absolute() => Ok(()),
        DnsProvider::Command { .. } | DnsProvider::Client { .. } => {
            Err("the program must be an absolute path on the controllers".to_owned())
        }
        DnsProvider::Rfc2136 { server, .. }
            if server.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) =>
        {
            Err("the server must be `HOST:PORT`, such as `ns1.example.com:53`".to_owned())
        }
        DnsProvider::Rfc2136 { key_name, algorithm, key, .. } => {
            signer(key_name, algorithm, key).map(drop).map_err(|error| error.to_string())
        }
    }
}

/// Adds or removes one value. Other values of the name stay, because a wildcard and its parent domain share it.
pub async fn change(provider: &DnsProvider, action: Action, host: &str, value: &str) -> Result<(), String> {
    let name = format!("_acme-challenge.{}.", host.strip_prefix("*.").unwrap_or(host));
    let (outcome, what) = match provider {
        DnsProvider::Client { .. } => return Err("an ACME client publishes its own records".to_owned()),
        DnsProvider::Command { program } => (
            tokio::time::timeout(COMMAND_TIMEOUT, run(program, action, &name, value)).await,
            program.display().to_string(),
        ),
        DnsProvider::Rfc2136 { server, key_name, algorithm, key } => {
            let updated = async { update(server, &signer(key_name, algorithm, key)?, action, &name, value).await };
            (tokio::time::timeout(UPDATE_TIMEOUT, updated).await, server.clone())
        }
    };
    outcome
        .unwrap_or_else(|_| Err("it timed out".into()))
        .map_err(|error| format!("cannot change {name} with {what}: {error}"))
}

/// The arguments are those of lego's `exec` provider, so its scripts work.
async fn run(program: &Path, action: Action, name: &str, value: &str) -> Result<(), Error> {
    let mut command = crate::program::command(program);
    command.args([if action == Action::Present { "present" } else { "cleanup" }, name, value]);
    crate::program::output(&mut command, b"").await.map(drop)
}

fn signer(name: &str, algorithm: &str, key: &Content) -> Result<TSigner, Error> {
    let algorithm = match algorithm {
        "hmac-sha256" => TsigAlgorithm::HmacSha256,
        "hmac-sha384" => TsigAlgorithm::HmacSha384,
        "hmac-sha512" => TsigAlgorithm::HmacSha512,
        _ => return Err("the algorithm must be hmac-sha256, hmac-sha384 or hmac-sha512".into()),
    };
    if key.0.is_empty() {
        return Err("the key is empty".into());
    }
    let name = Name::from_ascii(name).map_err(|_| "the key's name is not a DNS name")?;
    Ok(TSigner::new(key.0.clone(), algorithm, name, TSIG_FUDGE)?)
}

async fn exchange(server: &str, message: &Message) -> Result<Vec<u8>, Error> {
    let (mut stream, request) = (TcpStream::connect(server).await?, message.to_vec()?);
    stream.write_all(&[&u16::try_from(request.len())?.to_be_bytes(), request.as_slice()].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

async fn ask(server: &str, name: &Name, kind: RecordType) -> Result<Message, Error> {
    let mut query = Message::query();
    query.add_query(Query::query(name.clone(), kind));
    Ok(Message::from_vec(&exchange(server, &query).await?)?)
}

/// A CNAME hides the SOA of a name's zone, so the parents are asked too.
async fn zone(server: &str, name: &Name) -> Result<Name, Error> {
    for labels in (1..=name.iter().len()).rev() {
        let parent = name.trim_to(labels);
        let response = ask(server, &parent, RecordType::SOA).await?;
        if response.answers.iter().any(|record| record.record_type() == RecordType::CNAME) {
            continue;
        }
        let mut records = response.answers.iter().chain(&response.authorities);
        match records.find(|record| record.record_type() == RecordType::SOA && record.name.zone_of(&parent)) {
            Some(soa) => return Ok(soa.name.clone()),
            None => break,
        }
    }
    Err(format!("the server is not authoritative for {name}").into())
}

async fn alias(server: &str, name: &Name) -> Result<Option<Name>, Error> {
    let answers = ask(server, name, RecordType::CNAME).await?.answers;
    Ok(answers.into_iter().filter(|record| record.name == *name).find_map(|record| match record.data {
        RData::CNAME(target) => Some(target.0),
        _ => None,
    }))
}

/// Follows CNAME records, except those of a wildcard: that no longer applies once the name has a record.
async fn delegation(server: &str, mut name: Name) -> Result<Name, Error> {
    for _ in 0..MAX_DELEGATIONS {
        let Some(target) = alias(server, &name).await? else { return Ok(name) };
        // A wildcard also matches below the name, unless the name exists.
        if alias(server, &name.prepend_label("probe")?).await?.as_ref() == Some(&target) {
            return Ok(name);
        }
        name = target;
    }
    Err("its CNAME records form a loop".into())
}

async fn update(server: &str, signer: &TSigner, action: Action, name: &str, value: &str) -> Result<(), Error> {
    let name = delegation(server, Name::from_ascii(name)?).await?;
    let zone = zone(server, &name).await?;
    let mut records = RecordSet::with_ttl(name, RecordType::TXT, TTL_SECONDS);
    records.add_rdata(RData::TXT(TXT::try_new(std::iter::once(value.as_bytes()))?));
    let mut message = match action {
        Action::Present => update_message::append(records, zone, false, false),
        Action::Cleanup => update_message::delete_by_rdata(records, zone, false),
    };
    let verifier = message.finalize(signer, SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    let response = exchange(server, &message).await?;
    let code = Message::from_vec(&response)?.metadata.response_code;
    if code != ResponseCode::NoError {
        return Err(format!("the server responded `{code}`; check the TSIG key and its permissions").into());
    }
    verifier.map(|mut verifier| verifier.verify(&response)).transpose()?;
    Ok(())
}
