//! Images that exist only in the cluster. Checks that no command or host removes the last copy of an image that a stack
//! or its history needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_model::{Digest, ManifestSummary, NodeId};
use stack_planner::Command;
use stack_planner::images::{self, ImageTarget, NewManifest};

use super::world::World;

const REPOSITORY: &str = "docker.io/data/app";
const TAG: &str = "latest";

impl World {
    /// The operator may build a new version on a random host. Returns `None` if not.
    pub(super) fn push_image(&mut self) -> Result<Option<Digest>, String> {
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().filter(|node| self.can_talk(*node)).collect();
        let Some(node) = self.dice.pick(&nodes).copied().filter(|_| self.dice.chance(70)) else { return Ok(None) };
        let digest = Digest::of(format!("image {}", self.deploys).as_bytes());
        let summary = Arc::new(ManifestSummary {
            media_type: "application/vnd.oci.image.manifest.v1+json".to_owned(),
            bytes: 100,
            blobs: BTreeMap::new(),
            manifests: BTreeSet::new(),
            subject: None,
            artifact_type: None,
            annotations: BTreeMap::new(),
        });
        let (repository, tag) = (REPOSITORY.to_owned(), Some(TAG.to_owned()));
        let new = NewManifest { repository, tag, digest: digest.clone(), summary, node, only_new: false, build: None };
        self.disks.images.entry(node).or_default().insert(digest.clone());
        Ok(self.commit(Command::PutManifest { new: Box::new(new) })?.ok().map(|_| digest))
    }

    /// `stack image rm`, or `stack image prune --all`.
    pub(super) fn remove_images(&mut self) -> Result<(), String> {
        let command = if self.dice.chance(50) {
            Command::PruneImages { before: self.state.time, all: true }
        } else {
            let target = ImageTarget::Tag(TAG.to_owned());
            Command::RemoveManifest { repository: REPOSITORY.to_owned(), target, sweep: true }
        };
        self.commit(command).map(drop)
    }

    /// The leader assigns copies to hosts, and some hosts report their images and follow the assignment.
    pub(super) fn images_follow(&mut self) -> Result<(), String> {
        if self.disks.images.is_empty() {
            return Ok(());
        }
        self.run_step(|steps| &mut steps.image_copies)?;
        for node in self.state.nodes.keys().copied().collect::<Vec<_>>() {
            if !self.can_talk(node) || self.dice.chance(80) {
                continue;
            }
            self.report_images(node)?;
            let desired: BTreeSet<Digest> = images::copies_of(&self.state, node).into_keys().collect();
            self.drop_images(node, &desired)?;
            let reachable = self.disks.images.iter().filter(|(other, _)| self.can_talk(**other));
            let fetched: Vec<Digest> =
                reachable.flat_map(|(_, present)| present.intersection(&desired)).cloned().collect();
            self.disks.images.entry(node).or_default().extend(fetched);
            self.report_images(node)?;
        }
        Ok(())
    }

    fn report_images(&mut self, node: NodeId) -> Result<(), String> {
        let present = self.disks.images.get(&node).cloned().unwrap_or_default();
        if images::report_changes_state(&self.state, node, &present) {
            self.must(Command::ReportCopies { node, present })?;
        }
        Ok(())
    }

    /// Removes all of a host's images except `kept`.
    pub(super) fn drop_images(&mut self, node: NodeId, kept: &BTreeSet<Digest>) -> Result<(), String> {
        let dropped: Vec<Digest> =
            self.disks.images.entry(node).or_default().extract_if(.., |image| !kept.contains(image)).collect();
        let is_needed = |image: &&Digest| {
            let specs = self.state.stacks.values().filter(|stack| !stack.removing).flat_map(|stack| {
                stack.versions.iter().filter_map(|version| version.spec.as_ref()).chain([&stack.spec])
            });
            specs
                .flat_map(|spec| spec.services.values())
                .any(|spec| spec.container.image.digest.as_ref() == Some(image))
        };
        let is_gone = |image: &&Digest| self.disks.images.values().all(|present| !present.contains(*image));
        match dropped.iter().filter(is_gone).find(is_needed) {
            Some(image) => Err(format!("the last copy of the needed image {image} is removed on {}", self.name(node))),
            None => Ok(()),
        }
    }
}
