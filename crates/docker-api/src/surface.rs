//! Pure. Errors for routes without a handler: unsupported Docker routes, and unknown ones.

use axum::http::Method;

use crate::error::ApiError;

/// Docker routes that are not implemented yet. In the patterns, `{}` matches one path component, and `{..}` matches one
/// or more.
const NOT_YET: &[(&str, &[&str])] = &[
    ("GET", &["images/{..}/attestations", "plugins", "plugins/privileges", "plugins/{..}/json"]),
    ("PUT", &["volumes/{}"]),
    (
        "POST",
        &[
            "build/cancel",
            "plugins/create",
            "plugins/pull",
            "plugins/{..}/disable",
            "plugins/{..}/enable",
            "plugins/{..}/push",
            "plugins/{..}/set",
            "plugins/{..}/upgrade",
        ],
    ),
    ("DELETE", &["plugins/{..}"]),
];

/// The error for a request that has no handler. `path` excludes the version.
pub fn refusal(method: &Method, path: &str) -> ApiError {
    let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
    let known = NOT_YET
        .iter()
        .filter(|(name, _)| *name == method.as_str())
        .flat_map(|(_, patterns)| patterns.iter())
        .find(|pattern| matches(&pattern.split('/').collect::<Vec<_>>(), &parts));
    if let Some(pattern) = known {
        let route = format!("{method} /{}", pattern.replace("{..}", "{name}").replace("{}", "{id}"));
        return ApiError::NotSupported { what: route };
    }
    ApiError::PageNotFound
}

fn matches(pattern: &[&str], parts: &[&str]) -> bool {
    match (pattern.split_first(), parts.split_first()) {
        (None, None) => true,
        (Some((&"{..}", rest)), Some((part, others))) => {
            !part.is_empty() && (matches(rest, others) || matches(pattern, others))
        }
        (Some((&"{}", rest)), Some((part, others))) => !part.is_empty() && matches(rest, others),
        (Some((word, rest)), Some((part, others))) => word == part && matches(rest, others),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_route_has_its_error() {
        let text = |method: Method, path: &str| refusal(&method, path).to_string();
        assert_eq!(text(Method::POST, "/build/cancel"), "POST /build/cancel is not supported by this daemon yet");
        assert_eq!(
            text(Method::POST, "/plugins/docker.io/library/web/push"),
            "POST /plugins/{name}/push is not supported by this daemon yet"
        );
        for (method, path) in [
            (Method::GET, "/"),
            (Method::GET, "/containers"),
            (Method::GET, "/containers//changes"),
            (Method::POST, "/_ping"),
            (Method::GET, "/images/x/push"),
            (Method::DELETE, "/images/"),
        ] {
            assert!(matches!(refusal(&method, path), ApiError::PageNotFound), "{path}");
        }
    }
}
