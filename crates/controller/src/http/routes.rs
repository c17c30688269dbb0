//! The REST adapter: binds each route of a controller to an operation of the service layer. The compiler checks every line against
//! the route table.

use axum::Json;
use axum::extract::Path;
use stack_api::operation::Operation;
use stack_api::routes::operations as api;
use stack_model::shipping::MAX_LISTING_BYTES;
use stack_routing::{Endpoint, handle};
use stack_store::MAX_COMMAND;

use super::extract::{Body, FrameStream, Headers, Named, Query, Raw, Timeout, Upload};
use super::node_auth::{OwnBody, OwnQuery};
use crate::service::{
    Context, alerts, audit, backup, builds, bundle, ca, changes, cluster, cluster_images, doctor, events, history,
    ingress, jobs, networks, nodes, one_off, proxy, rebalance, registry, releases, roles, secrets, session, sharing,
    shipping, silent_nodes, stacks, standby, task_streams, tasks, upgrades, usage, usage_history, users,
    volume_backups, volume_data, volumes,
};

/// The body limit for build requests, which include the Dockerfile and secrets.
const MAX_BUILD_BYTES: usize = 32 * 1024 * 1024;
const MAX_REPORT_BYTES: usize = 64 * 1024 * 1024;

/// `stream!(ROUTE => operation(constants), Extractor(value)…)`: the operation gets the context, the constants and the values.
macro_rules! stream {
    ($route:ident => $($operation:ident)::+ $(($constant:expr))? $(, $extractor:ident($value:ident))*) => {
        handle(api::$route, |context: Context $(, $extractor($value))*| async move {
            $($operation)::+(&context $(, $constant)? $(, $value)*).await
        })
    };
}

/// Like `stream!`, for a JSON response.
macro_rules! json {
    ($route:ident => $($operation:ident)::+ $(($constant:expr))? $(, $extractor:ident($value:ident))*) => {
        handle(api::$route, |context: Context $(, $extractor($value))*| async move {
            $($operation)::+(&context $(, $constant)? $(, $value)*).await.map(Json)
        })
    };
}

/// Forwards a request unchanged, so both routes must have the same types.
fn forward<Q: 'static, B: 'static, R: 'static>(public: Operation<Q, B, R>, host: Operation<Q, B, R>) -> Endpoint<()> {
    handle(public, move |context: Context, Named(node): Named<String>, Raw(request)| async move {
        proxy::to_node(&context, host, &node, request).await
    })
}

pub(super) fn all() -> impl Iterator<Item = Endpoint<()>> {
    [
        membership(),
        access(),
        stacks_and_tasks(),
        nodes_and_images(),
        networks_and_volumes(),
        secrets_and_configs(),
        monitoring(),
        sessions(),
    ]
    .into_iter()
    .flatten()
}

fn membership() -> Vec<Endpoint<()>> {
    vec![
        json!(JOIN => cluster::join, Body(body)),
        json!(JOIN_PROBE => crate::service::nat::probe, Body(body)),
        json!(CERTIFICATE => cluster::renew, Body(body)),
        json!(OPERATORS => users::export, Body(body)),
        json!(CLUSTER => cluster::show),
        json!(CLUSTER_BACKUP => backup::backup),
        json!(CONFIRM_UPGRADE => backup::confirm_upgrade),
        json!(UPGRADE => upgrades::show),
        json!(CHECK_UPGRADE => upgrades::check, Body(body)),
        json!(BEGIN_UPGRADE => upgrades::begin, Body(body)),
        json!(ABORT_UPGRADE => upgrades::abort),
        forward(api::NODE_PROGRAM, api::HOST_PROGRAM),
        json!(TOKENS => cluster::tokens),
        json!(ROTATE_TOKEN => cluster::rotate, Named(role)),
        json!(DOCTOR => doctor::examine),
        stream!(EVENTS => events::read, Query(query)),
        handle(api::OPENAPI, async || Json(stack_api::openapi::document())),
    ]
}

fn access() -> Vec<Endpoint<()>> {
    use stack_model::access::UserKind::{Certificate, Token};
    vec![
        json!(CALLER => users::caller),
        json!(RENEW_OPERATOR => users::renew, Body(body)),
        json!(USERS => users::list(Certificate)),
        json!(ADD_USER => users::add, Named(name), Body(body)),
        json!(REMOVE_USER => users::remove, Named(name), Query(query)),
        json!(SET_GRANT => users::set_grant, Named(name), Body(body)),
        json!(REMOVE_GRANT => users::remove_grant, Named(name), Query(query)),
        json!(REVOKE_LEGACY => users::revoke_legacy),
        json!(ACCESS_TOKENS => users::list(Token)),
        json!(CREATE_ACCESS_TOKEN => users::create_token, Named(name), Body(body)),
        json!(REMOVE_ACCESS_TOKEN => users::remove_token, Named(name)),
        json!(TEMPORARY_TOKEN => cluster::rotate_to_temporary, Named(role), Body(body)),
        json!(OWNERS => users::owners),
        json!(SET_OWNER => users::set_owner, Body(body)),
        json!(AUDIT => audit::query, Query(query)),
        json!(CA => ca::show),
        json!(ROTATE_CA => ca::rotate),
    ]
}

fn stacks_and_tasks() -> Vec<Endpoint<()>> {
    vec![
        json!(STACKS => stacks::list),
        json!(STACK => stacks::inspect, Named(name)),
        json!(DEPLOY => stacks::deploy, Named(name), Timeout(deadline), Body(body)).max_body(MAX_COMMAND),
        json!(AUTHORIZE => stacks::authorize, Named(name), Body(body)).max_body(MAX_COMMAND),
        json!(PLAN => stacks::plan, Named(name), Timeout(deadline), Body(body)).max_body(MAX_COMMAND),
        json!(EDIT_STACK => changes::edit, Named(name), Timeout(deadline), Body(body)).max_body(MAX_COMMAND),
        json!(REMOVE_STACK => stacks::remove, Named(name)),
        json!(PREVIEW_MOUNT => shipping::preview, Named(name), Body(body)).max_body(MAX_LISTING_BYTES),
        json!(STACK_SILENT_NODES => silent_nodes::of_stack, Named(name)),
        json!(STACK_STATUS => stacks::status, Named(name), Query(query)),
        json!(STACK_HISTORY => history::list, Named(name)),
        json!(ROLLBACK => history::rollback, Named(name), Query(query), Body(body)),
        json!(STACK_DIFF => history::diff, Named(name), Query(query)),
        json!(RELEASE => stacks::release, Named(name), Timeout(deadline), Body(body)).max_body(MAX_COMMAND),
        json!(ROLLOUT => releases::control_rollout, Named(name), Body(body)),
        json!(LOCK => releases::lock, Named(name), Body(body)),
        json!(UNLOCK => releases::unlock, Named(name)),
        json!(JOBS => jobs::list, Query(query)),
        json!(RUN_JOB => jobs::run, Body(body)),
        json!(SERVICES => stacks::services, Query(query)),
        json!(SCALE => changes::scale, Body(body)),
        json!(REBALANCE => rebalance::begin, Body(body)),
        json!(TASK_MOVES => rebalance::unfinished),
        json!(RESTART => changes::restart, Body(body)),
        json!(STOP => changes::set_stopped(true), Body(body)),
        json!(START => changes::set_stopped(false), Body(body)),
        json!(TASKS => tasks::list, Query(query)),
        json!(TASK => tasks::inspect, Named(id)),
        json!(USAGE => usage::all),
        stream!(TASK_LOGS => tasks::logs, Named(id), Raw(request)),
        stream!(TASK_EXEC => task_streams::exec, Named(id), FrameStream(frames)),
        stream!(TASK_ATTACH => task_streams::attach, Named(id), FrameStream(frames)),
        stream!(TASK_FORWARD => task_streams::forward, Named(id), FrameStream(frames)),
        stream!(TASK_PATH => task_streams::path, Named(id), Raw(request)),
        stream!(TASK_FILES => task_streams::files, Named(id), Query(query), Raw(request)),
        stream!(TASK_PUT_FILES => task_streams::put_files, Named(id), Query(query), Upload(request)),
        stream!(RUN => one_off::run, Named(stack), FrameStream(frames)),
    ]
}

fn nodes_and_images() -> Vec<Endpoint<()>> {
    vec![
        json!(NODES => nodes::list),
        json!(NODE => nodes::inspect, Named(node)),
        json!(UPDATE_NODE => nodes::update, Named(node), Body(body)),
        json!(EVICTIONS => nodes::evictions, Named(node)),
        json!(SET_ROLE => roles::set, Named(node), Body(body)),
        json!(REMOVE_NODE => nodes::remove, Named(node), Query(query)),
        json!(NODE_IMAGES => nodes::images, Named(node)),
        forward(api::NODE_IMAGE_LOAD, api::HOST_IMAGE_LOAD),
        forward(api::NODE_IMAGE_IMPORT, api::HOST_IMAGE_IMPORT),
        forward(api::NODE_IMAGE_REMOVE, api::HOST_IMAGE_REMOVE),
        forward(api::NODE_IMAGE_PRUNE, api::HOST_IMAGE_PRUNE),
        forward(api::NODE_IMAGE_HISTORY, api::HOST_IMAGE_HISTORY),
        stream!(NODE_IMAGE_PULL => nodes::pull_image, Named(node), Headers(headers), Body(body)),
        stream!(NODE_IMAGE_CHECK => nodes::check_images, Named(node), Headers(headers), Body(body)),
        forward(api::NODE_BUILD_CONTEXT, api::HOST_BUILD_CONTEXT),
        forward(api::NODE_BUILD_FILES, api::HOST_BUILD_FILES),
        forward(api::NODE_BUILD_AGENT, api::HOST_BUILD_AGENT),
        forward(api::NODE_BUILD_CACHE, api::HOST_BUILD_CACHE),
        forward(api::NODE_BUILD_PRUNE, api::HOST_BUILD_PRUNE),
        stream!(NODE_BUILD => builds::build, Named(node), Headers(headers), Body(body)).max_body(MAX_BUILD_BYTES),
        json!(IMAGES => cluster_images::list),
        json!(KEPT_IMAGES => builds::kept, Body(body)),
        json!(REMOVE_IMAGE => cluster_images::remove, Query(query)),
        json!(PRUNE_IMAGES => cluster_images::prune, Body(body)),
        json!(IMAGE_TOKENS => cluster_images::tokens),
        json!(CREATE_IMAGE_TOKEN => cluster_images::create_token, Named(name), Body(body)),
        json!(REMOVE_IMAGE_TOKEN => cluster_images::remove_token, Named(name)),
        json!(TRUST => cluster_images::trust),
        json!(SET_TRUST => cluster_images::set_trust, Named(name), Body(body)),
        json!(REMOVE_TRUST => cluster_images::remove_trust, Named(name)),
        json!(INGRESS => ingress::show, Query(query)),
        json!(INGRESS_LOG => ingress::access_log, Query(query)),
        json!(SET_INGRESS => ingress::set_settings, Body(body)),
        json!(SET_ACME => ingress::set_account, Body(body)),
        json!(SET_INGRESS_DNS => ingress::set_dns, Body(body)),
        json!(REMOVE_INGRESS_DNS => ingress::remove_dns),
        json!(START_MAINTENANCE => ingress::start_maintenance, Named(host), Body(body)),
        json!(END_MAINTENANCE => ingress::end_maintenance, Named(host)),
        json!(RENEW_CERTIFICATE => ingress::renew, Named(host)),
        json!(REGISTRIES => cluster::registries),
        json!(SET_REGISTRY => cluster::set_registry, Named(registry), Body(body)),
        json!(REMOVE_REGISTRY => cluster::remove_registry, Named(registry)),
    ]
}

fn networks_and_volumes() -> Vec<Endpoint<()>> {
    vec![
        json!(NETWORKS => networks::list),
        json!(NETWORK => networks::inspect, Named(name)),
        json!(SET_ENCRYPTION => networks::set_encryption, Body(body)),
        json!(END_CONVERSION => networks::end_conversion, Body(body)),
        json!(PUT_NETWORK => networks::put, Named(name), Body(body)),
        json!(REMOVE_NETWORK => networks::remove, Named(name)),
        json!(VOLUMES => volumes::list, Query(query)),
        json!(VOLUME => volumes::inspect, Named(name)),
        json!(FORGET_VOLUME => volumes::forget, Named(name)),
        json!(ACCEPT_VOLUME_LOSS => volumes::accept_loss, Path(names)),
        json!(REMOVE_VOLUME => volumes::remove, Named(name), Query(query)),
        json!(UNUSED_VOLUMES => volumes::unused),
        stream!(BACKUP_VOLUME => volume_data::backup, Named(name), Query(query), Headers(headers)),
        json!(RESTORE_VOLUME => volume_data::restore, Named(name), Query(query), Upload(request)),
        json!(MOVE_VOLUME => volume_data::begin_move, Named(name), Body(body)),
        json!(PROMOTE_VOLUME => standby::promote, Named(name), Body(body)),
        json!(VOLUME_BACKUPS => volume_backups::list, Named(name), Query(query)),
        json!(RUN_BACKUP => volume_backups::run, Named(name)),
        stream!(VOLUME_BACKUP => volume_backups::read, Path(names), Query(query)),
        stream!(VERIFY_BACKUP => volume_backups::verify, Upload(request)),
    ]
}

fn secrets_and_configs() -> Vec<Endpoint<()>> {
    use stack_model::FileKind::{Config, Secret};
    vec![
        json!(SECRETS => secrets::list(Secret)),
        json!(SECRET => secrets::inspect(Secret), Named(name)),
        json!(CREATE_SECRET => secrets::create(Secret), Named(name), Body(body)),
        json!(UPDATE_SECRET => secrets::update(Secret), Named(name), Body(body)),
        json!(LABEL_SECRET => secrets::label(Secret), Named(name), Body(body)),
        json!(REMOVE_SECRET => secrets::remove(Secret), Named(name)),
        json!(CONFIGS => secrets::list(Config)),
        json!(CONFIG => secrets::inspect(Config), Named(name)),
        json!(CREATE_CONFIG => secrets::create(Config), Named(name), Body(body)),
        json!(UPDATE_CONFIG => secrets::update(Config), Named(name), Body(body)),
        json!(LABEL_CONFIG => secrets::label(Config), Named(name), Body(body)),
        json!(REMOVE_CONFIG => secrets::remove(Config), Named(name)),
    ]
}

fn monitoring() -> Vec<Endpoint<()>> {
    vec![
        json!(STATUS => alerts::status),
        json!(ALERTS => alerts::list),
        json!(SET_ALERTS => alerts::set_settings, Body(body)),
        json!(SET_RECEIVER => alerts::set_receiver, Named(name), Body(body)),
        json!(REMOVE_RECEIVER => alerts::remove_receiver, Named(name)),
        json!(TEST_RECEIVER => alerts::test_receiver, Named(name)),
        json!(SILENCE => alerts::silence, Body(body)),
        json!(END_SILENCE => alerts::end_silence, Named(id)),
        json!(USAGE_HISTORY => usage_history::history, Query(query)),
        json!(BUNDLE => bundle::collect),
        json!(NODE_LOADS => usage_history::loads),
        json!(NODE_RESOURCES => alerts::report_resources, OwnBody(body)),
    ]
}

fn sessions() -> Vec<Endpoint<()>> {
    vec![
        json!(NODE_REGISTER => session::register, OwnBody(body)),
        json!(NODE_ROLE => roles::certify, OwnBody(body)),
        json!(NODE_LEAVE => nodes::leave, OwnBody(body)),
        json!(NODE_PAIRINGS => standby::renew, OwnBody(body)),
        json!(NODE_HEARTBEAT => session::heartbeat, Query(query), OwnBody(body)),
        json!(NODE_ASSIGNMENT => session::assignment, Timeout(deadline), OwnQuery(query)),
        json!(NODE_NETWORKS => session::networks, Timeout(deadline), OwnBody(body)),
        json!(NODE_INGRESS => ingress::document, Timeout(deadline), OwnBody(body)),
        json!(NODE_ACCESS => ca::document, Timeout(deadline), OwnBody(body)),
        json!(NODE_GUESTS => session::standalone, OwnBody(body)),
        json!(NODE_ALL_NETWORKS => session::all_networks, OwnQuery(query)),
        json!(NODE_IMAGE_SOURCES => sharing::respond, OwnBody(body)),
        json!(NODE_COPIES => sharing::copies, Timeout(deadline), OwnBody(body)),
        json!(NODE_REGISTRY => registry::respond, OwnBody(body)),
        json!(NODE_RECONCILE => session::reconcile, OwnBody(body)).max_body(MAX_REPORT_BYTES),
        json!(NODE_REPORT => session::report, OwnBody(body)).max_body(MAX_REPORT_BYTES),
    ]
}
