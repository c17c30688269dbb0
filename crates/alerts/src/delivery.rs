//! Sends messages to one receiver. No error contains its URL or password.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Tokio1Executor};
use reqwest::Url;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use stack_model::Milliseconds;
use stack_model::alert::{AlertReceiver, MailSettings, MailTls, ReceiverSecret, WebhookFormat};

use crate::message::Message;
use crate::one_line;

/// For a whole attempt, including DNS.
const TIMEOUT: Duration = Duration::from_secs(15);
const MAX_REQUESTED_DELAY: Duration = Duration::from_secs(3600);
const DELETED_WEBHOOK_DELAY: Duration = Duration::from_secs(24 * 3600);
const MAX_ERROR_CHARACTERS: usize = 300;
const MAX_URL_BYTES: usize = 2048;
const MAX_RECIPIENTS: usize = 50;
const MIN_HEARTBEAT_INTERVAL: Milliseconds = Milliseconds::from_seconds(1);
const MAX_HEARTBEAT_INTERVAL: Milliseconds = Milliseconds::from_seconds(24 * 3600);

/// One printable line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct DeliveryError {
    text: String,
    pub retry: Retry,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// Not before this delay, which the receiver has asked for.
    After(Duration),
    /// Some recipients have the message, and the others were rejected for good.
    Never,
}

fn error(text: impl AsRef<str>) -> DeliveryError {
    DeliveryError { text: one_line(text.as_ref(), MAX_ERROR_CHARACTERS), retry: Retry::After(Duration::ZERO) }
}

/// The value of `Retry-After`: seconds, which Discord gives with a fraction, or a date.
fn requested_delay(text: &str) -> Option<Duration> {
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.or_else(|| httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok())
}

async fn rejection(mut response: reqwest::Response, format: Option<WebhookFormat>) -> DeliveryError {
    let (status, header) = (response.status(), response.headers().get(reqwest::header::RETRY_AFTER));
    let requested = header.and_then(|value| requested_delay(value.to_str().ok()?)).unwrap_or_default();
    // Discord restricts clients that keep calling a deleted webhook.
    let is_deleted =
        matches!(status.as_u16(), 404 | 410) && matches!(format, Some(WebhookFormat::Slack | WebhookFormat::Discord));
    let delay = if is_deleted { DELETED_WEBHOOK_DELAY } else { requested.min(MAX_REQUESTED_DELAY) };
    // Error pages often repeat the URL, so only Slack's one word is quoted.
    let body = if format == Some(WebhookFormat::Slack) { response.chunk().await.ok().flatten() } else { None };
    let word = body.filter(|body| body.iter().all(|byte| byte.is_ascii_lowercase() || *byte == b'_'));
    let reason = word.map(|word| format!(": {}", String::from_utf8_lossy(&word))).unwrap_or_default();
    DeliveryError { retry: Retry::After(delay), ..error(format!("it responded with status {status}{reason}")) }
}

/// The outer errors of an HTTP client only name its layers.
fn root_cause(failure: &(dyn std::error::Error + 'static)) -> DeliveryError {
    failure.source().map_or_else(|| error(failure.to_string()), root_cause)
}

fn parse_url(ReceiverSecret(text): &ReceiverSecret) -> Result<Url, DeliveryError> {
    // The parser would silently join several lines.
    let is_one_word = text.len() <= MAX_URL_BYTES && !text.contains(char::is_whitespace);
    let url = Url::parse(text).ok().filter(|url| is_one_word && matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| error(format!("expected one http or https URL of at most {MAX_URL_BYTES} bytes")))
}

fn mailbox(text: &str) -> Result<Mailbox, DeliveryError> {
    text.parse().map_err(|_| error(format!("`{text}` is not a mail address")))
}

fn ca_certificates(settings: &MailSettings) -> Result<Vec<Certificate>, DeliveryError> {
    let Some(pem) = &settings.ca_certificate else { return Ok(Vec::new()) };
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    let certificates: Vec<_> = certificates.filter_map(|der| Certificate::from_der(der.to_vec()).ok()).collect();
    if certificates.is_empty() { Err(error("the CA certificate is not in PEM format")) } else { Ok(certificates) }
}

/// Checks a receiver without contacting it.
///
/// # Errors
/// Names the invalid value.
pub fn check_receiver(receiver: &AlertReceiver) -> Result<(), DeliveryError> {
    match receiver {
        AlertReceiver::Heartbeat { interval, .. }
            if !(MIN_HEARTBEAT_INTERVAL..=MAX_HEARTBEAT_INTERVAL).contains(interval) =>
        {
            Err(error("the interval must be from 1s to 24h"))
        }
        AlertReceiver::Webhook { url, .. } | AlertReceiver::Heartbeat { url, .. } => parse_url(url).map(drop),
        AlertReceiver::Mail(mail) => {
            let is_host = |character: char| character.is_ascii_alphanumeric() || ".-_:".contains(character);
            if !(1..=253).contains(&mail.host.len()) || !mail.host.chars().all(is_host) || mail.port == 0 {
                Err(error(format!("`{}:{}` is not the host and port of a mail server", mail.host, mail.port)))
            } else if !(1..=MAX_RECIPIENTS).contains(&mail.to.len()) {
                Err(error(format!("a mail needs 1 to {MAX_RECIPIENTS} recipients")))
            } else if mail.username.is_some() != mail.password.is_some() {
                Err(error("a user name and a password need each other"))
            } else if mail.tls == MailTls::None && (mail.password.is_some() || mail.ca_certificate.is_some()) {
                Err(error("a password or a CA certificate needs TLS"))
            } else {
                mail.to.iter().chain([&mail.from]).try_for_each(|address| mailbox(address).map(drop))?;
                ca_certificates(mail).map(drop)
            }
        }
    }
}

/// What may be shown of a receiver. The path of a URL is its secret.
#[must_use]
pub fn destination(receiver: &AlertReceiver) -> String {
    match receiver {
        AlertReceiver::Webhook { url, .. } | AlertReceiver::Heartbeat { url, .. } => {
            parse_url(url).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
        }
        AlertReceiver::Mail(mail) => mail.to.join(", "),
    }
}

/// The client of one receiver.
#[derive(Debug)]
pub struct Sender {
    receiver: AlertReceiver,
    /// Kept, because it takes long to load the host's CAs.
    http: Option<reqwest::Client>,
    /// The last notification that each recipient has got in a mail of its own.
    mailed: BTreeMap<String, Option<u64>>,
}

impl Sender {
    #[must_use]
    pub const fn new(receiver: AlertReceiver) -> Self {
        Self { receiver, http: None, mailed: BTreeMap::new() }
    }

    /// Makes one attempt. A heartbeat ignores the message.
    ///
    /// # Errors
    /// Fails unless the receiver has accepted it in time.
    pub async fn send(&mut self, message: &Message) -> Result<(), DeliveryError> {
        let timed_out = |_| error(format!("no response within {} s", TIMEOUT.as_secs()));
        let result = tokio::time::timeout(TIMEOUT, self.attempt(message)).await.map_err(timed_out).flatten();
        if result.is_err() {
            // The operator may install the missing CA before the next attempt.
            self.http = None;
        }
        result
    }

    async fn attempt(&mut self, message: &Message) -> Result<(), DeliveryError> {
        let (url, format) = match &self.receiver {
            AlertReceiver::Mail(settings) => return send_mail(settings, message, &mut self.mailed).await,
            AlertReceiver::Webhook { url, format } => (parse_url(url)?, Some(*format)),
            AlertReceiver::Heartbeat { url, .. } => (parse_url(url)?, None),
        };
        let client = match &self.http {
            Some(client) => client,
            None => self.http.insert(http_client()?),
        };
        let request = match format {
            None => client.get(url),
            Some(WebhookFormat::Generic) => client.post(url).json(message),
            Some(WebhookFormat::Slack) => client.post(url).json(&message.for_slack()),
            // Without `wait`, Discord reports success for a message that it does not save.
            Some(WebhookFormat::Discord) => client.post(url).query(&[("wait", true)]).json(&message.for_discord()),
            Some(WebhookFormat::Ntfy) => {
                let (query, body) = message.for_ntfy();
                client.post(url).query(&query).body(body)
            }
        };
        let response = request.send().await.map_err(|failure| root_cause(&failure.without_url()))?;
        if response.status().is_success() { Ok(()) } else { Err(rejection(response, format).await) }
    }
}

fn http_client() -> Result<reqwest::Client, DeliveryError> {
    let tls = stack_tls::Verifier::system().client().map_err(|failure| error(failure.to_string()))?;
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls.with_no_client_auth())
        // A redirect would turn the POST into a GET, which a login page answers with success.
        .redirect(reqwest::redirect::Policy::none())
        .pool_max_idle_per_host(0)
        .user_agent(concat!("stack/", env!("CARGO_PKG_VERSION")))
        .build()
        .map_err(|failure| root_cause(&failure))
}

async fn send_mail(
    settings: &MailSettings,
    message: &Message,
    mailed: &mut BTreeMap<String, Option<u64>>,
) -> Result<(), DeliveryError> {
    let failed = |failure: lettre::transport::smtp::Error| error(failure.to_string());
    let from = mailbox(&settings.from)?;
    // With the same id, mail programs hide a repeated delivery.
    let id = message.notifications.first().zip(message.notifications.last());
    let unique = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos().to_string();
    let (id, domain) =
        (id.map_or_else(unique, |(first, last)| format!("{}.{}", first.id, last.id)), from.email.domain());
    let id = format!("<{id}.{}@{domain}>", message.cluster_id);
    let mut mail = lettre::Message::builder().from(from.clone()).message_id(Some(id)).subject(&message.title);
    for address in &settings.to {
        mail = mail.to(mailbox(address)?);
    }
    let mail = mail.header(ContentType::TEXT_PLAIN).body(format!("{}\n", message.text));
    let mail = mail.map_err(|failure| error(failure.to_string()))?;
    let parameters = || {
        let builder = TlsParameters::builder(settings.host.clone());
        let builder = ca_certificates(settings)?.into_iter().fold(builder, |all, ca| all.add_root_certificate(ca));
        builder.build_rustls().map_err(failed)
    };
    let tls = match settings.tls {
        MailTls::Starttls => Tls::Required(parameters()?),
        MailTls::Implicit => Tls::Wrapper(parameters()?),
        MailTls::None => Tls::None,
    };
    let mut transport =
        AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&settings.host).port(settings.port).tls(tls);
    if let (Some(username), Some(ReceiverSecret(password))) = (&settings.username, &settings.password) {
        transport = transport.credentials(Credentials::new(username.clone(), password.clone()));
    }
    let transport = transport.hello_name(ClientId::Domain(domain.to_owned())).build::<Tokio1Executor>();
    let (body, last) = (mail.formatted(), message.notifications.last().map(|last| last.id));
    if mailed.values().all(|id| *id != last) {
        match transport.send_raw(mail.envelope(), &body).await {
            // One rejected recipient ends the whole transaction. Other codes than x5x are not about a recipient.
            Err(failure)
                if settings.to.len() > 1 && failure.status().is_some_and(|code| u16::from(code) / 10 % 10 == 5) => {}
            result => return result.map(drop).map_err(failed),
        }
    }
    let (mut rejections, mut is_final) = (Vec::new(), true);
    for to in mail.envelope().to() {
        if mailed.get(&to.to_string()) == Some(&last) {
            continue;
        }
        let envelope =
            Envelope::new(Some(from.email.clone()), vec![to.clone()]).map_err(|failure| error(failure.to_string()))?;
        match transport.send_raw(&envelope, &body).await {
            Ok(_) => drop(mailed.insert(to.to_string(), last)),
            Err(failure) => {
                is_final &= failure.is_permanent();
                rejections.push(format!("{to}: {failure}"));
            }
        }
    }
    let failure = error(rejections.join("; "));
    match rejections.len() {
        0 => Ok(()),
        count if is_final && count < settings.to.len() => Err(DeliveryError { retry: Retry::Never, ..failure }),
        _ => Err(failure),
    }
}
