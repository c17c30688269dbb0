//! Combines the usage that the hosts have recorded, and their current load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::http::Method;
use futures::StreamExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::ErrorCode;
use stack_api::routes::{self, Route};
use stack_api::usage_history::{
    HostHistory, HostHistoryRequest, NodeLoad, Resolution, ServiceUsage, UsageHistoryQuery, UsageHistoryView,
    UsagePoint,
};
use stack_model::node::PROTOCOL_0_3;
use stack_model::{Milliseconds, NameError, Node, Readiness, Timestamp};

use super::nodes::find_node;
use super::stacks::stack_name;
use super::{Context, Failure, hosts};

const HOST_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits the responses in memory.
const MAX_CONCURRENT_HOSTS: usize = 32;
const DEFAULT_SECONDS: u32 = 3600;

async fn ask<R: DeserializeOwned>(
    context: &Context,
    node: &Node,
    route: Route,
    body: Option<&(impl Serialize + Sync)>,
) -> Result<R, String> {
    if node.description.protocol < PROTOCOL_0_3 {
        return Err("it runs an older release".to_owned());
    }
    // Without a quorum, readiness is unknown.
    if node.readiness != Readiness::Ready && !context.store.allows_stale_reads() {
        return Err("it is down".to_owned());
    }
    let method = if body.is_some() { Method::POST } else { Method::GET };
    hosts::call_with(context, node, (method, route.path), body, HOST_TIMEOUT).await.map_err(|failure| failure.0.message)
}

pub async fn loads(context: &Context) -> Result<Vec<NodeLoad>, Failure> {
    let state = context.read().await?;
    let load = |node: Node| async move {
        NodeLoad { node: node.id, load: ask(context, &node, routes::HOST_LOAD, None::<&()>).await.ok() }
    };
    let nodes: Vec<Node> = state.nodes.values().cloned().collect();
    Ok(futures::stream::iter(nodes).map(load).buffer_unordered(MAX_CONCURRENT_HOSTS).collect().await)
}

pub async fn history(context: &Context, query: UsageHistoryQuery) -> Result<UsageHistoryView, Failure> {
    let bad_request = |message: String| Failure::new(ErrorCode::BadRequest, message);
    let stack = stack_name(query.stack.as_deref())?;
    let service = query.service.map(|name| name.parse()).transpose();
    let service = service.map_err(|error: NameError| bad_request(error.to_string()))?;
    if service.is_some() && stack.is_none() {
        return Err(bad_request("filtering by service requires a stack".to_owned()));
    }
    let seconds = query.seconds.unwrap_or(DEFAULT_SECONDS);
    let covers = |resolution: &Resolution| (1..=resolution.seconds() * resolution.intervals()).contains(&seconds);
    let resolution = [Resolution::Minute, Resolution::HalfHour].into_iter().find(covers);
    let resolution = resolution.ok_or_else(|| bad_request("`seconds` must be from 1 to 31 days".to_owned()))?;
    let (state, until) = (context.read().await?, context.store.time());
    let visible = || state.stacks.keys().filter(|name| context.sees(Some(name))).cloned().collect();
    let stacks = stack.map(|stack| BTreeSet::from([stack])).or_else(|| (!context.sees(None)).then(visible));
    let last = resolution.interval_of(until);
    let first = resolution.interval_of(until - Milliseconds::from_seconds(seconds.into()));
    let first = first.max(last.saturating_sub(resolution.intervals() - 1));
    let request = &HostHistoryRequest { resolution, first, last, stacks, service };
    let nodes: Vec<Node> = match &query.node {
        Some(name) => vec![find_node(&state, name)?.clone()],
        None => state.nodes.values().cloned().collect(),
    };
    let read =
        |node: Node| async move { (ask(context, &node, routes::HOST_USAGE_HISTORY, Some(request)).await, node.name) };
    let mut responses = futures::stream::iter(nodes).map(read).buffer_unordered(MAX_CONCURRENT_HOSTS);
    let (mut sum, mut missing) = (HostHistory::default(), BTreeMap::new());
    while let Some((response, name)) = responses.next().await {
        match response {
            Ok(history) => sum.add_host(history),
            Err(reason) => drop(missing.insert(name, reason)),
        }
    }
    let start = |interval: u32| Timestamp(u64::from(interval) * u64::from(resolution.seconds()) * 1000);
    let points = sum.intervals.into_iter().map(|(at, totals)| UsagePoint { time: start(at), usage: totals.rates() });
    let services = sum.services.into_iter().map(|(service, totals)| ServiceUsage { service, usage: totals.rates() });
    Ok(UsageHistoryView {
        since: start(first),
        until,
        step_seconds: resolution.seconds(),
        points: points.collect(),
        services: services.collect(),
        missing,
    })
}
