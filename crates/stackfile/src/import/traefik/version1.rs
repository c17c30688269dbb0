//! Pure. Converts labels of Traefik 1 to those of its later versions.

use super::Settings;
use crate::import::comma_separated;

/// An unknown label of a frontend or backend stays with the router, whose route is then incomplete.
pub(super) fn convert(service: &str, labels: Settings) -> Settings {
    let (name, mut converted, mut middlewares) =
        (format!("{}-v1", service.to_ascii_lowercase().replace('.', "-")), Settings::new(), Vec::new());
    let mut middleware = |kind: &str, key: &str| {
        let id = format!("{name}-{kind}");
        middlewares.extend((!middlewares.contains(&id)).then(|| id.clone()));
        format!("http.middlewares.{id}.{kind}.{key}")
    };
    for (label, mut value) in labels {
        let label = match label.as_str() {
            "backend" | "backend.loadbalancer.swarm" | "backend.loadbalancer.method" => continue,
            "port" => format!("http.services.{name}.loadbalancer.server.port"),
            "protocol" => format!("http.services.{name}.loadbalancer.server.scheme"),
            "frontend.passhostheader" => format!("http.services.{name}.loadbalancer.passhostheader"),
            "backend.loadbalancer.stickiness" => format!("http.services.{name}.loadbalancer.sticky"),
            "frontend.auth.basic" | "frontend.auth.basic.users" => middleware("basicauth", "users"),
            "frontend.whitelist.sourcerange" => middleware("ipallowlist", "sourcerange"),
            "frontend.rule" => {
                let matchers = value.split(';').filter(|part| !part.trim().is_empty()).map(|part| {
                    let (mut matcher, arguments) = part.trim().split_once(':').unwrap_or((part, ""));
                    if matcher == "PathPrefixStrip" {
                        converted.insert(middleware("stripprefix", "prefixes"), arguments.to_owned());
                        matcher = "PathPrefix";
                    }
                    format!("{matcher}(`{}`)", comma_separated(arguments).join("`, `"))
                });
                value = matchers.collect::<Vec<_>>().join(" && ");
                format!("http.routers.{name}.rule")
            }
            other => match (other.strip_prefix("frontend.headers."), other.split_once('.')) {
                (Some(key), _) => middleware("headers", key),
                (None, Some(("frontend" | "backend", key))) => format!("http.routers.{name}.{key}"),
                (None, _) => label,
            },
        };
        converted.insert(label, value);
    }
    converted
        .extend((!middlewares.is_empty()).then(|| (format!("http.routers.{name}.middlewares"), middlewares.join(","))));
    converted
}
