//! All routes. Servers mount these patterns, and the client fills them in.

use stack_model::access::Right;

/// The name in every controller's certificate, in addition to its node name.
pub const CONTROLLER_SERVER_NAME: &str = "controller.stack";

/// The name in a node's certificate. It identifies the node independently of its address.
#[must_use]
pub fn node_server_name(node: stack_model::NodeId) -> String {
    format!("{node}.node.stack")
}

/// Who may call a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// Any peer that can reach the port. Used for joining, which is protected by a token.
    Anyone,
    /// Operators, and any user with access to the local socket.
    Operator,
    /// Any user with access to the local socket.
    Local,
    /// A node, acting on its own behalf.
    Node,
    /// Any host of the cluster.
    Member,
    /// A node acting on its own behalf, even with an expired certificate.
    Renewing,
    /// Controllers, on behalf of operators that they have authenticated.
    Controller,
}

/// What an operator needs for a route. The stack is that of the object in the path. Without one, the right on any stack is enough, and
/// the operation filters its results or checks its objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Any valid credential.
    SignedIn,
    OnStack(Right),
    /// The right on all stacks.
    OnCluster(Right),
}

/// One route.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    /// `GET`, `PUT`, …
    pub method: &'static str,
    /// The path, with `{name}` parameters in axum syntax.
    pub path: &'static str,
    /// Who may call it.
    pub caller: Caller,
    /// What a [`Caller::Operator`] needs.
    pub permission: Permission,
    /// The name of its constant.
    pub name: &'static str,
    /// A one-line description.
    pub summary: &'static str,
    /// The schema of the request body.
    pub request: Option<&'static str>,
    /// The schema of the response; a `[]` suffix means a list.
    pub response: Option<&'static str>,
}

mod table;

pub use self::table::*;

/// All routes, in the order of the document.
pub fn all() -> impl Iterator<Item = &'static Route> {
    GENERAL.iter().chain(OF_TASKS).chain(OF_CHANGES).chain(OF_ACCESS).chain(OF_UPGRADES).chain(OF_MONITORING)
}

/// The path with its `{names}` replaced in order, each percent-encoded.
#[must_use]
pub fn fill(path: &str, values: &[&str]) -> String {
    let mut filled = String::with_capacity(path.len() + 32);
    let mut values = values.iter();
    let mut rest = path;
    while let Some((before, after)) = rest.split_once('{') {
        filled.push_str(before);
        let Some((name, tail)) = after.split_once('}') else { break };
        match values.next() {
            Some(value) => filled.push_str(&encode(value)),
            None => filled.push_str(name),
        }
        rest = tail;
    }
    filled.push_str(rest);
    filled
}

/// Percent-encodes everything but RFC 3986's unreserved characters.
#[must_use]
pub fn encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~') {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// The inverse of [`encode`]. Invalid input is returned unchanged.
#[must_use]
pub fn decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let escaped = after.get(..2).filter(|_| first == b'%').and_then(|digits| std::str::from_utf8(digits).ok());
        match escaped.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_escape_its_path_segment() {
        assert_eq!(encode("a/b:1 é"), "a%2Fb%3A1%20%C3%A9");
        assert_eq!(decode("a%2Fb%3A1%20%C3%A9"), "a/b:1 é");
        assert_eq!(decode("100%, %zz"), "100%, %zz");
        assert_eq!(fill(SET_REGISTRY.path, &["a/../b:1"]), "/v1/registries/a%2F..%2Fb%3A1");
        assert_eq!(fill(NODE_IMAGE_LOAD.path, &["n1"]), "/v1/nodes/n1/images/load");
    }
}
