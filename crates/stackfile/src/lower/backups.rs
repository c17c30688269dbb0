//! Pure. Scheduled volume backups.

use std::collections::BTreeMap;

use stack_model::files::SharedFile;
use stack_model::schedule::Schedule;
use stack_model::spec::{BackupSpec, MountSource, ServiceSpec, VolumeSpec};
use stack_model::{StackSpec, Timestamp};

use super::lifecycle::hooks;
use super::read::Fields;
use crate::code::Code;
use crate::diagnostic::{Journal, Problem};
use crate::tree::Node;

const KEEP: u32 = 7;
const MAX_KEEP: i64 = 10_000;
const AGE_KEY_LENGTH: usize = 62;

const KEY: &str = "x-stack-backup";

/// The secrets that backup schedules reference.
pub(super) fn credentials<'a>(top: &Fields<'a>) -> impl Iterator<Item = &'a str> {
    let volumes = top.node("volumes").and_then(Node::as_mapping).into_iter().flatten();
    volumes.filter_map(|(_, volume)| volume.node.get(KEY)?.get("credentials")?.as_text())
}

/// Warns about each schedule that can never produce a backup.
pub(super) fn advise(spec: &StackSpec, top: &Fields<'_>, journal: &mut Journal) {
    let volumes = top.fields("volumes");
    for (key, volume) in spec.volumes.iter().filter(|(_, volume)| volume.backup.is_some()) {
        let is_it =
            |source: &MountSource| matches!(source, MountSource::Volume { name: Some(name), .. } if name == key);
        let mounts_it = |service: &&ServiceSpec| service.container.mounts.iter().any(|mount| is_it(&mount.source));
        let mut services = spec.services.values().filter(mounts_it).peekable();
        let users = spec.services.iter().filter(|(_, service)| mounts_it(service)).map(|(name, _)| name.as_str());
        check_hook_service(
            volume.backup.as_ref(),
            &users.collect::<Vec<_>>(),
            &volumes.fields(key).fields(KEY),
            journal,
        );
        let (reason, hint) = if volume.driver_options.contains_key("device") {
            ("its data is on external storage", "use that storage system's backup tools")
        } else if services.peek().is_none() {
            ("no service of this stack mounts it", "define the schedule in the stack whose service mounts it")
        } else if services.all(|service| service.mode.slots().is_none()) {
            ("only global services mount it", "run `stack volume backup VOLUME FILE --node NODE` for each host")
        } else {
            continue;
        };
        let fields = volumes.fields(key);
        let message = format!("volume `{key}` is not backed up: {reason}");
        journal.push(Problem::new(Code::NoBackups, fields.key_place(KEY), &fields.path.key(KEY), message).hint(hint));
    }
}

/// `users` lists the services that mount the volume.
fn check_hook_service(backup: Option<&BackupSpec>, users: &[&str], fields: &Fields<'_>, journal: &mut Journal) {
    let Some(backup) = backup else { return };
    let (key, message) = match &backup.service {
        Some(service) if !users.contains(&service.as_str()) => {
            ("service", format!("no service `{}` mounts this volume", crate::tree::shortened(service)))
        }
        None if backup.has_hooks() && users.len() > 1 => (
            if backup.before.is_empty() { "after" } else { "before" },
            "several services could run the commands".to_owned(),
        ),
        _ => return,
    };
    let hint = format!("set `service` to the one that should run them: {}", users.join(", "));
    journal.push(Problem::new(Code::BadValue, fields.key_place(key), &fields.path.key(key), message).hint(hint));
}

/// Checks that bucket credentials refer to secrets of the stack.
pub(super) fn check_secrets(
    volumes: &BTreeMap<String, VolumeSpec>,
    secrets: &BTreeMap<String, SharedFile>,
    top: &Fields<'_>,
    journal: &mut Journal,
) {
    for (name, volume) in volumes {
        let key = volume.backup.as_ref().and_then(|backup| backup.credentials.as_ref());
        let Some(key) = key.filter(|key| !secrets.contains_key(*key)) else { continue };
        let volumes = top.fields("volumes");
        let volume = volumes.fields(name);
        let backup = volume.fields(KEY);
        let problem = format!("there is no secret `{}`", crate::tree::shortened(key));
        journal.push(
            Problem::new(Code::Undefined, backup.key_place("credentials"), &backup.path.key("credentials"), problem)
                .hint("define it under the top-level key `secrets`"),
        );
    }
}

/// `x-stack-backup` of a volume.
pub(super) fn backup(volume: &Fields<'_>, journal: &mut Journal) -> Option<BackupSpec> {
    volume.node(KEY)?;
    let fields = volume.fields(KEY);
    let keep = fields.integer("keep", 1, MAX_KEEP, journal).and_then(|keep| u32::try_from(keep).ok());
    let spec = BackupSpec {
        schedule: fields.text("schedule", journal)?,
        keep: keep.unwrap_or(KEEP),
        to: fields.text("to", journal)?,
        endpoint: fields.text("endpoint", journal),
        region: fields.text("region", journal),
        credentials: fields.text("credentials", journal),
        recipients: fields.texts("recipients", journal).unwrap_or_default(),
        service: fields.text("service", journal),
        before: hooks(&fields, "before", journal),
        after: hooks(&fields, "after", journal),
    };
    let mut reject = |key: &str, code: Code, problem: String, hint: &str| {
        journal.push(Problem::new(code, fields.key_place(key), &fields.path.key(key), problem).hint(hint));
    };
    match spec.schedule.parse::<Schedule>().map(|schedule| schedule.next(Timestamp(0))) {
        Ok(Some(_)) => {}
        Ok(None) => {
            let problem = "the schedule is never due, so only `stack backup run` writes backups".to_owned();
            reject("schedule", Code::NoBackups, problem, "choose a day that exists in the month");
        }
        Err(error) => reject("schedule", Code::BadValue, error.to_string(), "times are in UTC"),
    }
    let is_public_key = |key: &String| key.len() == AGE_KEY_LENGTH && key.starts_with("age1");
    if !spec.recipients.iter().all(is_public_key) || (spec.recipients.is_empty() && fields.node("recipients").is_some())
    {
        let hint = "`age-keygen -y KEY_FILE` prints the public key; never put the secret key in a stack file";
        reject("recipients", Code::BadValue, "expected age public keys, which start with `age1`".to_owned(), hint);
    }
    let has_scheme =
        |url: &String| ["http://", "https://"].iter().any(|scheme| url.to_ascii_lowercase().starts_with(scheme));
    if spec.to.starts_with("s3://") && !spec.endpoint.as_ref().is_none_or(has_scheme) {
        reject("endpoint", Code::BadValue, "the endpoint is not a URL".to_owned(), "use `https://HOST`");
    }
    match spec.to.strip_prefix("s3://") {
        Some(rest) if rest.split('/').next().is_none_or(str::is_empty) => {
            reject("to", Code::BadValue, "the bucket has no name".to_owned(), "use `s3://BUCKET/PREFIX`");
        }
        Some(_) if spec.credentials.is_none() => reject(
            "to",
            Code::MissingKey,
            "a bucket requires credentials".to_owned(),
            "set `credentials` to an entry of `secrets` that contains `ACCESS_KEY:SECRET_KEY`",
        ),
        None if !spec.to.starts_with('/') => reject(
            "to",
            Code::NotAbsolute,
            "the backup directory is not an absolute path".to_owned(),
            "use a host directory, such as `/srv/backups`, or `s3://BUCKET/PREFIX`",
        ),
        _ => {}
    }
    Some(spec)
}
