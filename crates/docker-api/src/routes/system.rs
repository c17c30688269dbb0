//! `/_ping`, `/version`, `/info` and `/events`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bollard_stubs::models::SystemVersion;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use stack_engine::container::ContainerState;
use tokio_stream::wrappers::BroadcastStream;

use crate::Daemon;
use crate::decode::{DecodeError, Parameters};
use crate::encode::event::{EventFilter, Message, messages};
use crate::encode::framing::framing;
use crate::encode::system::{self, Counts, Hardware};
use crate::error::ApiError;
use crate::host::Host;
use crate::version::{ApiVersion, WITHOUT_BRIDGE_FILTER};

/// `GET` and `HEAD /_ping`.
pub async fn ping() -> impl IntoResponse {
    let fresh = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
        (header::CACHE_CONTROL, "no-cache, no-store, must-revalidate"),
        (header::PRAGMA, "no-cache"),
        // Version 2 makes clients use BuildKit by default.
        (HeaderName::from_static("builder-version"), "2"),
    ];
    (fresh, "OK")
}

/// `GET /version`.
pub async fn version(State(daemon): State<Daemon>) -> Json<SystemVersion> {
    Json(system::version(&daemon.info, &Host::read()))
}

/// `GET /info`.
pub async fn info(
    State(daemon): State<Daemon>,
    Extension(version): Extension<ApiVersion>,
) -> Result<Json<serde_json::Value>, ApiError> {
    let swarm = daemon.cluster.info().await;
    let work = move || {
        let containers = daemon.engine.list();
        let running = containers.iter().filter(|one| matches!(one.state, ContainerState::Running { .. })).count();
        let paused = containers.iter().filter(|one| one.paused).count();
        let images = daemon.engine.images().list()?.len();
        let counts = Counts { containers: containers.len(), running, paused, images };
        let mut warnings = daemon.engine.warnings();
        warnings.extend(daemon.engine.networks().warnings());
        let directories = daemon.engine.cdi_directories();
        let catalogue = stack_engine::cdi::read(directories);
        warnings.extend(catalogue.problems().into_iter().map(|problem| format!("CDI: {problem}")));
        let hardware = Hardware {
            apparmor: daemon.engine.apparmor().is_enforced(),
            selinux: daemon.engine.isolation().selinux().is_labelling(),
            cdi_directories: directories.iter().map(|directory| directory.display().to_string()).collect(),
            devices: catalogue.names().map(str::to_owned).collect(),
            users: daemon.engine.isolation().user_namespaces(),
        };
        let (groups, others) = (daemon.engine.hierarchies(), daemon.engine.runtimes());
        let info = system::info(&daemon.info, &Host::read(), counts, groups, others, hardware, warnings);
        let mut document = serde_json::to_value(info).map_err(|_| ApiError::Interrupted)?;
        if let Some(swarm) = swarm {
            document["Swarm"] = swarm;
        }
        if version < WITHOUT_BRIDGE_FILTER {
            document["BridgeNfIptables"] = false.into();
            document["BridgeNfIp6tables"] = false.into();
        }
        Ok(Json(document))
    };
    stack_spawn::spawn_blocking(work).await.map_err(|_| ApiError::Interrupted)?
}

/// `GET /events`: streams the events between `since` and `until` as JSON documents.
pub async fn events(
    State(daemon): State<Daemon>,
    parameters: Parameters,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (content_type, separator) = framing(headers.get_all(header::ACCEPT).iter().filter_map(|one| one.to_str().ok()));
    let filter = EventFilter::decode(parameters.filters()?)?;
    let now = jiff::Timestamp::now();
    let (since, until) = (parameters.moment("since", now)?, parameters.moment("until", now)?);
    let until = until.filter(|until| *until > 0);
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        let value = parameters.text("since").unwrap_or_default().chars().take(80).collect();
        return Err(DecodeError::Parameter { name: "since", value, expected: "a time no later than `until`" }.into());
    }
    // Setting either bound also requests past events.
    let since = since.unwrap_or(if until.is_some() { 0 } else { u64::MAX });
    let (of_host, coming_of_host) = daemon.engine.events().since(since);
    let (mut past, coming_of_cluster) = daemon.cluster.events(since);
    past.extend(of_host.iter().flat_map(messages));
    past.sort_by_key(Message::time);
    let coming_of_host = BroadcastStream::new(coming_of_host).map_ok(|event| Arc::from(messages(&event)));
    // If the client missed events, abort its stream so that it notices and reconnects.
    let coming = futures::stream::select(coming_of_host, BroadcastStream::new(coming_of_cluster))
        .map_err(|missed| io::Error::other(format!("events were missed: {missed}")));
    let left = until.map(|until| {
        Duration::from_nanos(until.saturating_sub(u64::try_from(now.as_nanosecond()).unwrap_or_default()))
    });
    let over = async move {
        match left {
            Some(left) => tokio::time::sleep(left).await,
            None => std::future::pending().await,
        }
    };
    let all = futures::stream::iter([Ok(Arc::from(past))]).chain(coming.take_until(Box::pin(over)));
    let lines = all.map(move |batch| {
        let mut lines = Vec::new();
        let is_wanted = |message: &&Message| until.is_none_or(|until| message.time() <= until) && filter.wants(message);
        for message in batch?.iter().filter(is_wanted) {
            lines.extend(separator);
            serde_json::to_writer(&mut lines, message)?;
            lines.push(b'\n');
        }
        Ok::<_, io::Error>(Bytes::from(lines))
    });
    let lines = lines.try_filter(|lines| std::future::ready(!lines.is_empty()));
    Ok(([(header::CONTENT_TYPE, content_type)], Body::from_stream(lines)).into_response())
}
