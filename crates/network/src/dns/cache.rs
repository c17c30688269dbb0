//! Pure. Caches upstream responses for their TTL. The caller passes the current time.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{DNSClass, Name, RData, RecordType};

use super::message::{ParsedQuery, Reply};

/// Upper bound on the cache lifetime, regardless of the TTL.
const MAX_TTL: Duration = Duration::from_secs(300);
/// Upper bound on the cache lifetime of negative responses.
const MAX_NEGATIVE_TTL: Duration = Duration::from_secs(30);
/// Responses with more records are not cached.
const MAX_RECORDS: usize = 128;

/// A query and its upstream scope. Names are compared case-insensitively.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    /// Identifies the upstream servers and the namespace they are queried from.
    pub scope: u64,
    name: Name,
    record_type: RecordType,
    class: DNSClass,
    dnssec: bool,
    checking_disabled: bool,
}

impl Key {
    pub fn new(scope: u64, asked: &ParsedQuery) -> Self {
        Self {
            scope,
            name: asked.name.clone(),
            record_type: asked.record_type,
            class: asked.class,
            dnssec: asked.extended.is_some_and(|extended| extended.dnssec),
            checking_disabled: asked.checking_disabled,
        }
    }
}

#[derive(Debug)]
struct CacheEntry {
    reply: Arc<Reply>,
    since: Instant,
    until: Instant,
}

/// A bounded response cache that evicts the oldest entry.
#[derive(Debug)]
pub(crate) struct Cache {
    capacity: usize,
    kept: HashMap<Key, CacheEntry>,
    /// Keys in insertion order. A replaced key appears only once.
    order: VecDeque<Key>,
}

impl Cache {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, kept: HashMap::new(), order: VecDeque::new() }
    }

    /// Returns an unexpired response, with its TTLs reduced by its age.
    pub fn get(&self, key: &Key, now: Instant) -> Option<Reply> {
        let kept = self.kept.get(key).filter(|kept| now < kept.until)?;
        let age = u32::try_from(now.saturating_duration_since(kept.since).as_secs()).unwrap_or(u32::MAX);
        let mut reply = Reply::clone(&kept.reply);
        for record in [&mut reply.answers, &mut reply.authorities, &mut reply.additionals].into_iter().flatten() {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(reply)
    }

    /// Stores a response if it is cacheable.
    pub fn put(&mut self, key: Key, reply: &Arc<Reply>, now: Instant) {
        let Some(lifetime) = lifetime(reply) else { return };
        let kept = CacheEntry { reply: Arc::clone(reply), since: now, until: now + lifetime };
        if self.kept.insert(key.clone(), kept).is_none() {
            self.order.push_back(key);
        }
        while self.kept.len() > self.capacity {
            let Some(oldest) = self.order.pop_front() else { break };
            self.kept.remove(&oldest);
        }
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.kept.len()
    }
}

/// How long a response may be cached (RFC 2308 for negative responses).
fn lifetime(reply: &Reply) -> Option<Duration> {
    if reply.answers.len() + reply.authorities.len() + reply.additionals.len() > MAX_RECORDS {
        return None;
    }
    let seconds = match reply.code {
        ResponseCode::NoError if !reply.answers.is_empty() => {
            let shortest = reply.answers.iter().map(|record| record.ttl).min()?;
            Duration::from_secs(shortest.into()).min(MAX_TTL)
        }
        ResponseCode::NoError | ResponseCode::NXDomain => {
            let shortest = reply.authorities.iter().find_map(|record| match &record.data {
                RData::SOA(authority) => Some(record.ttl.min(authority.minimum)),
                _ => None,
            })?;
            Duration::from_secs(shortest.into()).min(MAX_NEGATIVE_TTL)
        }
        _ => return None,
    };
    (!seconds.is_zero()).then_some(seconds)
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;
