//! Images of the cluster: names, copies on hosts, removal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::prelude::*;
use stack_impact::registry_paths::names_of_path;
use stack_impact::trust_patterns::check_pattern;
use stack_impact::trust_patterns::rules_for;
use stack_model::{Availability, Digest, ManifestSummary, Milliseconds, NodeId, Readiness, Timestamp};
use stack_planner::images::trust::TrustRule;
use stack_planner::images::{
    ImageTarget, NewManifest, borrows, copies_of, needed_only_on, path_of_name, place, tagged, unfinished,
};
use stack_planner::{Command, Rejected, State};
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

const APP: &str = "docker.io/team/app";

fn digest(text: &str) -> Digest {
    Digest::of(text.as_bytes())
}

/// A manifest with one layer, or an index of other manifests.
fn summary(layer: &str, manifests: &[&str]) -> Arc<ManifestSummary> {
    Arc::new(ManifestSummary {
        media_type: "application/vnd.oci.image.manifest.v1+json".to_owned(),
        bytes: 100,
        blobs: BTreeMap::from([(digest(layer), 1000)]),
        manifests: manifests.iter().map(|manifest| digest(manifest)).collect(),
        subject: None,
        artifact_type: None,
        annotations: BTreeMap::new(),
    })
}

fn put(repository: &str, tag: Option<&str>, manifest: &str, host: u64) -> Command {
    Command::PutManifest {
        new: Box::new(NewManifest {
            repository: repository.to_owned(),
            tag: tag.map(str::to_owned),
            digest: digest(manifest),
            summary: summary(&format!("layer of {manifest}"), &[]),
            node: node(host),
            only_new: false,
            build: None,
        }),
    }
}

/// Places copies as the leader does. Returns whether anything changed.
fn choose(cluster: &mut Cluster, copies: usize) -> bool {
    let copies = place(&cluster.state, copies, &Default::default(), cluster.now);
    !copies.is_empty() && cluster.must(Command::PlaceCopies { copies }).changed
}

/// Each live host fetches its assigned copies from another live host, and reports them.
fn hosts_copy(cluster: &mut Cluster) {
    let up: Vec<NodeId> =
        cluster.state.nodes.values().filter(|node| node.readiness == Readiness::Ready).map(|node| node.id).collect();
    for host in &up {
        let sources = |manifest: &&Digest| {
            cluster.state.images.manifests[*manifest].holders.iter().any(|holder| up.contains(holder))
        };
        let present: BTreeSet<Digest> = copies_of(&cluster.state, *host).keys().filter(sources).cloned().collect();
        cluster.must(Command::ReportCopies { node: *host, present });
    }
}

fn settle(cluster: &mut Cluster, copies: usize) {
    for _ in 0..10 {
        let changed = choose(cluster, copies);
        hosts_copy(cluster);
        if !changed && !choose(cluster, copies) {
            return;
        }
    }
    panic!("the hosts for copies change forever");
}

fn holders(cluster: &Cluster, manifest: &str) -> BTreeSet<NodeId> {
    cluster.state.images.manifests[&digest(manifest)].holders.iter().copied().collect()
}

#[test]
fn the_keepers_settle_although_reports_are_late() {
    for order in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        let mut cluster = Cluster::of_nodes(3);
        cluster.must(put(APP, Some("1"), "first", order[0]));
        choose(&mut cluster, 2);
        cluster.must(put(APP, Some("1"), "first", order[1]));
        let mut round = || {
            let reports = order.map(node).map(|node| (node, copies_of(&cluster.state, node).into_keys().collect()));
            let has_changed = choose(&mut cluster, 2);
            for (node, present) in reports {
                cluster.must(Command::ReportCopies { node, present });
            }
            has_changed
        };
        let changes: Vec<bool> = (0..12).map(|_| round()).collect();
        assert!(!changes[8..].contains(&true) && holders(&cluster, "first").len() == 2, "{order:?}: {changes:?}");
    }
}

#[test]
fn an_image_is_kept_on_two_hosts_and_survives_the_loss_of_each() {
    let mut cluster = Cluster::of_nodes(4);
    cluster.must(put(APP, Some("1"), "first", 1));
    settle(&mut cluster, 2);
    let before = holders(&cluster, "first");
    assert!(before.len() == 2 && before.contains(&node(1)));

    // A host that restarts keeps its copy, and no other one is made.
    cluster.must(Command::SetReadiness { nodes: BTreeMap::from([(node(1), Readiness::Down)]) });
    assert!(!choose(&mut cluster, 2));
    cluster.now = cluster.now + Milliseconds(61_000);
    settle(&mut cluster, 2);
    let up: BTreeSet<NodeId> = holders(&cluster, "first").into_iter().filter(|host| *host != node(1)).collect();
    assert_eq!(up.len(), 2, "one more copy was made");

    cluster.must(Command::SetReadiness { nodes: BTreeMap::from([(node(1), Readiness::Ready)]) });
    settle(&mut cluster, 2);
    assert_eq!(holders(&cluster, "first").len(), 2, "and one too many removed");
}

#[test]
fn a_drained_host_replicates_its_copies_first() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.must(put(APP, Some("1"), "first", 1));
    let drain = Command::UpdateNode {
        id: node(1),
        availability: Some(Availability::Drain),
        labels: BTreeMap::new(),
        expected_revision: None,
    };
    cluster.must(drain);
    choose(&mut cluster, 2);
    assert!(copies_of(&cluster.state, node(1)).contains_key(&digest("first")), "it is the only one so far");
    settle(&mut cluster, 2);
    assert_eq!(holders(&cluster, "first"), BTreeSet::from([node(2), node(3)]));
}

#[test]
fn the_newest_push_has_the_tag_and_a_restarted_host_changes_nothing() {
    let mut cluster = Cluster::of_nodes(2);
    cluster.must(put(APP, Some("1"), "first", 1));
    cluster.must(put(APP, Some("1"), "second", 2));
    assert_eq!(tagged(&cluster.state, APP, "1"), Some(&digest("second")));
    assert!(!cluster.must(put(APP, Some("1"), "second", 2)).changed);
    let Command::PutManifest { mut new } = put(APP, Some("1"), "first", 1) else { unreachable!() };
    new.only_new = true;
    assert!(!cluster.must(Command::PutManifest { new }).changed);
    assert_eq!(tagged(&cluster.state, APP, "1"), Some(&digest("second")));
}

#[test]
fn a_tag_records_the_build_of_its_image() {
    let mut cluster = Cluster::of_nodes(2);
    let built = |manifest: &str, build: Option<&str>| {
        let Command::PutManifest { mut new } = put(APP, Some("1"), manifest, 1) else { unreachable!() };
        new.build = build.map(digest);
        Command::PutManifest { new }
    };
    let noted = |cluster: &Cluster| cluster.state.images.repositories[APP].builds.get("1").cloned();
    cluster.must(built("first", Some("one")));
    assert!(!cluster.must(built("first", Some("one"))).changed);
    cluster.must(put(APP, Some("1"), "first", 2));
    assert_eq!(noted(&cluster), Some(digest("one")), "another host has the same image");
    // Another build can make the same image.
    assert!(cluster.must(built("first", Some("two"))).changed);
    assert_eq!(noted(&cluster), Some(digest("two")));
    cluster.must(built("second", None));
    assert_eq!(noted(&cluster), None, "no build made this one");

    cluster.must(built("first", Some("one")));
    cluster.must(put(APP, Some("2"), "second", 1));
    let target = ImageTarget::Tag("1".to_owned());
    cluster.must(Command::RemoveManifest { repository: APP.to_owned(), target, sweep: true });
    assert_eq!(noted(&cluster), None);
}

#[test]
fn a_build_host_gets_temporary_access_to_images() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.must(put(APP, Some("1"), "first", 1));
    let until = cluster.now + Milliseconds(1000);
    cluster.must(Command::LendImages { node: node(2), images: [digest("first")].into(), until });
    assert!(borrows(&cluster.state, node(2), &digest("first")));
    assert!(!borrows(&cluster.state, node(3), &digest("first")));
    cluster.now = until;
    cluster.must(put(APP, Some("2"), "first", 1));
    assert!(!borrows(&cluster.state, node(2), &digest("first")));
}

#[test]
fn an_image_is_removed_with_its_last_tag_unless_a_service_needs_it() {
    let mut cluster = Cluster::of_nodes(1);
    for (tag, manifest) in [("1", "first"), ("latest", "first"), ("2", "second")] {
        cluster.must(put(APP, Some(tag), manifest, 1));
    }
    let mut shop = stack("shop", [("web", service("web"))]);
    for web in shop.services.values_mut() {
        web.container.image.digest = Some(digest("second"));
    }
    cluster.deploy(shop);
    let remove = |tag: &str| Command::RemoveManifest {
        repository: APP.to_owned(),
        target: ImageTarget::Tag(tag.to_owned()),
        sweep: true,
    };
    cluster.must(remove("1"));
    assert!(cluster.state.images.manifests.contains_key(&digest("first")), "it has another tag");
    cluster.must(remove("latest"));
    assert!(!cluster.state.images.manifests.contains_key(&digest("first")));
    assert!(matches!(cluster.apply(remove("2")), Err(Rejected::ImageInUse { .. })));
    assert!(matches!(cluster.apply(remove("3")), Err(Rejected::UnknownImage { .. })));
    assert_eq!(tagged(&cluster.state, APP, "2"), Some(&digest("second")), "a refusal changes nothing");

    // A prune removes what no service needs; without `all`, only untagged images.
    cluster.must(put(APP, None, "third", 1));
    cluster.must(put(APP, Some("4"), "fourth", 1));
    let prune = |cluster: &Cluster, all| Command::PruneImages { before: cluster.now, all };
    let command = prune(&cluster, false);
    cluster.must(command);
    let kept = |cluster: &Cluster| cluster.state.images.manifests.keys().cloned().collect::<BTreeSet<_>>();
    assert_eq!(kept(&cluster), BTreeSet::from([digest("second"), digest("fourth")]));
    let command = prune(&cluster, true);
    cluster.must(command);
    assert_eq!(kept(&cluster), BTreeSet::from([digest("second")]));
}

#[test]
fn an_index_keeps_its_manifests() {
    let mut cluster = Cluster::of_nodes(1);
    cluster.must(put(APP, None, "amd64", 1));
    let Command::PutManifest { mut new } = put(APP, Some("1"), "index", 1) else { unreachable!() };
    new.summary = summary("none", &["amd64"]);
    cluster.must(Command::PutManifest { new });
    let command = Command::PruneImages { before: cluster.now, all: false };
    cluster.must(command);
    assert!(cluster.state.images.manifests.contains_key(&digest("amd64")));
    let target = ImageTarget::Tag("1".to_owned());
    cluster.must(Command::RemoveManifest { repository: APP.to_owned(), target, sweep: true });
    assert!(cluster.state.images.repositories.is_empty() && cluster.state.images.manifests.is_empty());
}

#[test]
fn repositories_have_two_kinds_of_names() {
    for (path, name) in [
        ("app", "docker.io/library/app"),
        ("team/app", "docker.io/team/app"),
        ("registry.example/my_app", "registry.example/my_app"),
        ("registry.example_5000/app", "registry.example:5000/app"),
    ] {
        assert_eq!(names_of_path(path)[0], name);
        assert_eq!(path_of_name(name), path);
    }
    // A push uses the first name. Under the second, a prune would treat it as a mirrored image.
    assert_eq!(names_of_path("docker.io/library/nginx"), ["docker.io/library/nginx", "mirror/docker.io/library/nginx"]);
    assert_eq!(path_of_name("mirror/docker.io/library/nginx"), "docker.io/library/nginx");
    assert_eq!(names_of_path("r.example/my_app")[2], "r.example/my:app", "as earlier releases stored it");
    assert_eq!(names_of_path("ghcr.io/team/app"), ["ghcr.io/team/app", "mirror/ghcr.io/team/app"]);
}

proptest! {
    /// For any order of failures, returns, drains and removals, the last copy on a live host is never dropped, and the
    /// desired number of copies is eventually reached.
    #[test]
    fn the_last_copy_is_never_dropped(
        steps in prop::collection::vec((0..5u8, 1..6u64, 0..120_000u64), 1..40),
        copies in 1..4usize,
    ) {
        let mut cluster = Cluster::of_nodes(5);
        cluster.must(put(APP, Some("1"), "first", 1));
        settle(&mut cluster, copies);
        for (step, host, passed) in steps {
            cluster.now = cluster.now + Milliseconds(passed);
            let id = node(host);
            // Never remove the host with the only copy, since nothing could recover from that.
            let others = holders(&cluster, "first").into_iter().filter(|holder| {
                *holder != id && cluster.state.nodes.get(holder).is_some_and(|node| node.readiness == Readiness::Ready)
            }).count();
            let availability = |availability| Command::UpdateNode {
                id, availability: Some(availability), labels: BTreeMap::new(), expected_revision: None };
            let command = match step {
                0 if others > 0 => Command::SetReadiness { nodes: BTreeMap::from([(id, Readiness::Down)]) },
                1 => Command::SetReadiness { nodes: BTreeMap::from([(id, Readiness::Ready)]) },
                2 => availability(Availability::Drain),
                3 => availability(Availability::Active),
                _ => { settle(&mut cluster, copies); continue }
            };
            cluster.must(command);
            choose(&mut cluster, copies);
            let is_up = |id: &&NodeId| cluster.state.nodes[*id].readiness == Readiness::Ready;
            let stored = &cluster.state.images.manifests[&digest("first")];
            prop_assert!(stored.keepers.iter().any(|keeper| stored.holders.contains(keeper)));
            let has_it: Vec<&NodeId> = stored.holders.iter().filter(is_up).collect();
            prop_assert!(has_it.is_empty() || has_it.iter().any(|holder| stored.keepers.contains(*holder)));
            hosts_copy(&mut cluster);
        }
        let all = cluster.state.nodes.keys().copied().collect::<Vec<_>>();
        cluster.must(Command::SetReadiness { nodes: all.iter().map(|id| (*id, Readiness::Ready)).collect() });
        for id in all {
            cluster.must(Command::UpdateNode { id, availability: Some(Availability::Active), labels: BTreeMap::new(), expected_revision: None });
        }
        settle(&mut cluster, copies);
        prop_assert_eq!(holders(&cluster, "first").len(), copies);
    }
}

#[test]
fn a_copy_that_stalls_is_made_on_another_host() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.must(put(APP, Some("1"), "first", 1));
    choose(&mut cluster, 2);
    let stalled: BTreeSet<_> = unfinished(&cluster.state).map(|(copy, _)| copy).collect();
    let (_, full) = stalled.first().cloned().expect("a second keeper");
    let copies = place(&cluster.state, 2, &stalled, cluster.now);
    assert_eq!(copies[&digest("first")].len(), 3);
    cluster.must(Command::PlaceCopies { copies });
    assert_eq!(needed_only_on(&cluster.state, Some(node(1))), ["team/app:1".to_owned()].into());
    let other = if full == node(2) { node(3) } else { node(2) };
    cluster.must(Command::ReportCopies { node: other, present: [digest("first")].into() });
    assert_eq!(place(&cluster.state, 2, &stalled, cluster.now)[&digest("first")], [node(1), other].into());
    assert!(needed_only_on(&cluster.state, Some(node(1))).is_empty());
}

#[test]
fn removals_spare_other_images_and_those_of_the_history() {
    let mut cluster = Cluster::of_nodes(1);
    for version in ["v1", "v2", "v3"] {
        cluster.must(put(APP, Some("main"), version, 1));
        let web = service("web").with(|spec| spec.container.image.digest = Some(digest(version)));
        cluster.deploy(stack("app", [("web", web)]));
        cluster.settle_over_time();
    }
    for (tag, manifest) in [(None, "by digest"), (Some("scratch"), "scratch"), (Some("night"), "old")] {
        cluster.must(put(APP, tag, manifest, 1));
    }
    let has = |cluster: &Cluster, manifest: &str| cluster.state.images.manifests.contains_key(&digest(manifest));
    let target = ImageTarget::Tag("scratch".to_owned());
    cluster.must(Command::RemoveManifest { repository: APP.to_owned(), target, sweep: true });
    assert!(!has(&cluster, "scratch") && has(&cluster, "by digest"));

    // The age of an image counts from the loss of its tag.
    let before = cluster.now;
    cluster.pass(1_000);
    cluster.must(put(APP, Some("night"), "new", 1));
    cluster.must(Command::PruneImages { before, all: false });
    assert!(has(&cluster, "v1") && has(&cluster, "old") && !has(&cluster, "by digest"));
}

#[test]
fn a_copy_that_has_moved_since_a_backup_survives_the_restore() {
    let mut cluster = Cluster::of_nodes(3);
    cluster.must(put(APP, Some("1"), "first", 1));
    settle(&mut cluster, 1);
    stack_planner::apply::recovery::recover_without_controllers(&mut cluster.state, cluster.now, None);
    cluster.must(Command::ReportCopies { node: node(2), present: [digest("first")].into() });
    assert!(copies_of(&cluster.state, node(2)).contains_key(&digest("first")));
    assert_eq!(needed_only_on(&cluster.state, Some(node(2))), ["team/app:1".to_owned()].into());
}

#[test]
fn a_trust_rule_covers_every_spelling_of_its_images() {
    for (pattern, name, is_covered) in [
        ("team/*", "docker.io/team/app", true),
        ("team/*", "ghcr.io/team/app", false),
        ("nginx", "docker.io/library/nginx", true),
        ("docker.io/nginx", "docker.io/library/nginx", true),
        ("docker.io/*", "docker.io/team/app", true),
        ("index.docker.io/team/app:*", "docker.io/team/app", true),
        ("r.example:5000/app", "r.example:5000/app", true),
        ("r.example:5000*", "r.example:5000/app", true),
        ("r.example:5000/app", "docker.io/library/app", false),
    ] {
        let mut state = State::default();
        let rule = TrustRule { key: String::new(), images: vec![pattern.to_owned()], created_at: Timestamp(0) };
        state.images.trust.insert("rule".to_owned(), rule);
        assert_eq!(check_pattern(pattern), Ok(()));
        assert_eq!(rules_for(&state, name).len(), usize::from(is_covered), "{pattern} {name}");
    }
    for pattern in ["", "team/app:1", "team/App", "https://ghcr.io/*", "ghcr.io", "team/", "a,b", "team/app?"] {
        assert!(check_pattern(pattern).is_err(), "{pattern}");
    }
}
