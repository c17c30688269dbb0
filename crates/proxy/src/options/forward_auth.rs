//! Forward authentication: another service gets the head of each request, and admits it with a status of 2xx.

use std::sync::Arc;
use std::time::Duration;

use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode, Version};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use stack_proxy::protocol;

use super::older_tasks::OlderTasks;
use crate::body::{Content, RequestBody, discard};
use crate::connection::Client;
use crate::forward::Forward;
use crate::handler::{Target, with_query};
use crate::responses::{self, BAD_TARGET, Rejection};
use crate::transport::{Transport, set_target};
use crate::upstream::{Affinity, Backend, Upstream, Upstreams};
use crate::{Error, headers, now};

const TIMEOUT: Duration = Duration::from_secs(30);
/// They describe a body that the service does not get, or would make it answer 304 or 206.
const OMITTED: [HeaderName; 7] = [
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::IF_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_NONE_MATCH,
    header::IF_UNMODIFIED_SINCE,
    header::RANGE,
];

pub struct ForwardAuth {
    config: protocol::ForwardAuth,
    upstream: Arc<Upstream>,
    transport: Transport,
    older: OlderTasks,
    path: PathAndQuery,
    headers: Vec<HeaderName>,
}

pub enum Verdict {
    /// With the cookies of a refreshed session.
    Admit {
        set_cookies: Vec<HeaderValue>,
    },
    Deny(Box<Response<Content>>),
}

impl ForwardAuth {
    pub fn new(config: &protocol::ForwardAuth, upstreams: &mut Upstreams) -> Result<Self, Error> {
        Ok(Self {
            config: config.clone(),
            upstream: upstreams.get(&config.upstream),
            transport: Transport::new(&config.transport)?,
            older: OlderTasks::new(&config.older, upstreams),
            path: config.path.parse()?,
            headers: config.headers.iter().map(HeaderName::try_from).collect::<Result<_, _>>()?,
        })
    }

    /// Access rules depend on these headers, so not even a trusted proxy sets them.
    fn subrequest(
        &self,
        target: &Target,
        request: &Parts,
        uri: &str,
        transport: &protocol::Transport,
    ) -> Option<Request<RequestBody>> {
        let (mut parts, body) = Request::new(RequestBody::default()).into_parts();
        parts.headers = request.headers.clone();
        OMITTED.into_iter().for_each(|name| drop(parts.headers.remove(name)));
        parts.headers.insert(headers::FORWARDED_HOST, target.authority.clone());
        parts.headers.insert(headers::FORWARDED_FOR, request.headers.get(headers::REAL_IP)?.clone());
        for (name, value) in [
            ("x-forwarded-method", request.method.as_str()),
            ("x-forwarded-uri", uri),
            ("x-original-method", request.method.as_str()),
            ("x-original-uri", uri),
            ("x-original-url", &(target.base_url() + uri)),
        ] {
            parts.headers.insert(name, value.try_into().ok()?);
        }
        set_target(&mut parts, self.path.clone(), transport.http2, transport.tls)?;
        Some(Request::from_parts(parts, body))
    }

    pub async fn ask(&self, target: &Target, request: &mut Parts, client: &Client) -> Result<Verdict, Rejection> {
        let (upstream, transport, hold) = (&*self.upstream, &self.transport, target.route.config.hold);
        let successor = &|| {
            let route = target.route.successor(&client.shared.table.load())?;
            Some(Arc::clone(&route.options.forward_auth.as_ref()?.upstream))
        };
        let uri = with_query(request.uri.path(), request);
        let subrequest = |transport| self.subrequest(target, request, &uri, transport).ok_or(BAD_TARGET);
        let adapt = |backend: &Backend, _| match self.older.route_of(backend) {
            Some(route) => Ok((subrequest(&route.config.options.transport)?, &route.options.transport)),
            None => Ok((subrequest(&self.config.transport)?, transport)),
        };
        let forward = Forward {
            admission: None,
            upstream,
            successor,
            transport,
            adapt: (!self.older.is_empty()).then_some(&adapt),
            worker: client.worker,
            affinity: Affinity::Local,
            hold,
            timeout: Some(TIMEOUT),
        };
        let sent = forward.send(subrequest(&self.config.transport)?, now()).await;
        let (mut response, lease) =
            sent.map_err(|failure| Rejection(failure.0, "the authentication service does not respond"))?;
        if let Some(sign_in) = self.config.sign_in.as_ref().filter(|_| response.status() == StatusCode::UNAUTHORIZED) {
            let location = format!("{sign_in}{}", utf8_percent_encode(&(target.base_url() + &uri), NON_ALPHANUMERIC));
            return Ok(Verdict::Deny(Box::new(responses::redirect(StatusCode::FOUND, location)?)));
        }
        if !response.status().is_success() {
            headers::remove_hop_by_hop(response.headers_mut(), |_| false);
            *response.version_mut() = Version::HTTP_11;
            return Ok(Verdict::Deny(Box::new(response.map(Content::Backend))));
        }
        for name in &self.headers {
            request.headers.remove(name);
            response.headers().get_all(name).iter().for_each(|value| _ = request.headers.append(name, value.clone()));
        }
        let set_cookies = response.headers().get_all(header::SET_COOKIE).iter().cloned().collect();
        // The connection can be reused only after the body.
        stack_spawn::spawn(async move {
            let _lease = lease;
            discard(response.body_mut()).await
        });
        Ok(Verdict::Admit { set_cookies })
    }
}
