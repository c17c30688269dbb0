//! `/auth` and `/distribution`: requests to registries.

use axum::Json;
use axum::extract::{Request, State};
use axum::http::Method;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use bollard_stubs::models::ImageSearchResponseItem;
use serde_json::{Value, json};
use stack_images::Reference;

use super::Name;
use super::exec::bytes;
use crate::decode::image::{Login, Search, registry_auth};
use crate::decode::{Parameters, json as body};
use crate::error::ApiError;
use crate::{Daemon, encode, surface};

/// `POST /auth`: checks credentials against a registry. Only the client stores them.
pub async fn login(State(daemon): State<Daemon>, mut request: Request) -> Result<Response, ApiError> {
    let bytes = bytes(&mut request).await?;
    // Do not echo the body, which contains a password.
    let login: Login = body::read(&bytes)
        .map_err(|_| ApiError::Body { problem: "expected a username, a password and a registry".to_owned() })?;
    let Some(credentials) = login.credentials() else {
        return Err(ApiError::Body { problem: "a login needs a `username` and a `password`".to_owned() });
    };
    let address = login.serveraddress.trim_start_matches("https://").trim_start_matches("http://");
    let registry = match address.split('/').next().unwrap_or_default() {
        "" | "index.docker.io" | "registry-1.docker.io" => "docker.io",
        host => host,
    };
    match daemon.engine.images().login(registry, &credentials).await {
        Ok(()) => Ok(Json(json!({ "Status": "Login Succeeded", "IdentityToken": "" })).into_response()),
        Err(error @ stack_images::PullError::Unauthorized { .. }) => {
            let message = format!("login attempt to {registry} failed: {error}");
            Ok((StatusCode::UNAUTHORIZED, Json(json!({ "message": message }))).into_response())
        }
        Err(error) => Err(error.into()),
    }
}

/// `GET /images/search`: searches a registry.
pub async fn search(
    State(daemon): State<Daemon>,
    parameters: Parameters,
    request: Request,
) -> Result<Json<Vec<ImageSearchResponseItem>>, ApiError> {
    let asked = Search::decode(&parameters)?;
    let header = request.headers().get("x-registry-auth").and_then(|value| value.to_str().ok());
    let credentials = registry_auth(header);
    if asked.is_automated == Some(true) {
        // Registries no longer offer automated builds.
        return Ok(Json(Vec::new()));
    }
    let found = daemon.engine.images().search(&asked.term, asked.limit, credentials.as_ref()).await;
    let found = found.map_err(ApiError::Search)?;
    Ok(Json(found.into_iter().filter(|image| asked.wants(image)).map(encode::image::found).collect()))
}

/// `GET /distribution/{name}/json`: describes an image in a registry.
pub async fn inspect(
    State(daemon): State<Daemon>,
    Name(rest): Name,
    request: Request,
) -> Result<Json<Value>, ApiError> {
    let Some(name) = rest.strip_suffix("/json") else {
        return Err(surface::refusal(&Method::GET, &format!("/distribution/{rest}")));
    };
    let header = request.headers().get("x-registry-auth").and_then(|value| value.to_str().ok());
    let credentials = registry_auth(header);
    let reference: Reference = name.parse().map_err(|source| ApiError::Reference { text: name.to_owned(), source })?;
    let (digest, bytes) = daemon.engine.images().manifest(&reference, credentials.as_ref()).await?;
    let parsed = |bytes: &[u8]| -> Result<Value, ApiError> {
        serde_json::from_slice(bytes).map_err(|source| ApiError::ImageConfiguration { name: name.to_owned(), source })
    };
    let document = parsed(&bytes)?;
    let platforms: Vec<Value> = match (document["manifests"].as_array(), document["config"]["digest"].as_str()) {
        (Some(all), _) => all.iter().filter_map(|one| one.get("platform").cloned()).collect(),
        // For a single manifest, the platform comes from its configuration.
        (None, Some(configuration)) => {
            let bytes = daemon.engine.images().document(&reference, configuration, credentials.as_ref()).await?;
            let Value::Object(mut configuration) = parsed(&bytes)? else { return Err(ApiError::Interrupted) };
            configuration.retain(|key, _| {
                ["architecture", "os", "os.version", "os.features", "variant"].contains(&key.as_str())
            });
            vec![Value::Object(configuration)]
        }
        (None, None) => Vec::new(),
    };
    Ok(Json(json!({
        "Descriptor": { "mediaType": document["mediaType"], "digest": digest.as_str(), "size": bytes.len() },
        "Platforms": platforms,
    })))
}
