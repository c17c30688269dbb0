//! Wrappers for axum's routing functions that erase the handler type first.
//!
//! axum monomorphizes its services for each handler type, and for each instantiation the compiler proves again that the
//! handler's future is `Send`. With a single erased type, that proof is needed only once per handler, which shortens
//! builds and shrinks `stackd`. Combine methods with `get(a).merge(delete(b))`, because `get(a).delete(b)` does not
//! erase `b`.

mod typed;

use std::pin::Pin;
use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
pub use axum::routing::MethodRouter;
use stack_api::routes::Route;

pub use self::typed::{BodyLimit, Endpoint, Reads, Responds, handle, router};

type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

#[derive(Clone)]
struct BoxedHandler<S>(Arc<dyn Fn(Request, S) -> ResponseFuture + Send + Sync>);

impl<S: Clone + 'static> Handler<Self, S> for BoxedHandler<S> {
    type Future = ResponseFuture;

    fn call(self, request: Request, state: S) -> ResponseFuture {
        (self.0)(request, state)
    }
}

macro_rules! methods {
    ($($method:ident),*) => {$(
        #[doc = concat!("Like [`axum::routing::", stringify!($method), "`].")]
        pub fn $method<H, T, S>(handler: H) -> MethodRouter<S>
        where
            H: Handler<T, S>,
            S: Clone + Send + Sync + 'static,
        {
            let call = move |request, state| Box::pin(handler.clone().call(request, state)) as ResponseFuture;
            axum::routing::$method(BoxedHandler(Arc::new(call)))
        }
    )*};
}

methods!(any, delete, get, head, patch, post, put);

/// Like [`any`], but restricted to the HTTP method of a REST API route. [`handle`] additionally checks the handler's
/// types.
pub fn on<H, T, S>(route: Route, handler: H) -> MethodRouter<S>
where
    H: Handler<T, S>,
    S: Clone + Send + Sync + 'static,
{
    match route.method {
        "GET" => get(handler),
        "POST" => post(handler),
        "PUT" => put(handler),
        "PATCH" => patch(handler),
        "DELETE" => delete(handler),
        _ => any(handler),
    }
}
