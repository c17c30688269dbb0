//! The leader obtains the certificates of the ingress. Each step is committed before the next one depends on it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use stack_api::ingress::{ProxyRequest, ProxyStatus};
use stack_api::routes;
use stack_certificates::acme::{self, Acme, AcmeError, RenewalWindow};
use stack_certificates::{dns, program, x509};
use stack_model::ingress::{Challenge, DnsProvider, DnsSettings};
use stack_model::{Content, Milliseconds, Timestamp};
use stack_planner::ingress::certificates::{
    CertificateChange, CertificateRecord, Issued, Issuer, Order, Work, schedule,
};
use stack_planner::ingress::{AcmeAccount, IngressChange};
use stack_planner::{Command, Rejected, State};
use stack_store::{ProposeError, Store};
use tokio::sync::{Mutex, Semaphore};

use super::driver::{Next, Pass, Step};
use super::jobs::Jobs;
use super::{Control, RETRY, proxies};

/// For each issuer and challenge, so that none delays another. Most of them wait.
const MAX_OPEN_JOBS: usize = 64;
/// The jobs that may send requests to the CA at once.
const MAX_ACTIVE_JOBS: usize = 4;
/// A CA that keeps losing accounts must not cause a loop of registrations.
const REGISTRATION_INTERVAL: Duration = Duration::from_secs(3600);
/// The clock can be changed, so times are compared at least this often.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// An order that cannot be recorded is placed again, and must not use up the limits of the CA.
const PROPOSAL_BACKOFF: Duration = Duration::from_secs(60);
/// How long the proxies may take to serve a challenge.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The bounds of the interval at which the CA is asked for renewal information.
const MIN_ARI_INTERVAL: Duration = Duration::from_secs(60);
const MAX_ARI_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// What jobs take turns for.
struct Turns {
    ca: Semaphore,
    /// Programs of providers often rewrite a whole zone.
    dns: Mutex<()>,
    /// When the account was last replaced.
    registration: Mutex<Option<Instant>>,
}

impl Default for Turns {
    fn default() -> Self {
        Self { ca: Semaphore::new(MAX_ACTIVE_JOBS), dns: Mutex::default(), registration: Mutex::default() }
    }
}

/// The work on one certificate.
struct Job {
    turns: Arc<Turns>,
    store: Store,
    issuer: Issuer,
    host: String,
    /// As it is stored, or about to be.
    record: CertificateRecord,
}

enum JobError {
    Order(AcmeError),
    /// The record has changed, or there is no quorum. The job is scheduled again.
    Proposal(ProposeError),
}

impl<E: Into<AcmeError>> From<E> for JobError {
    fn from(error: E) -> Self {
        Self::Order(error.into())
    }
}

#[derive(Default)]
pub(super) struct Certificates {
    jobs: Jobs<(Issuer, Work, String), Option<(String, Timestamp)>>,
    turns: Arc<Turns>,
    next_ari_checks: BTreeMap<String, Timestamp>,
    /// The generation of the ingress at the last pass, and until when that leaves nothing to do.
    idle: Option<(u64, Instant)>,
}

impl Step for Certificates {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let (Self { jobs, turns, next_ari_checks, idle }, store) = (self, &control.inner.store);
        let unchanged = idle.filter(|(generation, _)| *generation == state.ingress.generation);
        if let Some(left) = unchanged.and_then(|(_, until)| until.checked_duration_since(Instant::now())) {
            return Ok(Next::on_change(Some(left)));
        }
        // A new leader may not have applied the last steps of its predecessor yet.
        if !state.ingress.services.is_empty() {
            store.read_barrier().await?;
        }
        let (state, now) = (store.state(), store.time());
        next_ari_checks.retain(|host, _| state.ingress.acme.contains_key(host));
        let mut wait = MAX_CHECK_INTERVAL;
        for ((issuer, host), (work, due)) in schedule(&state.ingress) {
            let record = state.ingress.records(issuer).get(host);
            let has_ari =
                issuer == Issuer::Acme && work != Work::Forget && record.is_some_and(|record| record.issued.is_some());
            let at = if has_ari { due.min(next_ari_checks.get(host).copied().unwrap_or_default()) } else { due };
            let key = (issuer, work, host.to_owned());
            if at > now {
                wait = wait.min(at.since(now).to_duration());
            } else if jobs.keys().filter(|other| (other.0, other.1) == (issuer, work)).count() < MAX_OPEN_JOBS {
                let job = Job {
                    turns: Arc::clone(turns),
                    store: store.clone(),
                    issuer,
                    host: host.to_owned(),
                    record: record.cloned().unwrap_or_default(),
                };
                jobs.start(key, |_| job.run((due <= now).then_some(work)));
            }
        }
        *idle = Some((state.ingress.generation, Instant::now() + wait));
        Ok(Next::on_change(Some(wait)))
    }

    async fn job_ended(&mut self) {
        self.next_ari_checks.extend(self.jobs.ended().await);
        self.idle = None;
    }
}

/// Pure. A time in the CA's window. One that is in it already stays, so that repeated checks change nothing.
fn renewal_time(issued: &Issued, window: RenewalWindow, random: u64) -> Timestamp {
    // Even a window after the expiry must leave time for some attempts.
    let latest = issued.not_before + Milliseconds(issued.not_after.since(issued.not_before).0 / 10 * 9);
    let (start, end) = (window.start.min(latest), window.end.min(latest));
    if (start..=end).contains(&issued.renew_at) {
        return issued.renew_at;
    }
    // A CA that always advises an immediate renewal must not cause a loop of orders.
    let min_age =
        Milliseconds::from_seconds(2 * 3600).min(Milliseconds(issued.not_after.since(issued.not_before).0 / 2));
    (start + Milliseconds(random % (end.since(start).0 + 1))).max(issued.not_before + min_age)
}

impl Job {
    /// Without `work`, it asks for renewal information and returns when to ask again.
    async fn run(mut self, work: Option<Work>) -> Option<(String, Timestamp)> {
        let outcome = match (work, self.issuer) {
            (None, _) => {
                let interval = self.check_renewal().await.unwrap_or(MAX_ARI_INTERVAL);
                return Some((
                    self.host,
                    self.store.time() + interval.clamp(MIN_ARI_INTERVAL, MAX_ARI_INTERVAL).into(),
                ));
            }
            (Some(Work::Forget), _) => {
                self.record = CertificateRecord { revision: self.record.revision, ..CertificateRecord::default() };
                self.save().await
            }
            (Some(Work::Obtain(_)), Issuer::Internal) => self.issue().await,
            (Some(Work::Obtain(challenge)), Issuer::Acme) => self.order(challenge).await,
        };
        let outcome = match outcome {
            Err(JobError::Order(AcmeError { reason, is_rejected, is_account_lost, retry_after })) => {
                if is_account_lost && self.replace_account().await.is_some() {
                    return None;
                }
                tracing::warn!(host = self.host, reason, "could not obtain a certificate");
                self.record.fail(reason, is_rejected, retry_after.map(Into::into), self.store.time());
                self.save().await
            }
            outcome => outcome,
        };
        if let Err(JobError::Proposal(error)) = outcome {
            tracing::debug!(host = self.host, %error, "could not record a certificate");
            let is_outdated = matches!(error, ProposeError::Rejected(Rejected::OutOfSequence { .. }));
            tokio::time::sleep(if is_outdated { RETRY } else { PROPOSAL_BACKOFF }).await;
        }
        None
    }

    /// The operator has accepted the terms of this CA. `None` unless the order can be placed again.
    async fn replace_account(&self) -> Option<()> {
        let old = self.store.state().ingress.account.clone()?;
        let is_current = || self.store.state().ingress.account.as_ref() == Some(&old);
        let mut last = self.turns.registration.lock().await;
        if !is_current() {
            return Some(());
        }
        last.is_none_or(|at| at.elapsed() > REGISTRATION_INTERVAL).then_some(())?;
        let credentials = acme::refresh(&old.settings, &old.credentials).await.ok().filter(|_| is_current())?;
        *last = Some(Instant::now());
        tracing::warn!("the CA has lost the cluster's account; registered a new one");
        let change = IngressChange::Account(AcmeAccount { settings: old.settings.clone(), credentials });
        self.store.propose(&Command::ChangeIngress { change }).await.ok().map(drop)
    }

    async fn propose(&self, change: CertificateChange) -> Result<u64, JobError> {
        let applied = self.store.propose(&Command::ChangeCertificate { change }).await;
        applied.map(|applied| applied.revision).map_err(JobError::Proposal)
    }

    async fn save(&mut self) -> Result<(), JobError> {
        let change = CertificateChange::Put {
            issuer: self.issuer,
            host: self.host.clone(),
            record: Box::new(self.record.clone()),
        };
        self.record.revision = self.propose(change).await?;
        Ok(())
    }

    async fn save_issued(&mut self, pem: Content, directory: Option<String>) -> Result<(), JobError> {
        let validity = x509::validity(&pem)?;
        let mut issued = Issued::new(pem, validity, directory);
        // With a wrong clock, a new certificate could be due at once.
        issued.renew_at = issued.renew_at.max(self.store.time() + MIN_ARI_INTERVAL.into());
        // Whatever has changed meanwhile, the CA has counted this certificate against its limits.
        let revision =
            self.store.state().ingress.records(self.issuer).get(&self.host).map_or(0, |record| record.revision);
        self.record = CertificateRecord { revision, issued: Some(issued), order: None, failure: None };
        self.save().await?;
        tracing::info!(host = self.host, "obtained a certificate");
        Ok(())
    }

    async fn issue(&mut self) -> Result<(), JobError> {
        let (state, now) = (self.store.state(), self.store.time());
        let Some(ca) = &state.ingress.internal_ca else {
            let cluster = state.identity.as_ref().map_or("", |identity| identity.cluster_id.as_str());
            return self.propose(CertificateChange::CreateInternalCa(x509::new_ca(cluster, now)?)).await.map(drop);
        };
        self.save_issued(x509::issue(ca, &self.host, now)?, None).await
    }

    async fn open_account(&self) -> Result<(Acme, Arc<AcmeAccount>), AcmeError> {
        let account = self.store.state().ingress.account.clone();
        let account = account
            .ok_or_else(|| AcmeError::unavailable("the cluster has no ACME account; run `stack ingress acme`"))?;
        Ok((Acme::open(&account.settings, &account.credentials).await?, account))
    }

    async fn order(&mut self, challenge: Challenge) -> Result<(), JobError> {
        let turns = Arc::clone(&self.turns);
        let turn = turns.ca.acquire().await;
        let (acme, account) = self.open_account().await?;
        let no_provider = || AcmeError::unavailable("DNS-01 needs a provider; run `stack ingress dns`");
        let dns = (challenge == Challenge::Dns)
            .then(|| self.store.state().ingress.dns.clone().ok_or_else(no_provider))
            .transpose()?;
        if let Some(DnsProvider::Client { program }) = dns.as_ref().map(|dns| &dns.provider) {
            drop(turn);
            let _turn = turns.dns.lock().await;
            let pem = program::obtain(program, &self.host, &account.settings).await?;
            return self.save_issued(pem, Some(account.settings.directory.clone())).await;
        }
        let (mut order, mut stored) = match self.record.order.clone() {
            Some(stored) => (acme.resume(&stored.url).await?, stored),
            None => {
                let previous = self
                    .record
                    .issued
                    .as_ref()
                    .filter(|issued| issued.directory.as_ref() == Some(&account.settings.directory));
                let order = acme.order(&self.host, previous.map(|issued| &issued.pem)).await?;
                let stored = Order {
                    url: order.url().to_owned(),
                    key: x509::new_key()?,
                    challenge: None,
                    alpn_certificate: None,
                };
                self.record.order = Some(stored.clone());
                self.save().await?;
                (order, stored)
            }
        };
        let (pending, is_alpn) = (order.challenge(challenge).await?, challenge == Challenge::TlsAlpn);
        drop(turn);
        if let Some((_, proof)) = &pending
            && (pending != stored.challenge || is_alpn != stored.alpn_certificate.is_some())
        {
            stored.alpn_certificate = is_alpn.then(|| x509::for_challenge(&self.host, proof)).transpose()?;
            stored.challenge.clone_from(&pending);
            self.record.order = Some(stored.clone());
            self.save().await?;
        }
        let finished = async {
            if let Some((_, proof)) = &pending {
                self.publish(dns.as_deref(), proof).await?;
                let _turn = turns.ca.acquire().await;
                order.start_validation(challenge).await?;
            }
            order.finish(&self.host, &stored.key).await
        };
        let finished = finished.await;
        // An order that is continued still needs its record.
        let is_over = finished.as_ref().err().is_none_or(|error| error.is_rejected);
        if let (Some(dns), Some((_, proof)), true) = (&dns, &stored.challenge, is_over)
            && let Err(reason) = self.change_record(dns, dns::Action::Cleanup, proof).await
        {
            tracing::warn!(host = self.host, reason, "could not remove a DNS-01 record");
        }
        self.save_issued(finished?, Some(account.settings.directory.clone())).await
    }

    async fn change_record(&self, dns: &DnsSettings, action: dns::Action, proof: &str) -> Result<(), String> {
        let _turn = self.turns.dns.lock().await;
        dns::change(&dns.provider, action, &self.host, proof).await
    }

    /// Returns once the CA can find the proof, whichever host or name server it asks.
    async fn publish(&self, dns: Option<&DnsSettings>, proof: &str) -> Result<(), AcmeError> {
        if let Some(dns) = dns {
            self.change_record(dns, dns::Action::Present, proof).await.map_err(AcmeError::unavailable)?;
            tokio::time::sleep(dns.delay.to_duration()).await;
            return Ok(());
        }
        let (generation, deadline) =
            (self.store.state().ingress.generation, tokio::time::Instant::now() + CHALLENGE_TIMEOUT);
        loop {
            let (state, request) = (self.store.state(), ProxyRequest::default());
            let statuses = proxies::ask_all::<ProxyStatus>(&self.store, &state, routes::HOST_INGRESS, &request).await;
            let statuses = || statuses.iter().map(|(_, status)| status.as_ref().ok());
            let is_served = statuses().flatten().any(|status| status.generation >= Some(generation));
            let is_late = tokio::time::Instant::now() > deadline;
            if is_served
                && (is_late || statuses().all(|status| status.is_some_and(|status| status.is_settled(generation))))
            {
                return Ok(());
            }
            if is_late {
                return Err(AcmeError::unavailable("no proxy serves the challenge; `stack ingress ls` shows why"));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn check_renewal(&mut self) -> Option<Duration> {
        let asked = async {
            let _turn = self.turns.ca.acquire().await;
            let Some(issued) = &self.record.issued else { return Ok(None) };
            self.open_account().await?.0.renewal_window(&issued.pem).await
        };
        let window = asked.await.inspect_err(|error| tracing::debug!(%error, "no renewal information")).ok()??;
        let issued = self.record.issued.as_mut()?;
        let time = renewal_time(issued, window, rand::rng().random());
        // A renewal that has begun, or that an operator has requested, is not postponed.
        if time != issued.renew_at && issued.renew_at > self.store.time() {
            issued.renew_at = time;
            self.save().await.ok()?;
        }
        Some(window.recheck_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_of_the_ca_moves_a_renewal_within_the_lifetime() {
        let day = |days: u64| Timestamp(days * 86_400_000);
        let issued = Issued::new(Content(Vec::new()), (day(10), day(100)), None);
        let time = |start, end| {
            renewal_time(&issued, RenewalWindow { start: day(start), end: day(end), recheck_after: RETRY }, 7)
        };
        assert_eq!(time(69, 71), day(70));
        assert_eq!(time(20, 21), day(20) + Milliseconds(7));
        assert_eq!(time(200, 201), day(91));
        assert_eq!(time(1, 2), day(10) + Milliseconds::from_seconds(7200));

        let minute = |minutes: u64| Timestamp(minutes * 60_000);
        let short = Issued::new(Content(Vec::new()), (minute(0), minute(60)), None);
        assert_eq!(
            renewal_time(&short, RenewalWindow { start: minute(31), end: minute(36), recheck_after: RETRY }, 0),
            minute(31)
        );
    }
}
