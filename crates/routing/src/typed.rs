//! Binds REST API handlers to the route table. A handler compiles only if its extractor and result types match those
//! declared in the table, and therefore in the OpenAPI document.

use axum::body::Body;
use axum::extract::{Extension, Path, State};
use axum::handler::Handler;
use axum::http::HeaderMap;
use axum::response::Response;
use axum::{Router, extract};
use stack_api::operation::{
    Binary, Frames, Json, JsonArray, JsonLines, Metrics, Opaque, Operation, Plain, Query, WithProgress,
};
use stack_api::routes::Route;

use crate::{MethodRouter, on};

/// An extractor that reads only the query `Q` and the request body `B`.
#[diagnostic::on_unimplemented(message = "`{Self}` does not match the route table: query `{Q}`, request `{B}`")]
pub trait Reads<Q, B> {}

impl<Q, B, T> Reads<Q, B> for State<T> {}
impl<Q, B, T> Reads<Q, B> for Path<T> {}
impl<Q, B, T> Reads<Q, B> for Extension<T> {}
impl<Q, B> Reads<Q, B> for HeaderMap {}
impl<B, T> Reads<Query<T>, B> for extract::Query<T> {}
impl<Q, T> Reads<Q, Json<T>> for extract::Json<T> {}
impl<Q> Reads<Q, Binary> for Body {}
impl<Q, T> Reads<Q, Frames<T>> for Body {}

/// A handler return type whose success response is `R`.
#[diagnostic::on_unimplemented(message = "`{Self}` does not match the route table: response `{R}`")]
pub trait Responds<R> {}

impl<R, T: Responds<R>, E> Responds<R> for Result<T, E> {}
impl Responds<()> for extract::Json<()> {}
impl<T> Responds<Json<T>> for extract::Json<T> {}
impl<T> Responds<Plain<T>> for extract::Json<T> {}
impl<T> Responds<JsonArray<T>> for extract::Json<Vec<T>> {}
impl<T> Responds<Opaque> for extract::Json<T> {}
impl Responds<Binary> for Body {}
// The item types of streaming responses are not checked.
impl Responds<Binary> for Response {}
impl Responds<Metrics> for Response {}
impl<T> Responds<JsonLines<T>> for Response {}
impl<T> Responds<Frames<T>> for Response {}
impl<T, P> Responds<WithProgress<T, P>> for Response {}

/// A handler function with arguments `A` whose types match those of an [`Operation`].
pub trait Serves<A, Q, B, R> {}

macro_rules! serves {
    ($($argument:ident),*) => {
        impl<F, O, Q, B, R, $($argument: Reads<Q, B>),*> Serves<($($argument,)*), Q, B, R> for F
        where
            F: FnOnce($($argument),*) -> O,
            O: Future<Output: Responds<R>>,
        {
        }
    };
}

serves!();
serves!(A1);
serves!(A1, A2);
serves!(A1, A2, A3);
serves!(A1, A2, A3, A4);
serves!(A1, A2, A3, A4, A5);

/// A route with its handler.
pub struct Endpoint<S> {
    pub route: Route,
    pub handler: MethodRouter<S>,
}

/// Binds a handler to a route of the table.
pub fn handle<Q, B, R, H, T, A, S>(operation: Operation<Q, B, R>, handler: H) -> Endpoint<S>
where
    H: Handler<T, S> + Serves<A, Q, B, R>,
    S: Clone + Send + Sync + 'static,
{
    Endpoint { route: operation.route, handler: on(operation.route, handler) }
}

impl<S: Clone + Send + Sync + 'static> Endpoint<S> {
    /// Sets the maximum size of a JSON body. Streams have no limit.
    #[must_use]
    pub fn max_body(self, bytes: usize) -> Self {
        let layers = (Extension(BodyLimit(bytes)), extract::DefaultBodyLimit::max(bytes));
        Self { route: self.route, handler: self.handler.layer(layers) }
    }

    pub fn with_state<Other>(self, state: S) -> Endpoint<Other> {
        Endpoint { route: self.route, handler: self.handler.with_state(state) }
    }

    pub fn into_router(self) -> Router<S> {
        Router::new().route(self.route.path, self.handler)
    }
}

/// A request extension with the limit of [`Endpoint::max_body`], for error messages.
#[derive(Debug, Clone, Copy)]
pub struct BodyLimit(pub usize);

/// Builds a router from several endpoints.
pub fn router<S: Clone + Send + Sync + 'static>(endpoints: impl IntoIterator<Item = Endpoint<S>>) -> Router<S> {
    endpoints.into_iter().fold(Router::new(), |router, endpoint| router.route(endpoint.route.path, endpoint.handler))
}
