//! The arguments of `stack ingress`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use ipnet::IpNet;
use stack_model::ingress::AcmeSettings;

use super::FileArguments;
use crate::output::Format;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const LETS_ENCRYPT_STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";

/// `stack ingress`.
#[derive(Debug, Subcommand)]
pub enum IngressCommand {
    /// List the routes with their backends and certificates
    Ls {
        /// Only those of this stack
        stack: Option<String>,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Print the last requests to all hosts
    Logs {
        /// Only those for this host name
        host: Option<String>,
        /// Number of requests
        #[arg(long, short = 'n', default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
        tail: u16,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Create, verify or change the cluster's account at an ACME CA; omitted options keep their values
    Acme(AcmeArguments),
    /// Set how DNS-01 challenges are published, for wildcards and private hosts
    #[command(subcommand)]
    Dns(DnsCommand),
    /// Order the certificate of a host name now, and wait for it
    Renew {
        /// The `host` of a route
        host: String,
    },
    /// Answer all requests for a host name with a maintenance page
    Maintenance {
        /// The `host` of a route
        host: String,
        /// HTML file to show instead of the built-in page
        #[arg(long, value_name = "FILE", conflicts_with = "off")]
        page: Option<PathBuf>,
        /// End the maintenance
        #[arg(long)]
        off: bool,
    },
    /// Change the settings of all proxies
    Set {
        /// Networks of the CDNs and load balancers whose X-Forwarded-* headers are believed; no value removes all
        #[arg(long, value_name = "CIDR", value_delimiter = ',', num_args = 0.., value_parser = network)]
        trusted_proxies: Option<Vec<IpNet>>,
        /// Whether hosts log requests
        #[arg(long, value_name = "BOOL", required_unless_present = "trusted_proxies")]
        access_log: Option<bool>,
    },
    /// Print the certificate of the CA for `tls: internal`, which clients must trust
    Ca,
    /// Print the routes for the labels of Traefik and Caddy, and the variables of nginx-proxy
    Import(FileArguments),
}

#[derive(Debug, Args)]
pub struct AcmeArguments {
    /// Contact address of the account; an empty one removes it
    #[arg(long, value_name = "ADDRESS")]
    pub email: Option<String>,
    /// Accept the CA's terms of service
    #[arg(long)]
    pub accept_terms: bool,
    /// URL of the CA's directory [default: the current CA, else Let's Encrypt]
    #[arg(long, value_name = "URL")]
    directory: Option<String>,
    /// Use Let's Encrypt
    #[arg(long, conflicts_with_all = ["directory", "staging"])]
    production: bool,
    /// Use the staging CA of Let's Encrypt, which has higher limits and which browsers do not trust
    #[arg(long, conflicts_with = "directory")]
    staging: bool,
    /// Root certificate for the connection to a private CA, in PEM
    #[arg(long, value_name = "FILE")]
    pub root: Option<PathBuf>,
    /// Certificate profile of the CA, such as `tlsserver`; an empty one is its default
    #[arg(long, value_name = "NAME")]
    pub profile: Option<String>,
}

impl AcmeArguments {
    /// Pure. The staging CA is only for experiments, so it is not kept. `root` is the content of that file.
    pub fn settings(&self, root: Option<String>, current: Option<&AcmeSettings>) -> AcmeSettings {
        let kept = current
            .map(|current| current.directory.as_str())
            .filter(|url| *url != LETS_ENCRYPT_STAGING && !self.production);
        let directory = if self.staging {
            LETS_ENCRYPT_STAGING
        } else {
            self.directory.as_deref().or(kept).unwrap_or(LETS_ENCRYPT)
        };
        let of_same_ca = current.filter(|current| current.directory == directory);
        AcmeSettings {
            directory: directory.to_owned(),
            email: self.email.clone().or_else(|| current?.email.clone()).filter(|email| !email.is_empty()),
            profile: self.profile.clone().or_else(|| of_same_ca?.profile.clone()).filter(|profile| !profile.is_empty()),
            root: root.or_else(|| of_same_ca?.root.clone()),
        }
    }
}

/// `stack ingress dns`.
#[derive(Debug, Subcommand)]
pub enum DnsCommand {
    /// Send dynamic updates to a name server
    Rfc2136 {
        /// `HOST:PORT` of the primary server
        server: String,
        /// Name of the TSIG key
        #[arg(long, value_name = "NAME")]
        key_name: String,
        /// File with the TSIG key in base64
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// Algorithm of the key
        #[arg(long, default_value = "hmac-sha256")]
        algorithm: String,
        #[command(flatten)]
        delay: DnsDelay,
    },
    /// Run `PROGRAM present|cleanup NAME VALUE` on the leader
    Command {
        /// Absolute path of the program, which every controller must have
        program: PathBuf,
        #[command(flatten)]
        delay: DnsDelay,
    },
    /// Leave DNS-01 orders to an ACME client such as lego: `PROGRAM NAME` reads a CSR and prints the chain
    Client {
        /// Absolute path of the program, which every controller must have
        program: PathBuf,
    },
    /// Remove the provider
    Off,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct DnsDelay {
    /// How long a record takes to reach all authoritative servers
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = humantime::parse_duration)]
    pub delay: Duration,
}

fn network(text: &str) -> Result<IpNet, &'static str> {
    text.parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        .map_err(|_| "expected an address or a network, such as 10.0.0.0/8")
}
