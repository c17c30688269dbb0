//! The REST interface of controllers: one router, served over mutual TLS and on the local socket.

mod backup;
mod builds;
mod changes;
mod cluster;
mod cluster_images;
mod doctor;
mod doctor_volumes;
mod error;
mod events;
mod extract;
mod files;
pub mod guard;
mod history;
mod images;
mod internal;
pub mod listener;
mod networks;
mod nodes;
mod old_state;
mod one_off;
mod plan_view;
mod registry;
mod roles;
mod session;
mod sharing;
mod shipping;
mod signed;
mod speaker;
mod stacks;
mod standby;
mod task_streams;
mod tasks;
mod unread_body;
mod usage;
mod views;
mod volume_backups;
mod volume_data;
mod volumes;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use stack_api::routes::{self, Caller, Route};
use stack_routing::{MethodRouter, delete, get, patch, post, put};

pub use self::error::Failure;
pub use self::extract::RequestId;
use self::extract::at_most;
pub use self::images::{ImageResolver, ResolveImageError};
pub use self::signed::{KeptContent, Verified};
use crate::control::Control;
use crate::store::{self, Store};

/// Bodies of ordinary requests may have so many bytes; those of a deploy, which brings secrets along, as many as a command.
const MAX_BODY: usize = 4 * 1024 * 1024;

/// What handlers need.
#[derive(Clone)]
pub(crate) struct Context {
    pub store: Store,
    pub resolver: Arc<dyn ImageResolver>,
    pub control: Control,
    pub verified: Verified,
}

/// All routes of a controller.
pub(crate) fn router(context: Context) -> Router {
    let old = Context { store: context.store.with_old_reads(), ..context.clone() };
    let old = old_state::Old::new(context.store.clone(), for_callers(old));
    let internal = Router::new()
        .route(store::PROPOSE, post(internal::propose).layer(DefaultBodyLimit::max(store::MAX_COMMAND)))
        .route(store::READ_INDEX, post(internal::read_index));
    let raft = context.store.raft_router();
    let between_controllers = guard::protect(
        internal.with_state(context.clone()).merge(raft),
        Caller::Controller,
        Some(context.store.clone()),
    );
    let routes = for_callers(context).layer(axum::middleware::from_fn_with_state(old, old_state::answer));
    routes.merge(between_controllers)
}

/// The routes of the table.
fn for_callers(context: Context) -> Router {
    let mut router = Router::new();
    let mut mount = |route: Route, handler: MethodRouter<Context>| {
        let gate = guard::Gate { caller: route.caller, store: Some(context.store.clone()) };
        let handler = handler.route_layer(axum::middleware::from_fn_with_state(gate, guard::admit));
        router = std::mem::take(&mut router).route(route.path, handler);
    };
    mount(routes::JOIN, post(cluster::join));
    mount(routes::CERTIFICATE, post(cluster::renew));
    mount(routes::OPERATORS, post(cluster::operator));
    mount(routes::CLUSTER, get(cluster::show));
    mount(routes::CLUSTER_BACKUP, get(backup::backup));
    mount(routes::CONFIRM_UPGRADE, post(backup::confirm_upgrade));
    mount(routes::TOKENS, get(cluster::tokens));
    mount(routes::ROTATE_TOKEN, post(cluster::rotate));
    mount(routes::STACKS, get(stacks::list));
    mount(routes::STACK, get(stacks::inspect));
    mount(routes::DEPLOY, put(stacks::deploy).layer(at_most(store::MAX_COMMAND)));
    mount(routes::EDIT_STACK, patch(changes::edit).layer(at_most(store::MAX_COMMAND)));
    mount(routes::REMOVE_STACK, delete(stacks::remove));
    mount(routes::PREVIEW_MOUNT, post(shipping::preview).layer(at_most(stack_model::shipping::MAX_LISTING_BYTES)));
    mount(routes::PLAN, post(stacks::plan).layer(at_most(store::MAX_COMMAND)));
    mount(routes::STACK_STATUS, get(stacks::status));
    mount(routes::SERVICES, get(stacks::services));
    mount(routes::NODES, get(nodes::list));
    mount(routes::NODE, get(nodes::inspect));
    mount(routes::UPDATE_NODE, patch(nodes::update));
    mount(routes::SET_ROLE, put(roles::set));
    mount(routes::REMOVE_NODE, delete(nodes::remove));
    mount(routes::NODE_IMAGES, get(nodes::images));
    mount(routes::NODE_IMAGE_LOAD, post(nodes::image_load).layer(DefaultBodyLimit::disable()));
    mount(routes::NODE_IMAGE_IMPORT, post(nodes::image_import).layer(DefaultBodyLimit::disable()));
    mount(routes::NODE_IMAGE_PULL, post(nodes::image_pull));
    mount(routes::NODE_IMAGE_REMOVE, delete(nodes::image_remove));
    mount(routes::NETWORKS, get(networks::list));
    mount(routes::NETWORK, get(networks::inspect));
    mount(routes::PUT_NETWORK, put(networks::put));
    mount(routes::REMOVE_NETWORK, delete(networks::remove));
    mount(routes::VOLUMES, get(volumes::list));
    mount(routes::FORGET_VOLUME, delete(volumes::forget));
    mount(routes::VOLUME, get(volumes::inspect));
    mount(routes::REMOVE_VOLUME, delete(volumes::remove));
    mount(routes::BACKUP_VOLUME, get(volume_data::backup));
    mount(routes::RESTORE_VOLUME, put(volume_data::restore).layer(DefaultBodyLimit::disable()));
    mount(routes::MOVE_VOLUME, post(volume_data::begin_move));
    mount(routes::PROMOTE_VOLUME, post(standby::promote));
    mount(routes::VOLUME_BACKUPS, get(volume_backups::list));
    mount(routes::RUN_BACKUP, post(volume_backups::run));
    mount(routes::VOLUME_BACKUP, get(volume_backups::read));
    mount(routes::VERIFY_BACKUP, post(volume_backups::verify).layer(DefaultBodyLimit::disable()));
    mount(routes::UNUSED_VOLUMES, get(volumes::unused));
    mount(routes::SECRETS, get(files::secrets));
    mount(routes::SECRET, get(files::secret));
    mount(routes::CREATE_SECRET, post(files::create_secret));
    mount(routes::LABEL_SECRET, patch(files::label_secret));
    mount(routes::REMOVE_SECRET, delete(files::remove_secret));
    mount(routes::CONFIGS, get(files::configs));
    mount(routes::CONFIG, get(files::config));
    mount(routes::CREATE_CONFIG, post(files::create_config));
    mount(routes::LABEL_CONFIG, patch(files::label_config));
    mount(routes::REMOVE_CONFIG, delete(files::remove_config));
    mount(routes::NODE_IMAGE_PRUNE, post(nodes::image_prune));
    mount(routes::NODE_IMAGE_HISTORY, get(nodes::image_history));
    mount(routes::NODE_IMAGE_CHECK, post(nodes::image_check));
    mount(
        routes::NODE_BUILD_CONTEXT,
        builds::forwarded(routes::HOST_BUILD_CONTEXT.path).layer(DefaultBodyLimit::disable()),
    );
    mount(routes::NODE_BUILD_CACHE, get(builds::cache));
    mount(routes::NODE_BUILD_PRUNE, builds::forwarded(routes::HOST_BUILD_PRUNE.path));
    mount(
        routes::NODE_BUILD_FILES,
        builds::forwarded(routes::HOST_BUILD_FILES.path).layer(DefaultBodyLimit::disable()),
    );
    mount(routes::NODE_BUILD, post(builds::build).layer(at_most(builds::MOST)));
    mount(routes::NODE_BUILD_AGENT, builds::forwarded(routes::HOST_BUILD_AGENT.path));
    mount(routes::IMAGES, get(cluster_images::list));
    mount(routes::KEPT_IMAGES, post(builds::kept));
    mount(routes::REMOVE_IMAGE, delete(cluster_images::remove));
    mount(routes::PRUNE_IMAGES, post(cluster_images::prune));
    mount(routes::IMAGE_TOKENS, get(cluster_images::tokens));
    mount(routes::CREATE_IMAGE_TOKEN, post(cluster_images::create_token));
    mount(routes::REMOVE_IMAGE_TOKEN, delete(cluster_images::remove_token));
    mount(routes::TRUST, get(cluster_images::trust));
    mount(routes::SET_TRUST, put(cluster_images::set_trust));
    mount(routes::REMOVE_TRUST, delete(cluster_images::remove_trust));
    mount(routes::REGISTRIES, get(cluster::registries));
    mount(routes::SET_REGISTRY, put(cluster::set_registry));
    mount(routes::REMOVE_REGISTRY, delete(cluster::remove_registry));
    mount(routes::DOCTOR, post(doctor::examine));
    mount(routes::NODE_REGISTER, post(session::register));
    mount(routes::NODE_ROLE, post(roles::certify));
    mount(routes::NODE_LEAVE, post(nodes::leave));
    mount(routes::NODE_HEARTBEAT, post(session::heartbeat));
    mount(routes::NODE_ASSIGNMENT, get(session::assignment));
    mount(routes::NODE_NETWORKS, post(session::networks));
    mount(routes::NODE_GUESTS, post(session::guests));
    mount(routes::NODE_ALL_NETWORKS, get(session::all_networks));
    mount(routes::NODE_IMAGE_SOURCES, post(sharing::answer));
    mount(routes::NODE_COPIES, post(sharing::copies));
    mount(routes::NODE_REGISTRY, post(registry::answer));
    mount(routes::NODE_RECONCILE, post(session::reconcile).layer(at_most(64 * 1024 * 1024)));
    mount(routes::NODE_REPORT, post(session::report).layer(at_most(64 * 1024 * 1024)));
    one_off::mount(&mut mount);
    task_streams::mount(&mut mount);
    tasks::mount(&mut mount);
    mount(routes::USAGE, get(usage::all));
    changes::mount(&mut mount);
    mount(routes::OPENAPI, get(cluster::openapi));
    router.layer(at_most(MAX_BODY)).with_state(context)
}
