//! Pure. Traefik's middlewares, as options of a route.

use serde_json::{Value, json};

use super::{Configuration, Settings, is_true, setting};
use crate::import::{Draft, comma_separated, number, text};

/// Chains can form a loop.
const MAX_MIDDLEWARES: usize = 100;
/// Settings of `headers` that stand for one response header. Those with a value here are booleans.
const RESPONSE_HEADERS: [(&str, &str, Option<&str>); 10] = [
    ("framedeny", "x-frame-options", Some("DENY")),
    ("contenttypenosniff", "x-content-type-options", Some("nosniff")),
    ("browserxssfilter", "x-xss-protection", Some("1; mode=block")),
    ("customframeoptionsvalue", "x-frame-options", None),
    ("custombrowserxssvalue", "x-xss-protection", None),
    ("contentsecuritypolicy", "content-security-policy", None),
    ("contentsecuritypolicyreportonly", "content-security-policy-report-only", None),
    ("referrerpolicy", "referrer-policy", None),
    ("featurepolicy", "feature-policy", None),
    ("permissionspolicy", "permissions-policy", None),
];

/// The settings of one middleware that are not translated yet.
struct Unread {
    kind: String,
    settings: Settings,
}

impl Unread {
    fn take(&mut self, key: &str) -> Option<String> {
        self.settings.remove(&format!("{}.{key}", self.kind))
    }

    fn flag(&mut self, key: &str) -> bool {
        self.take(key).is_some_and(|value| is_true(&value))
    }

    fn list(&mut self, key: &str) -> Option<Value> {
        self.take(key).map(|list| comma_separated(&list).into())
    }

    /// For settings that make no difference here.
    fn skip(&mut self, keys: &[&str]) {
        keys.iter().for_each(|key| drop(self.take(key)));
    }
}

pub(super) fn apply_all(configuration: &Configuration<'_>, protocol: &str, list: &str, route: &mut Draft) {
    let mut pending: Vec<&str> = comma_separated(list).into_iter().rev().collect();
    for _ in 0..MAX_MIDDLEWARES {
        let Some(name) = pending.pop() else { return };
        let Some((_, settings)) = configuration.get(protocol, "middlewares", name) else {
            route.gaps.push(format!("the middleware `{name}`, which no label in these files defines"));
            route.has_unknown_middleware = true;
            continue;
        };
        let kind = settings.keys().next_back().and_then(|key| key.split('.').next()).unwrap_or_default().to_owned();
        let mut unread = Unread { kind, settings: settings.clone() };
        pending.extend(settings.get("chain.middlewares").into_iter().flat_map(|list| comma_separated(list)).rev());
        match apply(configuration, name, &mut unread, route) {
            Some(()) => route
                .gaps
                .extend(unread.settings.keys().map(|key| format!("{} of the middleware `{name}`", setting(key)))),
            None => {
                route.has_unknown_middleware |= !unread.kind.starts_with("redirect");
                route.gaps.push(format!("the middleware `{name}` ({})", unread.kind));
            }
        }
    }
    route.gaps.push("its middlewares form a loop".to_owned());
}

fn apply(configuration: &Configuration<'_>, name: &str, unread: &mut Unread, route: &mut Draft) -> Option<()> {
    match unread.kind.as_str() {
        "chain" => unread.skip(&["middlewares"]),
        "retry" => unread.skip(&["attempts", "initialinterval"]),
        "redirectscheme" => {
            (unread.take("scheme")? == "https").then_some(())?;
            route.redirects_to_https = true;
            (route.get("tls") != "none").then_some(())?;
            unread.take("port").is_none_or(|port| port == "443").then_some(())?;
            unread.skip(&["permanent"]);
        }
        "redirectregex" => {
            let rule = json!({"url": unread.take("regex")?, "to": unread.take("replacement")?, "permanent": unread.flag("permanent")});
            route.redirects_to_https |= is_upgrade(&rule);
            let login = ["basic_auth", "forward_auth"]
                .into_iter()
                .find(|key| route.keys.contains_key(*key) && !is_upgrade(&rule));
            route.gaps.extend(
                login.map(|key| format!("the order of its middlewares: here, `redirects` applies before `{key}`")),
            );
            (!route.keys.contains_key("rewrites") && !route.keys.contains_key("strip_path")).then_some(())?;
            route.keys.entry("redirects").or_insert(json!([])).as_array_mut()?.push(rule);
        }
        "stripprefix" => {
            let prefixes = unread.take("prefixes").filter(|_| !route.keys.contains_key("rewrites"))?;
            let prefixes = comma_separated(&prefixes);
            // Traefik strips the first one that matches.
            let path = route.get("path");
            let may_match = |prefix: &&str| path.starts_with(prefix) || prefix.starts_with(path);
            if prefixes.iter().map(|prefix| prefix.trim_end_matches('/')).find(may_match) == Some(path) {
                route.set("strip_path", true);
            } else {
                route.set_rewrite(&format!("^(?:{})", prefixes.join("|").replace('.', "\\.").replace('+', "\\+")), "");
                route
                    .notes
                    .push(format!("`{}` gets no `X-Forwarded-Prefix` without a route for each prefix", route.service));
            }
            unread.skip(&["forceslash"]);
        }
        "addprefix" => route.set_rewrite("^", &unread.take("prefix")?),
        "replacepath" => route.set_rewrite("^.*", &unread.take("path")?),
        "replacepathregex" => {
            route.set_rewrite(&unread.take("regex")?, &unread.take("replacement")?);
            route.notes.push(format!("unlike in Traefik, `{name}` sees the path with its escapes, and so cannot block one; that needs a route with `allow`"));
        }
        "compress" => {
            route.set("compress", unread.settings.remove("compress").is_none_or(|value| value != "false"));
            unread.skip(&["minresponsebodybytes", "encodings", "defaultencoding"]);
        }
        "buffering" => {
            unread
                .take("maxrequestbodybytes")
                .filter(|size| size != "0")
                .into_iter()
                .for_each(|size| route.set("max_body_size", number(&size)));
            unread.skip(&["memrequestbodybytes", "memresponsebodybytes"]);
        }
        "ipallowlist" | "ipwhitelist" => route.set("allow", unread.list("sourcerange")?),
        "ratelimit" => {
            let (period, burst) =
                (unread.take("period").unwrap_or("1".to_owned()), unread.take("burst").unwrap_or("1".to_owned()));
            let period = if number(&period).is_number() { period + "s" } else { period };
            // 0 turns Traefik's limit off.
            let average = unread.take("average")?;
            if average != "0" {
                route.set(
                    "rate_limit",
                    json!({"requests": number(&average), "period": period, "burst": number(&burst)}),
                );
            }
        }
        "basicauth" => {
            let are_bcrypt = unread
                .take("users")
                .is_none_or(|users| comma_separated(&users).iter().all(|user| user.contains(":$2")));
            route.set_users(name, &format!("the middleware `{name}`"), are_bcrypt);
            if !unread.flag("removeheader") {
                route
                    .notes
                    .push("behind `basic_auth`, a task gets `X-Forwarded-User` instead of `Authorization`".to_owned());
            }
            unread.skip(&["usersfile", "realm"]);
        }
        "forwardauth" => {
            let earlier =
                ["request_headers", "strip_path", "rewrites"].into_iter().find(|key| route.keys.contains_key(*key));
            route.gaps.extend(
                earlier.map(|key| format!("the order of its middlewares: here, `{key}` applies after `forward_auth`")),
            );
            route.set("forward_auth", forward_auth(configuration, unread)?);
        }
        "headers" => {
            // A response passes the middlewares in reverse, so the first one has the last word.
            let earlier = route.keys.get("response_headers").and_then(Value::as_object).cloned().unwrap_or_default();
            headers(unread, route);
            earlier.into_iter().for_each(|(name, value)| route.nested("response_headers")[name] = value);
        }
        _ => return None,
    }
    Some(())
}

/// The rest of the pattern of a redirect that matches only `http://` URLs.
pub(super) fn plain_pattern(rule: &Value) -> Option<String> {
    let pattern = text(&rule["url"]).replace("\\/", "/");
    Some(pattern.trim_start_matches('^').strip_prefix("http://")?.trim_end_matches('$').to_owned())
}

/// Whether a redirect changes only the scheme, to HTTPS.
pub(super) fn is_upgrade(rule: &Value) -> bool {
    plain_pattern(rule).is_some_and(|rest| ["(.*)", "(.+)"].contains(&rest.as_str()))
        && ["https://$1", "https://${1}"].contains(&text(&rule["to"]).as_str())
}

fn forward_auth(configuration: &Configuration<'_>, unread: &mut Unread) -> Option<Value> {
    let address = unread.take("address")?;
    let rest = address.strip_prefix("http://")?;
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let path = path.strip_prefix('/').unwrap_or(path);
    let (host, port) = authority.split_once(':').unwrap_or((authority, "80"));
    let service = configuration
        .services
        .iter()
        .find(|service| service.name == host || text(&service.keys["container_name"]) == host)?;
    let mut auth = json!({"service": service.name, "port": number(port), "path": format!("/{path}")});
    unread.list("authresponseheaders").into_iter().for_each(|headers| auth["headers"] = headers);
    unread.skip(&["trustforwardheader", "maxresponsebodysize"]);
    Some(auth)
}

fn headers(unread: &mut Unread, route: &mut Draft) {
    for (key, header, constant) in RESPONSE_HEADERS {
        if let Some(value) = unread.take(key).filter(|value| constant.is_none() || is_true(value)) {
            route.nested("response_headers")[header] = constant.unwrap_or(&value).into();
        }
    }
    let flags = [("stsincludesubdomains", "; includeSubDomains"), ("stspreload", "; preload")];
    let flags: String = flags.into_iter().filter(|(key, _)| unread.flag(key)).map(|(_, text)| text).collect();
    if let Some(seconds) = unread.take("stsseconds").filter(|seconds| seconds != "0") {
        route.nested("response_headers")["strict-transport-security"] = format!("max-age={seconds}{flags}").into();
    }
    for (prefix, key) in
        [("headers.customrequestheaders.", "request_headers"), ("headers.customresponseheaders.", "response_headers")]
    {
        unread.settings.retain(|name, value| {
            name.strip_prefix(prefix).map(|header| route.nested(key)[header] = value.clone().into()).is_none()
        });
    }
    if let Some(origins) = unread.list("accesscontrolalloworiginlist") {
        // Without a list, Traefik permits only what browsers send without asking.
        let mut cors = json!({
            "origins": origins,
            "methods": unread.list("accesscontrolallowmethods").unwrap_or(json!(["GET"])),
            "headers": unread.list("accesscontrolallowheaders").unwrap_or(json!(["Accept"])),
            "credentials": unread.flag("accesscontrolallowcredentials"),
        });
        unread.list("accesscontrolexposeheaders").into_iter().for_each(|names| cors["expose_headers"] = names);
        unread.take("accesscontrolmaxage").into_iter().for_each(|seconds| cors["max_age"] = (seconds + "s").into());
        route.set("cors", cors);
    }
    unread.skip(&["addvaryheader", "forcestsheader", "hostsproxyheaders", "sslproxyheaders.x-forwarded-proto"]);
    if route.get("tls") != "none" {
        unread.skip(&["sslredirect", "sslhost"]);
    }
}
