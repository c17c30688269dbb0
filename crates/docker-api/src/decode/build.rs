//! Pure. Requests for image builds.

use std::collections::BTreeMap;

use serde::Deserialize;
use stack_build::CacheLocation;
use stack_dockerfile::{Network, NoCache, Options, is_url, parse_platform};
use stack_engine::container::Resources;
use stack_images::Reference;
use stack_oci::{Platform, Ulimit};

use super::{DecodeError, Parameters, short};
use crate::error::ApiError;

/// A build request, without its context and credentials.
#[derive(Debug)]
pub struct BuildRequest {
    /// The path of the Dockerfile.
    pub file: String,
    /// The URL of the context. If unset, the context is the request body.
    pub remote: Option<String>,
    /// Names of the image.
    pub names: Vec<Reference>,
    pub options: Options,
    /// Always pull base images.
    pub pull: bool,
    /// Respond with only the image id.
    pub quiet: bool,
    /// Resource limits for `RUN` commands.
    pub resources: Resources,
    /// Images whose inline caches are imported.
    pub cache_from: Vec<CacheLocation>,
    /// The network for `RUN` commands: a name, an id, or `container:NAME`.
    pub network: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Limit {
    name: String,
    soft: i64,
    hard: i64,
}

impl BuildRequest {
    /// Parses the parameters of `POST /build`.
    ///
    /// # Errors
    /// Fails if a parameter is invalid or unsupported.
    pub fn decode(parameters: &Parameters, host: Platform) -> Result<Self, ApiError> {
        check(parameters)?;
        let variant = host.architecture_variant().map(str::to_owned);
        let mut options = Options::new(Platform { variant, ..host });
        options.target = parameters.text("target").map(str::to_owned);
        let arguments: BTreeMap<String, Option<String>> = document(parameters, "buildargs")?;
        options.arguments = arguments.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        options.labels = document(parameters, "labels")?;
        if parameters.flag("nocache") {
            options.no_cache = NoCache::Always;
        }
        let mut network = None;
        options.network = match parameters.text("networkmode") {
            None | Some("default" | "bridge") => Network::Default,
            Some("none") => Network::None,
            Some("host") => Network::Host,
            Some(other) if parameters.text("version") != Some("2") => {
                network = Some(other.to_owned());
                Network::Default
            }
            Some(other) => {
                let what = format!(
                    "the network `{}` with BuildKit (use default, none or host, or DOCKER_BUILDKIT=0)",
                    short(other)
                );
                return Err(ApiError::NotSupported { what });
            }
        };
        if let Some(text) = parameters.text("platform") {
            let wrong = |error| ApiError::Body { problem: format!("invalid platform: {error}") };
            options.platforms = vec![parse_platform(text, &options.build_platform).map_err(wrong)?];
        }
        for text in parameters.all("extrahosts") {
            let expected = "NAME:ADDRESS";
            let wrong = || DecodeError::Parameter { name: "extrahosts", value: short(&text), expected };
            let (name, address) = text.split_once([':', '=']).ok_or_else(wrong)?;
            options.hosts.push((name.to_owned(), address.to_owned()));
        }
        let limits: Vec<Limit> = document(parameters, "ulimits")?;
        options.ulimits =
            limits.into_iter().map(|limit| (limit.name, Ulimit { soft: limit.soft, hard: limit.hard })).collect();
        options.shm_size = positive(parameters, "shmsize")?;
        let mut names = Vec::new();
        for text in parameters.all("t").into_iter().filter(|text| !text.is_empty()) {
            let name: Reference = text.parse().map_err(|source| ApiError::Reference { text: text.clone(), source })?;
            if name.digest().is_some() {
                return Err(ApiError::Body { problem: format!("the name `{text}` for a new image contains a digest") });
            }
            names.push(name);
        }
        Ok(Self {
            file: parameters.text("dockerfile").unwrap_or("Dockerfile").to_owned(),
            remote: parameters.text("remote").filter(|remote| is_url(remote)).map(str::to_owned),
            names,
            options,
            pull: parameters.flag("pull"),
            quiet: parameters.flag("q"),
            resources: resources(parameters)?,
            cache_from: cache_from(parameters)?,
            network,
        })
    }
}

fn cache_from(parameters: &Parameters) -> Result<Vec<CacheLocation>, ApiError> {
    let names: Vec<String> = document(parameters, "cachefrom")?;
    let place = |text: String| match text.parse() {
        Ok(name) => Ok(CacheLocation::Registry(name)),
        Err(source) => Err(ApiError::Reference { text, source }),
    };
    names.into_iter().filter(|name| !name.is_empty()).map(place).collect()
}

/// Rejects options that this daemon's classic builder does not support.
fn check(parameters: &Parameters) -> Result<(), ApiError> {
    let rejected = |what: &str| Err(ApiError::NotSupported { what: what.to_owned() });
    if parameters.text("remote").is_some_and(|remote| remote != "client-session" && !is_url(remote)) {
        return rejected("this build context (`remote`; fetch it, and send its files)");
    }
    if parameters.flag("squash") {
        return rejected("`squash` for builds");
    }
    if parameters.text("outputs").is_some_and(|outputs| !matches!(outputs, "[]" | "null")) {
        return rejected("`outputs` for builds");
    }
    if parameters.text("securityopt").is_some_and(|options| !matches!(options, "[]" | "null")) {
        return rejected("`securityopt` for builds");
    }
    if parameters.text("cgroupparent").is_some() {
        return rejected("`cgroupparent` for builds");
    }
    Ok(())
}

fn document<T: Default + for<'de> Deserialize<'de>>(
    parameters: &Parameters,
    name: &'static str,
) -> Result<T, DecodeError> {
    let Some(text) = parameters.text(name) else { return Ok(T::default()) };
    let wrong = |_| DecodeError::Parameter { name, value: short(text), expected: "a JSON document" };
    Ok(serde_json::from_str::<Option<T>>(text).map_err(wrong)?.unwrap_or_default())
}

fn positive(parameters: &Parameters, name: &'static str) -> Result<Option<u64>, DecodeError> {
    Ok(parameters.number(name)?.and_then(|number| u64::try_from(number).ok()).filter(|number| *number > 0))
}

fn resources(parameters: &Parameters) -> Result<Resources, DecodeError> {
    let memory_bytes = positive(parameters, "memory")?;
    let both = match parameters.number("memswap")? {
        Some(-1) => Some(u64::MAX),
        _ => positive(parameters, "memswap")?,
    };
    Ok(Resources {
        memory_bytes,
        memory_and_swap_bytes: both.filter(|_| memory_bytes.is_some()),
        cpu_shares: positive(parameters, "cpushares")?,
        cpu_period_us: positive(parameters, "cpuperiod")?,
        cpu_quota_us: positive(parameters, "cpuquota")?,
        cpuset_cpus: parameters.text("cpusetcpus").map(str::to_owned),
        cpuset_mems: parameters.text("cpusetmems").map(str::to_owned),
        ..Resources::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(pairs: &[(&str, &str)]) -> Result<BuildRequest, String> {
        let pairs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let host = Platform { os: "linux".to_owned(), architecture: "amd64".to_owned(), variant: None };
        BuildRequest::decode(&Parameters::new(pairs), host).map_err(|error| error.to_string())
    }

    #[test]
    fn parameters_become_options() {
        let request = decoded(&[
            ("t", "a"),
            ("t", "b:2"),
            ("buildargs", r#"{"A":"1","FROM_CLIENT":null}"#),
            ("labels", r#"{"x":"y"}"#),
            ("ulimits", r#"[{"Name":"nofile","Soft":5,"Hard":6}]"#),
            ("extrahosts", "db:10.0.0.1"),
            ("memory", "67108864"),
            ("networkmode", "none"),
            ("q", "1"),
        ]);
        let request = request.unwrap();
        assert_eq!(request.file, "Dockerfile");
        assert_eq!(request.names.iter().map(Reference::familiar).collect::<Vec<_>>(), ["a:latest", "b:2"]);
        assert_eq!(request.options.arguments, BTreeMap::from([("A".to_owned(), "1".to_owned())]));
        assert_eq!(request.options.hosts, [("db".to_owned(), "10.0.0.1".to_owned())]);
        assert_eq!(request.options.ulimits["nofile"], Ulimit { soft: 5, hard: 6 });
        assert_eq!((request.options.network, request.quiet), (Network::None, true));
        assert_eq!(request.resources.memory_bytes, Some(64 << 20));
    }

    #[test]
    fn unsupported_parameters_are_rejected() {
        for (name, value, part) in [
            ("remote", "git@example.com:x", "remote"),
            ("squash", "1", "squash"),
            ("platform", "foobar", "invalid platform"),
            ("buildargs", "[", "buildargs"),
            ("platform", "x/y/z/a", "platform"),
        ] {
            let error = decoded(&[(name, value)]).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
