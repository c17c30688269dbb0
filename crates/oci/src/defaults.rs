//! Pure. The container defaults in an image configuration (OCI image specification, `config`, with Docker's `Healthcheck`).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An image's defaults for its containers (OCI image specification, `config`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageDefaults {
    /// Prepended to the command.
    pub entrypoint: Vec<String>,
    /// The command, or the entrypoint's arguments.
    pub command: Vec<String>,
    /// `KEY=value`.
    pub environment: Vec<String>,
    /// `USER[:GROUP]`, names or numbers.
    pub user: String,
    /// The working directory, as an absolute path. Empty means `/`.
    pub working_dir: String,
    /// Mount points of anonymous volumes.
    pub volumes: Vec<String>,
    /// The stop signal, as a name or number.
    pub stop_signal: Option<String>,
    pub healthcheck: Option<Healthcheck>,
    /// Labels, which its containers inherit.
    pub labels: BTreeMap<String, String>,
    /// For example `80/tcp`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposed_ports: Vec<String>,
}

/// A container's health check. `None` fields fall back to the image's value, then to the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    /// The probe command: `NONE` disables the check, `CMD` is followed by arguments, and `CMD-SHELL` by one shell
    /// command line. If empty, the image's test is used.
    pub test: Vec<String>,
    /// Time between probes. Default: 30 s.
    pub interval: Option<Duration>,
    /// Time after which a probe fails. Default: 30 s.
    pub timeout: Option<Duration>,
    /// Consecutive failures that make the container unhealthy. Default: 3.
    pub retries: Option<u32>,
    /// Failures within this time after the start do not count. Default: none.
    pub start_period: Option<Duration>,
    /// Time between probes during the start period. Default: 5 s.
    pub start_interval: Option<Duration>,
}

#[derive(Deserialize, Default)]
struct Document {
    #[serde(default)]
    config: Option<Config>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Config {
    user: Option<String>,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    volumes: Option<BTreeMap<String, serde_json::Value>>,
    exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    stop_signal: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    healthcheck: Option<Check>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Check {
    test: Option<Vec<String>>,
    /// All durations are in nanoseconds.
    interval: Option<u64>,
    timeout: Option<u64>,
    start_period: Option<u64>,
    start_interval: Option<u64>,
    retries: Option<u32>,
}

/// Parses the defaults from an image's configuration.
pub fn image_defaults(document: &[u8]) -> Result<ImageDefaults, serde_json::Error> {
    let config = serde_json::from_slice::<Document>(document)?.config.unwrap_or_default();
    let healthcheck = config.healthcheck.map(|check| Healthcheck {
        test: check.test.unwrap_or_default(),
        interval: check.interval.map(Duration::from_nanos),
        timeout: check.timeout.map(Duration::from_nanos),
        retries: check.retries,
        start_period: check.start_period.map(Duration::from_nanos),
        start_interval: check.start_interval.map(Duration::from_nanos),
    });
    Ok(ImageDefaults {
        entrypoint: config.entrypoint.unwrap_or_default(),
        command: config.cmd.unwrap_or_default(),
        environment: config.env.unwrap_or_default(),
        user: config.user.unwrap_or_default(),
        working_dir: config.working_dir.unwrap_or_default(),
        volumes: config.volumes.unwrap_or_default().into_keys().collect(),
        stop_signal: config.stop_signal.filter(|signal| !signal.is_empty()),
        healthcheck,
        labels: config.labels.unwrap_or_default(),
        exposed_ports: config.exposed_ports.unwrap_or_default().into_keys().collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builder_output_is_parsed() {
        let text = br#"{"architecture":"amd64","os":"linux","config":{"User":"web","Env":["A=b"],"Entrypoint":null,
            "Cmd":["sh"],"Volumes":{"/data":{}},"StopSignal":"SIGQUIT","Labels":null,
            "Healthcheck":{"Test":["CMD","true"],"Interval":1000000000,"Retries":2}},"rootfs":{"type":"layers"}}"#;
        let made = image_defaults(text).unwrap();
        assert_eq!((made.user.as_str(), made.command.as_slice()), ("web", &["sh".to_owned()][..]));
        assert_eq!(made.volumes, ["/data"]);
        assert_eq!(made.healthcheck.unwrap().interval, Some(Duration::from_secs(1)));
        assert_eq!(image_defaults(b"{}").unwrap(), ImageDefaults::default());
        assert!(image_defaults(b"7").is_err());
    }
}
