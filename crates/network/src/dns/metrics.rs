//! Prometheus metrics of the DNS server.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// Counters of one host's DNS server.
#[derive(Debug, Clone, Default)]
pub struct NameMetrics {
    /// Containers currently served.
    pub containers: Gauge,
    /// Queries received.
    pub queries: Counter,
    /// Queries answered locally, including NXDOMAIN.
    pub answers: Counter,
    /// Queries forwarded to upstream servers.
    pub forwarded: Counter,
    /// Queries answered from the cache.
    pub cached: Counter,
    /// Queries that no upstream server answered.
    pub failures: Counter,
    /// Queries refused because a container had too many outstanding.
    pub refused: Counter,
    /// Packets that were not valid queries.
    pub malformed: Counter,
    /// Truncated UDP responses.
    pub truncated: Counter,
}

impl NameMetrics {
    /// Registers the metrics for scraping.
    pub fn register(&self, registry: &mut Registry) {
        let group = registry.sub_registry_with_prefix("stack_dns");
        group.register("containers", "Containers served by the DNS server", self.containers.clone());
        group.register("queries", "Queries received", self.queries.clone());
        group.register("answers", "Queries answered from local records", self.answers.clone());
        group.register("forwarded", "Queries forwarded to upstream servers", self.forwarded.clone());
        group.register("cached", "Queries answered from the cache", self.cached.clone());
        group.register("failures", "Queries that no upstream server answered", self.failures.clone());
        group.register(
            "refused",
            "Queries refused because a container had too many queries in flight",
            self.refused.clone(),
        );
        group.register("malformed", "Packets that were not valid queries", self.malformed.clone());
        group.register("truncated", "Truncated UDP responses", self.truncated.clone());
    }
}
