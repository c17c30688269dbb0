//! Pure. The labels of caddy-docker-proxy.

use std::collections::BTreeMap;

use super::{Draft, Import, Service, text};

const BLOCKS: [&str; 3] = ["handle", "handle_path", "route"];

/// Without the numbers that order and separate directives, as in `0_header_1`.
fn directive(segment: &str) -> &str {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let segment = segment.split_once('_').filter(|(first, _)| is_number(first)).map_or(segment, |(_, rest)| rest);
    segment.rsplit_once('_').filter(|(_, last)| is_number(last)).map_or(segment, |(rest, _)| rest)
}

pub(super) fn is_proxy(service: &Service<'_>) -> bool {
    service.image_name() == "caddy-docker-proxy"
}

fn has_caddyfile(service: &Service<'_>) -> bool {
    !service.keys["environment"]["CADDY_DOCKER_CADDYFILE_PATH"].is_null()
        || service.items("command").any(|word| text(word).contains("-caddyfile-path"))
}

/// A route has one path. So a block with a path must have the target of its site, and be its only block.
fn stray_block<'a>(directives: &[(&'a String, &String)]) -> Option<&'a String> {
    let is_target =
        |label: &str| ["reverse_proxy", "redir"].contains(&directive(label.rsplit('.').next().unwrap_or_default()));
    let (target, _) = directives.iter().find(|(label, _)| is_target(label))?;
    let is_stray = |label: &str| {
        let block = label.split('.').nth(1);
        block.is_some_and(|block| BLOCKS.contains(&directive(block))) && block != target.split('.').nth(1)
    };
    directives.iter().map(|(label, _)| *label).find(|label| is_stray(label))
}

pub(super) fn translate(services: &[Service<'_>], import: &mut Import) {
    let mut routes = Vec::new();
    services.iter().for_each(|service| read(service, &mut routes, import));
    let has_file = services.iter().any(has_caddyfile);
    // Caddy merges the sites of all services and of its file, so a login may cover their paths too.
    for mut route in routes.clone() {
        route.gaps.extend(has_file.then(|| "the Caddyfile of the proxy".to_owned()));
        if routes.iter().any(|other| other.may_deny() && other.get("host") == route.get("host") && *other != route) {
            route.gaps.push(format!("the login that other labels set for {}", route.get("host")));
        }
        for key in ["response_headers", "max_body_size", "compress"] {
            let is_missed = |other: &Draft| {
                other.get("host") == route.get("host")
                    && other.keys.get(key).is_some_and(|set| route.keys.get(key) != Some(set))
            };
            if routes.iter().any(is_missed) {
                route.notes.push(format!(
                    "`{key}` applies to single routes of {}; copy it if it is for the whole site",
                    route.get("host")
                ));
            }
        }
        import.routes.push(route);
    }
}

fn read(service: &Service<'_>, routes: &mut Vec<Draft>, import: &mut Import) {
    let (labels, mut sites) = (service.labels(), BTreeMap::<_, Vec<_>>::new());
    for (label, value) in &labels {
        let site = label.split('.').next().unwrap_or_default();
        if directive(site) == "caddy" && site != label {
            sites.entry(site).or_default().push((label, value));
        }
    }
    for (site, directives) in sites {
        let addresses = labels.get(site).map_or("", String::as_str);
        if addresses.is_empty() {
            let options = directives.iter().filter(|(label, _)| !label.ends_with(".email"));
            import.untranslated.extend(options.map(|(label, _)| format!("{}: the label {label}", service.name)));
        }
        for address in addresses.split([' ', ',']).filter(|address| !address.is_empty()) {
            let host = address.trim_start_matches("http://").trim_start_matches("https://");
            let mut route = Draft::new(service.name, host.trim_end_matches(":80").trim_end_matches(":443"), "");
            route.set_tls(!(address.starts_with("http://") || address.ends_with(":80")));
            for (label, value) in &directives {
                if apply(&mut route, label, value).is_none() {
                    route.gaps.push(format!("the label {label}"));
                }
            }
            route.gaps.extend(stray_block(&directives).map(|label| format!("the block {label} beside its target")));
            routes.push(route);
        }
    }
}

fn apply(route: &mut Draft, label: &str, value: &str) -> Option<()> {
    let path: Vec<&str> = label.split('.').skip(1).map(directive).collect();
    let inner = match path.as_slice() {
        [block] if BLOCKS.contains(block) => {
            set_path(route, value)?;
            if *block == "handle_path" {
                route.set("strip_path", true);
            }
            return Some(());
        }
        [block, rest @ ..] if BLOCKS.contains(block) => rest,
        all => all,
    };
    match inner {
        ["reverse_proxy"] => {
            let (matcher, template) = value.strip_suffix("}}")?.split_once("{{")?;
            set_path(route, matcher.trim())?;
            (!route.keys.contains_key("port")).then_some(())?;
            let words: Vec<&str> = template.trim().strip_prefix("upstreams")?.split_whitespace().collect();
            let (protocol, port) = match words[..] {
                [] | ["http"] => ("http", "80"),
                ["https"] => ("https", "443"),
                [port] => ("http", port),
                [protocol, port] => (protocol, port),
                _ => return None,
            };
            route.set_port(Some(port.to_owned()));
            if protocol != "http" {
                route.set("protocol", protocol);
            }
        }
        // Without a status it is temporary, but browsers cache ours.
        ["redir"] => {
            let (url, _) = value.split_once("{uri} ").filter(|(_, code)| ["permanent", "301", "308"].contains(code))?;
            route.set("redirect", url);
        }
        ["tls"] if value == "internal" => route.set("tls", "internal"),
        ["tls"] if value.contains('@') => {}
        ["encode"] => route.set("compress", true),
        ["header", name] if !name.starts_with(['+', '?', '>']) && !value.contains('{') && *name != "defer" => {
            route.nested("response_headers")[name.trim_start_matches('-')] = value.trim_matches(['"', '`']).into();
        }
        ["header"] if value.starts_with('-') && !value.contains([' ', '*']) => {
            route.nested("response_headers")[value.trim_start_matches('-')] = "".into();
        }
        ["request_body", "max_size"] => route.set("max_body_size", value),
        ["basicauth" | "basic_auth" | "header"] if ["", "*", "/*"].contains(&value) => {}
        ["basicauth" | "basic_auth", _] => {
            let source = format!("the labels of `{}`", route.service);
            route.set_users(&format!("{}-users", route.service), &source, value.starts_with("$2"));
        }
        _ => return None,
    }
    Some(())
}

fn set_path(route: &mut Draft, matcher: &str) -> Option<()> {
    if !["", "*", "/*"].contains(&matcher) {
        route.set("path", matcher.strip_suffix('*')?.trim_end_matches('/'));
    }
    Some(())
}
