//! Pure. `x-stack-docker-socket`: exposes the host's Docker API to a task.

use std::path::Path;

use stack_model::spec::{Mount, MountSource};
use stack_model::swarm::{DEFAULT_SOCKETS, READ_ONLY_SOCKET, SOCKET};

use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};
use crate::tree::Node;

pub(super) const KEY: &str = "x-stack-docker-socket";

/// Points all mounts of the Docker socket at the selected socket. A service without such a mount gets one at the usual
/// path.
pub(super) fn give(service: &Fields<'_>, mounts: &mut Vec<Mount>, journal: &mut Journal) {
    let Some(choice) = service.node(KEY).and_then(Node::as_text) else { return };
    let source = MountSource::Bind {
        path: if choice == "read-write" { SOCKET } else { READ_ONLY_SOCKET }.to_owned(),
        create_host_path: false,
        propagation: None,
        non_recursive: false,
        writable_below: false,
        relabel: None,
    };
    let is_socket = |mount: &Mount| {
        let MountSource::Bind { path, .. } = &mount.source else { return false };
        DEFAULT_SOCKETS.iter().chain([&SOCKET, &READ_ONLY_SOCKET]).any(|socket| Path::new(path) == Path::new(socket))
    };
    let [usual, _] = DEFAULT_SOCKETS;
    if mounts.iter().any(is_socket) {
        for mount in mounts.iter_mut().filter(|mount| is_socket(mount)) {
            (mount.source, mount.read_only) = (source.clone(), true);
        }
    } else if mounts.iter().any(|mount| DEFAULT_SOCKETS.contains(&mount.target.as_str())) {
        let text = format!("`{KEY}` needs `{usual}`, but `volumes` mounts something else there");
        let problem = Problem::new(Code::Conflict, service.key_place(KEY), &service.path.key(KEY), text);
        journal.push(problem.hint("remove one of the two"));
    } else {
        mounts.push(Mount { target: usual.to_owned(), read_only: true, source });
    }
}
