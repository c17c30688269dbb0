//! Pure. Cross-origin resource sharing. The route's settings replace those of the task.

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use stack_proxy::protocol;

use crate::body::Content;
use crate::{Error, responses};

pub struct Cors {
    origins: Vec<HeaderValue>,
    methods: Option<HeaderValue>,
    headers: Option<HeaderValue>,
    expose_headers: Option<HeaderValue>,
    credentials: Option<HeaderValue>,
    max_age: Option<HeaderValue>,
}

fn extend<const N: usize>(headers: &mut HeaderMap, values: [(header::HeaderName, Option<&HeaderValue>); N]) {
    for (name, value) in values {
        value.into_iter().for_each(|value| _ = headers.insert(&name, value.clone()));
    }
}

impl Cors {
    pub fn new(config: &protocol::Cors) -> Result<Self, Error> {
        let list = |items: &[String]| (!items.is_empty()).then(|| HeaderValue::try_from(items.join(", "))).transpose();
        Ok(Self {
            origins: config.origins.iter().map(HeaderValue::try_from).collect::<Result<_, _>>()?,
            methods: list(&config.methods)?,
            headers: list(&config.headers)?,
            expose_headers: list(&config.expose_headers)?,
            credentials: config.credentials.then(|| HeaderValue::from_static("true")),
            max_age: config.max_age.map(|age| age.as_secs().into()),
        })
    }

    pub fn permitted_origin(&self, request: &Parts) -> Option<HeaderValue> {
        let origin = request.headers.get(header::ORIGIN)?;
        self.origins.iter().find(|permitted| *permitted == origin || *permitted == "*").cloned()
    }

    /// Browsers send no credentials with a preflight, so it comes before any login.
    pub fn preflight(&self, request: &Parts) -> Option<Response<Content>> {
        let method =
            request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD).filter(|_| request.method == Method::OPTIONS)?;
        let (mut response, asked) =
            (responses::empty(StatusCode::NO_CONTENT), request.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS));
        let values = [
            (header::ACCESS_CONTROL_ALLOW_METHODS, self.methods.as_ref().or(Some(method))),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.as_ref().or(asked)),
            (header::ACCESS_CONTROL_MAX_AGE, self.max_age.as_ref()),
        ];
        extend(response.headers_mut(), values);
        Some(response)
    }

    pub fn edit_response(&self, headers: &mut HeaderMap, origin: Option<HeaderValue>) {
        headers.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
        headers.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
        if origin.is_some() {
            let values = [
                (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.as_ref()),
                (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, self.credentials.as_ref()),
                (header::ACCESS_CONTROL_EXPOSE_HEADERS, self.expose_headers.as_ref()),
            ];
            extend(headers, values);
        }
    }
}
