//! An ACME account and its orders (RFC 8555), with renewal information (RFC 9773). Each step of an order can be repeated.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeStatus, ChallengeType,
    Error, HttpClient, Identifier, NewAccount, NewOrder, OrderStatus,
};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use stack_model::ingress::{AcmeSettings, Challenge};
use stack_model::{Content, Timestamp};
use stack_tls::Verifier;

use crate::x509::{self, CertificateError};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// How long the CA may take to validate or to issue. The order is continued later.
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Let's Encrypt's longest limits last a week.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 86_400);
const MAX_REASON_CHARS: usize = 500;

#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub struct AcmeError {
    pub reason: String,
    /// The CA has refused. Otherwise it was unavailable, and the order can be continued.
    pub is_rejected: bool,
    /// The CA does not know the account.
    pub is_account_lost: bool,
    pub retry_after: Option<Duration>,
}

impl AcmeError {
    /// A failure that used none of the CA's limits.
    pub fn unavailable(reason: impl AsRef<str>) -> Self {
        // The text comes from another server, and ends up on terminals.
        let printable = reason.as_ref().chars().map(|character| if character.is_control() { ' ' } else { character });
        Self {
            reason: printable.take(MAX_REASON_CHARS).collect(),
            is_rejected: false,
            is_account_lost: false,
            retry_after: None,
        }
    }

    pub(crate) fn rejected(reason: impl AsRef<str>) -> Self {
        Self { is_rejected: true, ..Self::unavailable(reason) }
    }
}

impl From<CertificateError> for AcmeError {
    fn from(error: CertificateError) -> Self {
        Self::unavailable(stack_faults::full_text(&error))
    }
}

/// Sends the requests of `instant-acme`, whose errors lack `Retry-After`.
#[derive(Clone)]
struct Transport {
    client: reqwest::Client,
    /// That of the last response.
    retry_after: Arc<Mutex<Option<Duration>>>,
}

impl Transport {
    fn new(settings: &AcmeSettings) -> Result<Self, AcmeError> {
        let verifier = match &settings.root {
            None => Verifier::system(),
            Some(root) => {
                let roots: Vec<_> = CertificateDer::pem_slice_iter(root.as_bytes()).flatten().collect();
                let verifier = if roots.is_empty() { None } else { Verifier::with_roots(roots).ok() };
                verifier.ok_or_else(|| AcmeError::rejected("the root certificate of the CA is not in PEM format"))?
            }
        };
        let failed = |error: &dyn std::error::Error| AcmeError::unavailable(error.to_string());
        let tls = verifier.client().map_err(|error| failed(&error))?;
        let builder = reqwest::Client::builder().tls_backend_preconfigured(tls.with_no_client_auth());
        let client = builder.redirect(reqwest::redirect::Policy::none()).timeout(REQUEST_TIMEOUT).build();
        Ok(Self { client: client.map_err(|error| failed(&error))?, retry_after: Arc::default() })
    }

    async fn send(
        self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, Box<dyn std::error::Error + Send + Sync>> {
        let (parts, body) = request.into_parts();
        let request = http::Request::from_parts(parts, body.collect().await?.to_bytes());
        let response: http::Response<reqwest::Body> = self.client.execute(request.try_into()?).await?.into();
        let header = response.headers().get(http::header::RETRY_AFTER);
        let delay = header.and_then(|value| value.to_str().ok()).and_then(|text| {
            let until = || httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok();
            text.parse().map(Duration::from_secs).ok().or_else(until)
        });
        *self.retry_after.lock() = delay.map(|delay| delay.min(MAX_RETRY_AFTER));
        Ok(response.map(|body| Limited::new(body, MAX_RESPONSE_BYTES)).into())
    }

    fn error(&self, error: Error) -> AcmeError {
        let error = match error {
            Error::Api(problem) => {
                let is = |name: &str| problem.r#type.as_ref().is_some_and(|kind| kind.ends_with(name));
                let is_transient = problem.status.is_some_and(|status| status >= 500 || matches!(status, 408 | 429))
                    || [":badNonce", ":rateLimited", ":serverInternal", ":orderNotReady"].into_iter().any(is);
                let reason =
                    format!("the CA responded: {}", problem.detail.clone().unwrap_or_else(|| problem.to_string()));
                AcmeError {
                    is_rejected: !is_transient,
                    is_account_lost: is(":accountDoesNotExist"),
                    ..AcmeError::unavailable(reason)
                }
            }
            Error::Json(_) => AcmeError::unavailable("the CA's response is not ACME"),
            error => AcmeError::unavailable(format!("cannot reach the CA: {}", stack_faults::full_text(&error))),
        };
        AcmeError { retry_after: *self.retry_after.lock(), ..error }
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let response = self.clone().send(request);
        Box::pin(async { response.await.map_err(Error::Other) })
    }
}

/// Creates an account, and returns its credentials. The caller must have accepted the CA's terms.
pub async fn register(settings: &AcmeSettings) -> Result<Content, AcmeError> {
    let transport = Transport::new(settings)?;
    let contact = settings.email.as_ref().map(|email| format!("mailto:{email}"));
    let contact = Vec::from_iter(contact.as_deref());
    let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
    let created =
        Account::builder_with_http(Box::new(transport.clone())).create(&new, settings.directory.clone(), None).await;
    let (account, credentials) = created.map_err(|error| transport.error(error))?;
    check_profile(&account, settings)?;
    serde_json::to_vec(&credentials).map(Content).map_err(|_| AcmeError::unavailable("cannot serialize the account"))
}

/// Gives an account the contact of `settings`. It keeps its URL, which CAA records may name. One that the CA has lost or
/// deactivated is replaced. Returns the credentials that work.
pub async fn refresh(settings: &AcmeSettings, credentials: &Content) -> Result<Content, AcmeError> {
    let Acme { account, transport, .. } = Acme::open(settings, credentials).await?;
    check_profile(&account, settings)?;
    let contact = settings.email.as_ref().map(|email| format!("mailto:{email}"));
    let is_gone = |kind: &String| kind.ends_with(":accountDoesNotExist") || kind.ends_with(":unauthorized");
    match account.update_contacts(&Vec::from_iter(contact.as_deref())).await {
        Ok(()) => Ok(credentials.clone()),
        Err(Error::Api(problem)) if problem.r#type.as_ref().is_some_and(is_gone) => register(settings).await,
        Err(error) => Err(transport.error(error)),
    }
}

fn check_profile(account: &Account, settings: &AcmeSettings) -> Result<(), AcmeError> {
    if let Some(profile) =
        settings.profile.as_ref().filter(|name| account.profiles().all(|offered| offered.name != *name))
    {
        let offered: Vec<_> = account.profiles().map(|profile| profile.name).collect();
        return Err(AcmeError::rejected(format!(
            "the CA has no profile `{profile}`; it offers [{}]",
            offered.join(", ")
        )));
    }
    Ok(())
}

pub struct Acme {
    account: Account,
    transport: Transport,
    profile: Option<String>,
}

/// When the CA wants a certificate to be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewalWindow {
    pub start: Timestamp,
    pub end: Timestamp,
    /// When to ask again.
    pub recheck_after: Duration,
}

fn identifier(certificate: &Content) -> Option<CertificateIdentifier<'static>> {
    CertificateIdentifier::try_from(&x509::leaf(certificate).ok()?).ok().map(CertificateIdentifier::into_owned)
}

impl Acme {
    pub async fn open(settings: &AcmeSettings, credentials: &Content) -> Result<Self, AcmeError> {
        let transport = Transport::new(settings)?;
        let credentials = serde_json::from_slice(&credentials.0)
            .map_err(|_| AcmeError::unavailable("the stored account is invalid"))?;
        let account = Account::builder_with_http(Box::new(transport.clone())).from_credentials(credentials).await;
        Ok(Self {
            account: account.map_err(|error| transport.error(error))?,
            transport,
            profile: settings.profile.clone(),
        })
    }

    /// Naming the certificate that it `replaces` exempts a renewal from rate limits.
    pub async fn order(&self, host: &str, replaces: Option<&Content>) -> Result<Order, AcmeError> {
        let identifiers = [Identifier::Dns(host.to_owned())];
        let new = || self.profile.iter().fold(NewOrder::new(&identifiers), |order, profile| order.profile(profile));
        if let Some(previous) = replaces.and_then(identifier) {
            match self.account.new_order(&new().replaces(previous)).await {
                Ok(order) => return Ok(Order { order, transport: self.transport.clone() }),
                // The CA has no ARI, or ignores the field.
                Err(Error::Unsupported(_)) => {}
                Err(Error::Other(error)) if !error.is::<reqwest::Error>() => {}
                Err(error) => {
                    // After a rejection, a lost order has replaced the certificate already, or it belongs to a previous account.
                    let error = self.transport.error(error);
                    if !error.is_rejected {
                        return Err(error);
                    }
                }
            }
        }
        self.wrap(self.account.new_order(&new()).await)
    }

    pub async fn resume(&self, url: &str) -> Result<Order, AcmeError> {
        self.wrap(self.account.order(url.to_owned()).await)
    }

    fn wrap(&self, order: Result<instant_acme::Order, Error>) -> Result<Order, AcmeError> {
        Ok(Order { order: order.map_err(|error| self.transport.error(error))?, transport: self.transport.clone() })
    }

    /// `None` if the CA gives no advice.
    pub async fn renewal_window(&self, certificate: &Content) -> Result<Option<RenewalWindow>, AcmeError> {
        let Some(certificate) = identifier(certificate) else { return Ok(None) };
        match self.account.renewal_info(&certificate).await {
            Ok((info, recheck_after)) => {
                let (start, end) =
                    (x509::timestamp(info.suggested_window.start), x509::timestamp(info.suggested_window.end));
                Ok((start < end).then_some(RenewalWindow { start, end, recheck_after }))
            }
            Err(Error::Unsupported(_)) => Ok(None),
            Err(error) => Err(self.transport.error(error)),
        }
    }
}

/// An order for one name.
pub struct Order {
    order: instant_acme::Order,
    transport: Transport,
}

const fn challenge_type(challenge: Challenge) -> (ChallengeType, &'static str) {
    match challenge {
        Challenge::Http => (ChallengeType::Http01, "HTTP-01"),
        Challenge::Dns => (ChallengeType::Dns01, "DNS-01"),
        Challenge::TlsAlpn => (ChallengeType::TlsAlpn01, "TLS-ALPN-01"),
    }
}

impl Order {
    #[must_use]
    pub fn url(&self) -> &str {
        self.order.url()
    }

    /// The token, and the key authorization or TXT record that proves it. `None` if no validation is pending.
    pub async fn challenge(&mut self, kind: Challenge) -> Result<Option<(String, String)>, AcmeError> {
        let mut authorizations = self.order.authorizations();
        let authorization = authorizations.next().await.transpose().map_err(|error| self.transport.error(error))?;
        let Some(mut authorization) = authorization.filter(|found| found.status == AuthorizationStatus::Pending) else {
            return Ok(None);
        };
        let missing = || AcmeError::rejected(format!("the CA does not offer {}", challenge_type(kind).1));
        let challenge = authorization.challenge(challenge_type(kind).0).ok_or_else(missing)?;
        let proof = challenge.key_authorization();
        Ok(Some((
            challenge.token.clone(),
            if kind == Challenge::Dns { proof.dns_value() } else { proof.as_str().to_owned() },
        )))
    }

    /// Tells the CA that the challenge is published.
    pub async fn start_validation(&mut self, kind: Challenge) -> Result<(), AcmeError> {
        let started = async {
            let mut authorizations = self.order.authorizations();
            let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
            // A previous leader may have started it.
            let challenge = authorization.challenge(challenge_type(kind).0);
            let Some(mut challenge) = challenge.filter(|one| one.status == ChallengeStatus::Pending) else {
                return Ok(());
            };
            let Err(error) = challenge.set_ready().await else { return Ok(()) };
            // That validation may have ended since the authorization was read.
            let mut authorizations = self.order.authorizations();
            let Some(mut authorization) = authorizations.next().await.transpose()? else { return Err(error) };
            let has_ended = authorization.refresh().await.is_ok_and(|now| now.status != AuthorizationStatus::Pending);
            if has_ended { Ok(()) } else { Err(error) }
        };
        started.await.map_err(|error| self.transport.error(error))
    }

    /// Waits for the validation, requests the certificate, and returns its chain followed by `key`.
    pub async fn finish(&mut self, host: &str, key: &Content) -> Result<Content, AcmeError> {
        let (deadline, mut interval) = (tokio::time::Instant::now() + ORDER_TIMEOUT, MIN_POLL_INTERVAL);
        while tokio::time::Instant::now() < deadline {
            let result = match self.order.state().status {
                OrderStatus::Pending | OrderStatus::Processing => {
                    let asked = self.transport.retry_after.lock().unwrap_or_default();
                    if asked > ORDER_TIMEOUT {
                        break;
                    }
                    tokio::time::sleep(interval.max(asked)).await;
                    interval = MAX_POLL_INTERVAL.min(interval * 2);
                    self.order.refresh().await.map(|_| None)
                }
                OrderStatus::Ready => {
                    tokio::time::sleep(MIN_POLL_INTERVAL).await;
                    self.order.finalize_csr(x509::request(host, key, false)?.der()).await.map(|()| None)
                }
                OrderStatus::Valid => self.order.certificate().await,
                OrderStatus::Invalid => return Err(self.rejection().await),
            };
            if let Some(chain) = result.map_err(|error| self.transport.error(error))? {
                let pem = Content([chain.as_bytes(), b"\n", &key.0].concat());
                let checked = x509::check(&pem, host);
                return checked
                    .map(|()| pem)
                    .map_err(|error| AcmeError::rejected(format!("the CA's certificate is unusable: {error}")));
            }
        }
        let retry_after = *self.transport.retry_after.lock();
        Err(AcmeError { retry_after, ..AcmeError::unavailable("the CA has not finished the order yet") })
    }

    /// The challenge has the detailed reason.
    async fn rejection(&mut self) -> AcmeError {
        let mut problem = self.order.state().error.clone();
        if let Some(Ok(mut authorization)) = self.order.authorizations().next().await
            && let Ok(state) = authorization.refresh().await
        {
            problem = state.challenges.iter().find_map(|challenge| challenge.error.clone()).or(problem);
        }
        let detail = problem.and_then(|problem| problem.detail).unwrap_or_else(|| "the order has expired".to_owned());
        AcmeError::rejected(format!("the CA could not validate the name: {detail}"))
    }
}
