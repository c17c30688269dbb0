//! Generated changes of routes: a URL that works before and after a release also works while its new tasks do not.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::select;
use stack_impact::ingress::document;
use stack_model::ingress::IngressRoute;
use stack_model::release::RolloutAction;
use stack_model::spec::RestartCondition;
use stack_model::{Phase, StackSpec};
use stack_planner::Command;
use stack_testkit::cluster::{Cluster, node};
use stack_testkit::specs::{service, stack};

use crate::releases::{control, deployed};

const SERVICES: [&str; 3] = ["a", "b", "c"];
const HOSTS: [&str; 3] = ["x.test", "y.test", "*.test"];
const PATHS: [&str; 3] = ["/", "/api", "/api/v1"];

#[derive(Debug, Clone, Copy)]
enum Target {
    Port(u16),
    /// Port 80, with an access rule.
    Protected,
    /// Port 80, with `strip_path`.
    Stripped,
    /// To the other exact name.
    Redirect,
}

/// The service and the target of each address.
type Routes = BTreeMap<(&'static str, &'static str), (&'static str, Target)>;

fn other_name(host: &str) -> &'static str {
    HOSTS[usize::from(host == HOSTS[0])]
}

fn routes() -> impl Strategy<Value = Routes> {
    let targets = vec![Target::Port(80), Target::Port(81), Target::Stripped, Target::Protected, Target::Redirect];
    let path = prop_oneof![1 => Just("/"), 2 => select(&PATHS[..])];
    prop::collection::btree_map((select(&HOSTS[..]), path), (select(&SERVICES[..]), select(targets)), 1..5)
}

/// `versions` has 0 for a service that exists only if it has routes.
fn spec(routes: &Routes, versions: [u8; 3]) -> StackSpec {
    let mut spec = stack("app", []);
    for (name, version) in SERVICES.into_iter().zip(versions) {
        let own = routes.iter().filter(|(_, (owner, _))| *owner == name).map(|((host, path), (_, target))| {
            let (port, redirect) = match target {
                Target::Port(port) => (Some(*port), None),
                Target::Protected | Target::Stripped => (Some(80), None),
                Target::Redirect => (None, Some(format!("https://{}", other_name(host)))),
            };
            let allow = Vec::from_iter(matches!(target, Target::Protected).then(|| "192.0.2.0/24".parse().unwrap()));
            let strip_path = matches!(target, Target::Stripped);
            IngressRoute { path: (*path).to_owned(), port, redirect, allow, strip_path, ..IngressRoute::new(host, 80) }
        });
        let own: Vec<_> = own.collect();
        if version > 0 || !own.is_empty() {
            let one = service(&format!("{name}:{}", version.max(1)))
                .start_first()
                .with(|spec| (spec.ingress, spec.restart.condition) = (own, RestartCondition::None));
            spec.services.extend(stack("app", [(name, one)]).services);
        }
    }
    spec
}

/// Where a visitor ends.
#[derive(Debug, Default, PartialEq)]
struct Visit {
    /// Images with their ports, and the paths that they get.
    backends: BTreeSet<(String, u16, String)>,
    is_protected: bool,
}

fn visit(cluster: &Cluster, (host, path): (&str, &str)) -> Visit {
    let document = document(&cluster.state);
    let hops = std::iter::successors(document.serving(host, path), |served| {
        document.serving(served.route.redirect.as_ref()?.trim_start_matches("https://"), path)
    });
    let Some(served) = hops.take(4).find(|served| served.route.port.is_some()) else { return Visit::default() };
    let tasks = cluster.state.tasks_of(&served.service);
    let tasks = tasks.filter(|task| task.is_active() && task.status.ready && !served.excluded.contains(&task.id));
    let backends = tasks.map(|task| {
        let older = served.older.iter().find(|older| older.tasks.contains(&task.id)).map(|older| &older.route);
        let route = older.unwrap_or(&served.route);
        let prefix = served.prefix.as_ref().filter(|_| older.is_none()).unwrap_or(&route.path);
        let rest = if route.strip_path { path.strip_prefix(prefix.trim_end_matches('/')).unwrap() } else { path };
        (task.spec.container.image.reference.clone(), served.port_of(task.id).unwrap(), rest.to_owned())
    });
    Visit { backends: backends.collect(), is_protected: !served.route.allow.is_empty() }
}

/// All new tasks become ready, except those of one service.
pub fn settle_with_broken(cluster: &mut Cluster, broken: &str) {
    for _ in 0..10 {
        cluster.decide();
        cluster.must(Command::AcknowledgeNetworks { node: node(1), revision: cluster.state.revision });
        cluster.decide();
        for task in cluster.active(&format!("app/{broken}")).iter().filter(|task| !task.status.ready) {
            cluster.report_phase(task.id, Phase::Failed, "broken");
        }
        cluster.follow_assignments();
        cluster.pass(6_000);
    }
}

fn check(old: &Routes, new: &Routes, versions: [u8; 3]) -> Result<(), String> {
    let (before, after) = (deployed(1, spec(old, [0; 3])), deployed(1, spec(new, versions)));
    let mut starting = before.clone();
    starting.deploy(spec(new, versions));
    starting.decide();
    let [mut failed, mut finished] = [starting.clone(), starting.clone()];
    settle_with_broken(&mut failed, SERVICES[0]);
    let mut aborting = failed.clone();
    let is_aborted = control(&mut aborting, RolloutAction::Abort).is_ok();
    let unplanned = aborting.clone();
    aborting.decide();
    let mut aborted = aborting.clone();
    [&mut aborted, &mut finished].into_iter().for_each(Cluster::settle_over_time);
    // A new name without the rule of an old one waits for the new tasks.
    let may_wait = old.values().chain(new.values()).any(|(_, target)| matches!(target, Target::Protected));
    for url in ["x.test", "y.test", "z.test"].into_iter().flat_map(|host| PATHS.map(|path| (host, path))) {
        let ends = [&before, &after].map(|cluster| visit(cluster, url));
        if visit(&finished, url) != ends[1] || (is_aborted && visit(&aborted, url) != ends[0]) {
            return Err(format!("{url:?} does not end at {ends:?}"));
        }
        // A redirect may apply at once, and lead to the tasks that its target has.
        let target_of = |host: &&str| {
            let redirects = |cluster: &&Cluster| {
                document(&cluster.state).serving(host, url.1).is_some_and(|served| served.route.port.is_none())
            };
            [&before, &after].iter().any(redirects).then(|| other_name(host))
        };
        let hops = std::iter::successors(target_of(&url.0), target_of).take(2);
        let targets: Vec<_> =
            hops.flat_map(|host| [&before, &after].map(|cluster| visit(cluster, (host, url.1)))).collect();
        let (is_redirected, right) = (!targets.is_empty(), || ends.iter().chain(&targets));
        for (moment, cluster) in
            [("starting", &starting), ("failed", &failed), ("aborted", &unplanned), ("aborting", &aborting)]
        {
            let seen = visit(cluster, url);
            let is_right =
                |backend| right().any(|one| one.backends.contains(backend) && seen.is_protected >= one.is_protected);
            let works =
                seen.backends.iter().all(is_right) && (!seen.backends.is_empty() || (may_wait && is_redirected));
            if !works && ends.iter().all(|end| !end.backends.is_empty()) {
                return Err(format!("{moment}, {url:?} gives {seen:?} between {ends:?}"));
            }
        }
    }
    Ok(())
}

proptest! {
    #[test]
    fn a_url_reaches_its_old_or_its_new_tasks_throughout(old in routes(), new in routes(), versions in [0..3_u8, 0..3, 0..3]) {
        prop_assert_eq!(check(&old, &new, versions), Ok(()));
    }
}

#[test]
fn a_route_that_moves_twice_skips_the_version_in_between() {
    let old = [(("*.test", "/"), ("b", Target::Port(81))), (("x.test", "/api"), ("c", Target::Protected))];
    let new = [(("x.test", "/api"), ("c", Target::Redirect)), (("y.test", "/api"), ("a", Target::Port(80)))];
    assert_eq!(check(&old.into(), &new.into(), [0, 1, 2]), Ok(()));
}

#[test]
fn a_path_that_falls_to_a_route_with_strip_path_keeps_its_tasks() {
    for (wider, removed) in [("a", "b"), ("b", "a"), ("a", "a")] {
        let new = Routes::from([(("x.test", "/api"), (wider, Target::Stripped))]);
        for mut old in [Routes::new(), new.clone()] {
            old.insert(("x.test", "/api/v1"), (removed, Target::Port(81)));
            assert_eq!(check(&old, &new, [2, 2, 0]), Ok(()), "{old:?}");
        }
    }
}

#[test]
fn a_redirect_from_or_to_a_wildcard_leads_to_the_old_tasks() {
    let mut failures = Vec::new();
    for (from, to) in [("y.test", "*.test"), ("*.test", "x.test")] {
        for (old, redirecting) in SERVICES.into_iter().flat_map(|one| SERVICES.map(|other| (one, other))) {
            let direct = Routes::from([(("y.test", "/"), (old, Target::Port(81)))]);
            let redirected =
                [((from, "/"), (redirecting, Target::Redirect)), ((to, "/"), ("a", Target::Port(80)))].into();
            for (old, new) in [(&direct, &redirected), (&redirected, &direct)] {
                failures.extend(check(old, new, [2, 0, 0]).err().map(|error| format!("{old:?} to {new:?}: {error}")));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn an_abort_keeps_the_port_of_old_tasks_behind_a_redirect() {
    let old = [
        (("x.test", "/"), ("c", Target::Port(81))),
        (("y.test", "/"), ("b", Target::Redirect)),
        (("y.test", "/api"), ("a", Target::Port(80))),
    ];
    let new = [(("*.test", "/"), ("c", Target::Stripped)), (("x.test", "/"), ("a", Target::Protected))];
    assert_eq!(check(&old.into(), &new.into(), [2, 0, 2]), Ok(()));
    let old = [(("*.test", "/"), ("b", Target::Port(80))), (("x.test", "/"), ("a", Target::Stripped))];
    let new = [(("*.test", "/api"), ("c", Target::Redirect)), (("x.test", "/api"), ("a", Target::Port(81)))];
    assert_eq!(check(&old.into(), &new.into(), [2, 0, 0]), Ok(()));
}

#[test]
fn an_abort_follows_two_redirects() {
    let old = [(("*.test", "/"), ("c", Target::Port(81)))];
    let new = [
        (("*.test", "/"), ("c", Target::Redirect)),
        (("x.test", "/"), ("c", Target::Redirect)),
        (("y.test", "/api"), ("b", Target::Stripped)),
    ];
    assert_eq!(check(&old.into(), &new.into(), [2, 0, 2]), Ok(()));
}

#[test]
fn sites_that_redirects_merge_each_keep_their_tasks() {
    let old = [(("*.test", "/"), ("b", Target::Port(81))), (("y.test", "/"), ("c", Target::Port(80)))];
    let mut failures = Vec::new();
    for (one, other) in SERVICES.into_iter().flat_map(|one| SERVICES.map(|other| (one, other))) {
        let old: Routes = old.into_iter().chain([(("x.test", "/api/v1"), ("b", Target::Port(81)))]).collect();
        let new = [
            (("*.test", "/"), (one, Target::Redirect)),
            (("y.test", "/"), (other, Target::Redirect)),
            (("x.test", "/"), ("a", Target::Port(80))),
        ];
        for versions in [[0; 3], [2; 3]] {
            failures.extend(
                check(&old, &new.into(), versions).err().map(|error| format!("{one} {other} {versions:?}: {error}")),
            );
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn an_abort_keeps_a_new_task_until_the_service_that_it_replaced_is_back() {
    let old = [
        (("*.test", "/api"), ("b", Target::Port(81))),
        (("y.test", "/"), ("a", Target::Stripped)),
        (("y.test", "/api/v1"), ("c", Target::Port(81))),
    ];
    let new = [(("x.test", "/"), ("c", Target::Stripped)), (("y.test", "/"), ("a", Target::Redirect))];
    assert_eq!(check(&old.into(), &new.into(), [2, 0, 2]), Ok(()));
}

#[test]
fn a_redirect_waits_for_the_longer_paths_of_its_target() {
    let old = [
        (("*.test", "/"), ("b", Target::Port(80))),
        (("x.test", "/api"), ("c", Target::Redirect)),
        (("y.test", "/"), ("a", Target::Redirect)),
    ];
    let mut new =
        Routes::from([(("*.test", "/"), ("a", Target::Redirect)), (("x.test", "/"), ("b", Target::Port(80)))]);
    assert_eq!(check(&old.into(), &new, [0, 2, 0]), Ok(()));
    new.insert(("x.test", "/api"), ("b", Target::Port(81)));
    assert_eq!(check(&old.into(), &new, [0, 2, 0]), Ok(()));
}

#[test]
fn an_abort_gives_new_tasks_no_route_that_only_the_old_ones_had() {
    let old = [(("*.test", "/"), ("a", Target::Port(80))), (("*.test", "/api"), ("c", Target::Port(80)))];
    let new = [(("*.test", "/"), ("c", Target::Port(81))), (("x.test", "/"), ("a", Target::Port(80)))];
    assert_eq!(check(&old.into(), &new.into(), [2, 0, 2]), Ok(()));
    let old = [(("x.test", "/"), ("a", Target::Port(80))), (("x.test", "/api"), ("c", Target::Port(80)))];
    let new = [(("x.test", "/"), ("c", Target::Redirect)), (("y.test", "/"), ("a", Target::Port(80)))];
    assert_eq!(check(&old.into(), &new.into(), [2, 0, 2]), Ok(()));
}

#[test]
fn merged_sites_do_not_reach_the_old_tasks_of_their_target() {
    let mut failures = Vec::new();
    for (wildcard, redirecting) in SERVICES.into_iter().flat_map(|one| SERVICES.map(|other| (one, other))) {
        let old = Routes::from([
            (("*.test", "/"), (wildcard, Target::Port(80))),
            (("x.test", "/api/v1"), ("a", Target::Port(80))),
            (("y.test", "/"), ("c", Target::Port(80))),
        ]);
        for path in ["/", "/api"] {
            let new = [(("*.test", "/"), (redirecting, Target::Redirect)), (("x.test", path), ("a", Target::Port(80)))];
            let new = Routes::from(new);
            failures.extend(check(&old, &new, [2, 0, 0]).err().map(|error| format!("{old:?} to {new:?}: {error}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn old_tasks_keep_their_port_when_a_redirect_covers_a_part_of_a_site() {
    let cases: [(Routes, Routes); 7] = [
        (
            [
                (("*.test", "/"), ("a", Target::Port(81))),
                (("*.test", "/api"), ("a", Target::Redirect)),
                (("y.test", "/"), ("a", Target::Port(80))),
            ]
            .into(),
            [(("x.test", "/"), ("a", Target::Port(80))), (("y.test", "/"), ("a", Target::Redirect))].into(),
        ),
        (
            [
                (("*.test", "/"), ("a", Target::Port(80))),
                (("y.test", "/"), ("a", Target::Port(81))),
                (("y.test", "/api"), ("a", Target::Redirect)),
            ]
            .into(),
            [(("y.test", "/"), ("a", Target::Port(81)))].into(),
        ),
        (
            [
                (("*.test", "/"), ("b", Target::Port(80))),
                (("x.test", "/"), ("a", Target::Redirect)),
                (("y.test", "/"), ("a", Target::Port(80))),
            ]
            .into(),
            [(("*.test", "/"), ("a", Target::Redirect)), (("x.test", "/"), ("a", Target::Port(80)))].into(),
        ),
        (
            [(("x.test", "/"), ("a", Target::Port(80)))].into(),
            [(("x.test", "/api"), ("b", Target::Redirect)), (("y.test", "/"), ("a", Target::Port(81)))].into(),
        ),
        (
            [(("*.test", "/"), ("a", Target::Port(80))), (("y.test", "/api"), ("c", Target::Redirect))].into(),
            [(("y.test", "/"), ("a", Target::Port(81)))].into(),
        ),
        (
            [(("*.test", "/"), ("b", Target::Redirect)), (("x.test", "/api/v1"), ("a", Target::Port(81)))].into(),
            [(("y.test", "/"), ("a", Target::Port(80)))].into(),
        ),
        (
            [(("x.test", "/api/v1"), ("a", Target::Port(81))), (("y.test", "/"), ("b", Target::Redirect))].into(),
            [(("y.test", "/api"), ("a", Target::Stripped))].into(),
        ),
    ];
    let checked = cases.iter().flat_map(|(old, new)| [(old, new), (new, old)]);
    let failures: Vec<_> = checked
        .filter_map(|(old, new)| check(old, new, [2, 0, 0]).err().map(|error| format!("{old:?} to {new:?}: {error}")))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
