//! New content of a secret undoes no decision of an operator.

use stack_model::release::RolloutAction;
use stack_model::{Content, ContentId, FileKind, Phase, SharedFile, StackSpec};
use stack_planner::{Applied, Command, Rejected};
use stack_testkit::cluster::Cluster;

use crate::releases::{control, migrate, roll_back, with_migration};

const KIND: FileKind = FileKind::Secret;

/// All services mount the secret.
fn file(version: u32) -> StackSpec {
    let mut spec = with_migration(version, |web| web);
    for service in spec.services.values_mut() {
        let reference = serde_json::json!({"source": "key", "target": "/key"});
        service.container.secrets.push(serde_json::from_value(reference).unwrap());
    }
    spec.secrets
        .insert("key".to_owned(), SharedFile { external: true, name: Some("key".to_owned()), ..SharedFile::default() });
    spec
}

fn first_version() -> Cluster {
    let mut cluster = Cluster::of_nodes(2);
    let (name, id) = ("key".to_owned(), ContentId::of_bytes([1; 32]));
    cluster.must(Command::CreateFile { kind: KIND, name, labels: Default::default(), id, content: Content(vec![1]) });
    migrate(&mut cluster, file(1), Phase::Complete);
    cluster
}

fn update(cluster: &mut Cluster, byte: u8) -> Result<Applied, Rejected> {
    let (name, id) = ("key".to_owned(), ContentId::of_bytes([byte; 32]));
    cluster.apply(Command::UpdateFile { kind: KIND, name, id, content: Content(vec![byte]) })
}

#[test]
fn an_update_ends_only_the_pause_of_an_earlier_update() {
    let mut cluster = first_version();
    cluster.deploy(file(2));
    control(&mut cluster, RolloutAction::Pause).unwrap();
    assert!(update(&mut cluster, 2).unwrap_err().to_string().contains("would end the pause"));

    let mut cluster = first_version();
    update(&mut cluster, 2).unwrap();
    control(&mut cluster, RolloutAction::Pause).unwrap();
    update(&mut cluster, 3).unwrap();
}

#[test]
fn an_update_runs_no_migration_that_a_rollback_has_skipped() {
    let mut cluster = first_version();
    migrate(&mut cluster, file(2), Phase::Complete);
    roll_back(&mut cluster, false);
    update(&mut cluster, 2).unwrap();
    cluster.settle_over_time();
    let active = cluster.state.tasks.values().filter(|task| task.is_active());
    let found = Vec::from_iter(active.map(|task| (task.service.to_string(), task.spec.files[0].content.clone())));
    assert_eq!(found, vec![("app/web".to_owned(), ContentId::of_bytes([2; 32])); 2]);
}
