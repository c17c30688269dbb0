//! Removes old backups. In a bucket with versions a `DELETE` only hides an object, and its space is still billed.

use std::collections::{BTreeMap, BTreeSet};

use reqwest::Method;
use rusty_s3::S3Action as _;

use super::listing::{self, Parameter, Version};
use super::{Bucket, BucketError, Request, Response, URL_LIFETIME};
use crate::place::Pruned;

/// After this many rejections the later versions are left for the next time. They are newer, and so locked for longer.
const MAX_REJECTIONS: usize = 10;

impl Bucket {
    /// Removes these backups. Then deletes the versions of all backups below `prefix` that `is_expired` accepts, which
    /// includes those that were only hidden earlier.
    ///
    /// Hiding comes first: it succeeds under Object Lock, and it lets a lifecycle rule for noncurrent versions apply.
    pub(crate) async fn remove(
        &self,
        names: Vec<String>,
        prefix: &str,
        is_expired: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Pruned, BucketError> {
        let mut marked = BTreeSet::new();
        for name in &names {
            if self.delete(&self.object(name), None).await?.is_delete_marker {
                marked.insert(name.clone());
            }
        }
        let Purged { mut deleted, mut kept } = self.delete_versions(prefix, is_expired).await.unwrap_or_else(|error| {
            // Many servers have no versions, and many keys may not list them. Only a delete marker then shows that data remains.
            Purged {
                deleted: BTreeSet::new(),
                kept: marked.into_iter().map(|name| (name, error.to_string())).collect(),
            }
        });
        let mut hidden = Vec::new();
        for name in names {
            match kept.remove(&name) {
                Some(reason) => hidden.push((name, reason)),
                None => drop(deleted.insert(name)),
            }
        }
        Ok(Pruned { removed: deleted.into_iter().collect(), hidden })
    }

    async fn delete_versions(
        &self,
        prefix: &str,
        is_expired: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Purged, BucketError> {
        let with_data = |versions: &[Version]| -> BTreeSet<String> {
            versions.iter().filter(|version| !version.is_delete_marker).map(|version| version.key.clone()).collect()
        };
        let mut versions = self.versions(prefix, is_expired).await?;
        let had_data = with_data(&versions);
        let rejection = self.delete_each(versions.iter().filter(|version| !version.is_delete_marker).collect()).await;
        if !had_data.is_empty() {
            // A server may ignore the version of a request and still report success.
            versions = self.versions(prefix, is_expired).await?;
        }
        let has_data = with_data(&versions);
        // A marker stays as long as its data: without it the backup would be visible again. It costs no space, so errors do not matter.
        self.delete_each(versions.iter().filter(|version| !has_data.contains(&version.key)).collect()).await;
        let reason =
            rejection.map_or_else(|| "the bucket still lists its version".to_owned(), |error| error.to_string());
        let name = |key: &String| self.name(key).map(str::to_owned);
        Ok(Purged {
            deleted: had_data.difference(&has_data).filter_map(name).collect(),
            kept: has_data.iter().filter_map(name).map(|name| (name, reason.clone())).collect(),
        })
    }

    async fn versions(
        &self,
        prefix: &str,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Vec<Version>, BucketError> {
        let mut versions = self.list_pages(prefix, ("versions", ""), listing::versions).await?;
        versions.retain(|version| self.name(&version.key).is_some_and(is_wanted));
        Ok(versions)
    }

    /// Returns the last error.
    async fn delete_each(&self, versions: Vec<&Version>) -> Option<BucketError> {
        let mut errors = Vec::new();
        for version in versions {
            errors.extend(self.delete(&version.key, Some(&version.id)).await.err());
            if errors.len() == MAX_REJECTIONS || errors.last().is_some_and(BucketError::is_temporary) {
                break;
            }
        }
        errors.pop()
    }

    async fn delete(&self, object: &str, version: Option<&Parameter>) -> Result<Response, BucketError> {
        let mut action = self.bucket.delete_object(Some(&self.credentials), object);
        if let Some((name, id)) = version {
            action.query_mut().insert(*name, id.clone());
        }
        let verb = if version.is_some() { "delete a version" } else { "remove a backup" };
        self.send(Request::new(verb, Method::DELETE, &|| action.sign(URL_LIFETIME))).await
    }
}

/// The backups that had versions.
struct Purged {
    deleted: BTreeSet<String>,
    /// With the reason.
    kept: BTreeMap<String, String>,
}
