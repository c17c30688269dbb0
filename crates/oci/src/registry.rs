//! Pure. Registry names in image names and logins.

/// Docker Hub, which image names may omit.
const DOCKER_HUB: &str = "docker.io";

/// The registry host and port of an image reference. By Docker's rule, it is the part before the first `/` if that
/// looks like a host (contains `.` or `:`, or is `localhost`), otherwise Docker Hub.
#[must_use]
pub fn registry_of(reference: &str) -> &str {
    match reference.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => registry_name(host),
        _ => DOCKER_HUB,
    }
}

/// Normalizes a login address to a registry name: `https://index.docker.io/v1/` is `docker.io`, and `https://ghcr.io/`
/// is `ghcr.io`.
#[must_use]
pub fn registry_name(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    match rest.split('/').next().unwrap_or_default() {
        "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => DOCKER_HUB,
        host => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registry_of_a_reference() {
        for (reference, registry) in [
            ("nginx", "docker.io"),
            ("library/nginx:1", "docker.io"),
            ("index.docker.io/library/nginx:1", "docker.io"),
            ("localhost/app", "localhost"),
            ("10.0.0.1:5000/app:1", "10.0.0.1:5000"),
            ("ghcr.io/a/b@sha256:00", "ghcr.io"),
            ("nginx:1.2", "docker.io"),
        ] {
            assert_eq!(registry_of(reference), registry, "{reference}");
        }
    }

    #[test]
    fn the_registry_of_a_login() {
        for (address, registry) in [
            ("https://index.docker.io/v1/", "docker.io"),
            ("docker.io", "docker.io"),
            ("https://ghcr.io", "ghcr.io"),
            ("http://registry.example:5000/v2/", "registry.example:5000"),
            ("registry.example:5000", "registry.example:5000"),
        ] {
            assert_eq!(registry_name(address), registry, "{address}");
        }
    }
}
