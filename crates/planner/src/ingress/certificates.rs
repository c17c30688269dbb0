//! Pure. The certificates that the cluster obtains, and when it orders, renews and forgets them.
//!
//! Each step of an order is in the state, so a new leader continues it instead of placing another one.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::ingress::{Challenge, Tls};
use stack_model::{Content, Milliseconds, Timestamp};

use super::Ingress;
use crate::rejected::Rejected;
use crate::state::State;

/// The delays after the CA has rejected an order, in minutes. Let's Encrypt permits five failed validations of a name in an hour,
/// and in the long run one a day.
const REJECTION_BACKOFF_MINUTES: [u64; 12] = [1, 5, 15, 45, 120, 240, 360, 360, 360, 360, 720, 1440];
/// The first delay after a failure that used none of the CA's limits. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Milliseconds = Milliseconds::from_seconds(5);
const MAX_BACKOFF: Milliseconds = Milliseconds::from_seconds(3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Issuer {
    Acme,
    Internal,
}

impl Issuer {
    #[must_use]
    pub const fn of(tls: &Tls) -> Option<Self> {
        match tls {
            Tls::Acme | Tls::AcmeDns | Tls::AcmeTls => Some(Self::Acme),
            Tls::Internal => Some(Self::Internal),
            Tls::None | Tls::Passthrough | Tls::Secret { .. } => None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CertificateRecord {
    /// The revision that last changed it; 0 if it is not stored yet. A proposal has the one that it is based on.
    pub revision: u64,
    pub issued: Option<Issued>,
    pub order: Option<Order>,
    pub failure: Option<OrderFailure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issued {
    /// The chain and the private key.
    pub pem: Content,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    pub renew_at: Timestamp,
    /// The ACME directory that issued it.
    pub directory: Option<String>,
}

impl Issued {
    /// Renewal is due when a third of the lifetime is left, unless the CA advises another time.
    #[must_use]
    pub fn new(pem: Content, (not_before, not_after): (Timestamp, Timestamp), directory: Option<String>) -> Self {
        let renew_at = not_before + Milliseconds(not_after.since(not_before).0 / 3 * 2);
        Self { pem, not_before, not_after, renew_at, directory }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Order {
    pub url: String,
    /// The private key of the new certificate, in PEM.
    pub key: Content,
    /// The token, and the HTTP response or TXT record that proves it.
    pub challenge: Option<(String, String)>,
    /// The certificate and key that prove it in TLS-ALPN-01.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alpn_certificate: Option<Content>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OrderFailure {
    pub reason: String,
    /// Consecutive failures.
    pub attempts: u32,
    /// Those of them in which the CA rejected the order.
    pub rejections: u32,
    pub next_attempt: Timestamp,
}

impl CertificateRecord {
    /// Records a failure. A rejected order is over; any other is continued. `retry_after` is the CA's own demand.
    pub fn fail(&mut self, reason: String, is_rejected: bool, retry_after: Option<Milliseconds>, now: Timestamp) {
        let (attempts, rejections) =
            self.failure.as_ref().map_or((0, 0), |failure| (failure.attempts, failure.rejections));
        let backoff = if is_rejected {
            self.order = None;
            let minutes = REJECTION_BACKOFF_MINUTES.iter().take(rejections as usize + 1).next_back();
            Milliseconds::from_seconds(minutes.unwrap_or(&1) * 60)
        } else {
            Milliseconds(INITIAL_BACKOFF.0 << attempts.saturating_sub(rejections).min(16)).min(MAX_BACKOFF)
        };
        let next_attempt = now + backoff.max(retry_after.unwrap_or_default());
        let (attempts, rejections) = (attempts.saturating_add(1), rejections.saturating_add(is_rejected.into()));
        self.failure = Some(OrderFailure { reason, attempts, rejections, next_attempt });
    }
}

/// A change by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum CertificateChange {
    /// Has no effect if there is one already.
    CreateInternalCa(Content),
    /// Rejected if the stored record has another revision. An empty record is removed.
    Put { issuer: Issuer, host: String, record: Box<CertificateRecord> },
}

impl Ingress {
    #[must_use]
    pub const fn records(&self, issuer: Issuer) -> &OrdMap<String, CertificateRecord> {
        match issuer {
            Issuer::Acme => &self.acme,
            Issuer::Internal => &self.internal,
        }
    }

    pub(super) const fn records_mut(&mut self, issuer: Issuer) -> &mut OrdMap<String, CertificateRecord> {
        match issuer {
            Issuer::Acme => &mut self.acme,
            Issuer::Internal => &mut self.internal,
        }
    }
}

pub(crate) fn change(state: &mut State, change: CertificateChange) -> Result<(), Rejected> {
    match change {
        CertificateChange::CreateInternalCa(pem) => {
            state.ingress.internal_ca.get_or_insert_with(|| Arc::new(pem));
        }
        CertificateChange::Put { issuer, host, record } => {
            let records = state.ingress.records_mut(issuer);
            if records.get(&host).map_or(0, |stored| stored.revision) != record.revision {
                return Err(Rejected::OutOfSequence { what: format!("the certificate of `{host}`") });
            }
            match *record {
                CertificateRecord { issued: None, order: None, failure: None, .. } => records.remove(&host),
                record => records.insert(host, CertificateRecord { revision: state.revision, ..record }),
            };
        }
    }
    Ok(())
}

pub(super) fn change_all(ingress: &mut Ingress, revision: u64, change: impl Fn(&mut CertificateRecord)) {
    let changed = ingress.acme.iter().map(|(host, record)| {
        let mut record = CertificateRecord { revision, ..record.clone() };
        change(&mut record);
        (host.clone(), record)
    });
    ingress.acme = changed.collect();
}

/// What the leader does for one certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    Obtain(Challenge),
    /// No route uses it, and it has expired.
    Forget,
}

/// The next work for each certificate, and when it is due. Only routed names are ordered, each alone.
#[must_use]
pub fn schedule(ingress: &Ingress) -> BTreeMap<(Issuer, &str), (Work, Timestamp)> {
    let mut schedule = BTreeMap::new();
    let next_attempt = |record: &CertificateRecord| record.failure.as_ref().map(|failure| failure.next_attempt);
    for issuer in [Issuer::Acme, Issuer::Internal] {
        for (host, record) in ingress.records(issuer) {
            // The backoff survives a removal and a new deploy.
            let at = record.issued.as_ref().map(|issued| issued.not_after).max(next_attempt(record));
            schedule.insert((issuer, host.as_str()), (Work::Forget, at.unwrap_or_default()));
        }
    }
    let directory = ingress.account.as_ref().map(|account| &account.settings.directory);
    for (_, _, route) in ingress.routes() {
        let Some(issuer) = Issuer::of(&route.tls) else { continue };
        let record = ingress.records(issuer).get(&route.host);
        let issued = record.filter(|record| record.order.is_none()).and_then(|record| record.issued.as_ref());
        // A certificate of another CA, such as a staging one, is replaced at once.
        let issued = issued.filter(|issued| issuer == Issuer::Internal || issued.directory.as_ref() == directory);
        let at = issued.map(|issued| issued.renew_at).max(record.and_then(next_attempt)).unwrap_or_default();
        schedule.insert((issuer, route.host.as_str()), (Work::Obtain(route.challenge()), at));
    }
    schedule
}
