//! The types of a route: its query, request and response. The OpenAPI document is generated from them, and `stack_routing::handle`
//! accepts only a handler with the same types, so the document cannot drift from the servers.

use std::marker::PhantomData;

use crate::routes::Route;

/// A route with its query `Q`, request body `B` and response `R`. `()` stands for none.
pub struct Operation<Q, B, R> {
    pub route: Route,
    types: PhantomData<fn(Q, B) -> R>,
}

impl<Q, B, R> Operation<Q, B, R> {
    pub(crate) const fn new(route: Route) -> Self {
        Self { route, types: PhantomData }
    }
}

impl<Q, B, R> Clone for Operation<Q, B, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, B, R> Copy for Operation<Q, B, R> {}

/// A query string with the fields of `T`.
pub struct Query<T>(PhantomData<T>);

/// One JSON document.
pub struct Json<T>(PhantomData<T>);

pub struct JsonArray<T>(PhantomData<T>);

/// A JSON value without a named schema.
pub struct Plain<T>(PhantomData<T>);

pub type Labels = std::collections::BTreeMap<String, String>;

/// A stream of JSON documents, one on each line.
pub struct JsonLines<T>(PhantomData<T>);

/// One JSON document `T`, or [`JsonLines`] of `P` for a client that accepts them.
pub struct WithProgress<T, P>(PhantomData<(T, P)>);

/// A stream of [frames](crate::tasks::frames). The first frame of a request and the last one of a response contain `T`.
pub struct Frames<T>(PhantomData<T>);

/// A stream of bytes, such as a tar archive.
pub struct Binary;

/// OpenMetrics.
pub struct Metrics;

/// A JSON object whose fields are not part of the API.
pub struct Opaque;
