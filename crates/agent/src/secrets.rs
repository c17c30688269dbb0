//! This host's secrets and configs. Their contents arrive with the assignment and stay in memory. A task's files are in
//! a tmpfs under the run directory and are mounted into its container. They survive an agent restart but not a reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use stack_engine::memory::keep_in_memory;
use stack_model::{AssignedTask, Assignment, Contents, DesiredState, TaskFile, TaskId};

use crate::reconcile::host::StepFailure;

/// The host path of a task's file, which is mounted into its container.
#[must_use]
pub fn path(root: &Path, task: TaskId, index: usize) -> PathBuf {
    root.join(task.to_string()).join(index.to_string())
}

#[derive(Debug, Default)]
struct FilesState {
    /// The file contents received from the controllers.
    contents: Contents,
    /// Tasks that should run and have files.
    tasks: BTreeMap<TaskId, Arc<AssignedTask>>,
}

/// The files of this host's tasks. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Files {
    root: Arc<Path>,
    known: Arc<Mutex<FilesState>>,
}

impl Files {
    /// Uses a directory under `run`, which a reboot clears. Creates nothing yet.
    #[must_use]
    pub fn new(run: &Path) -> Self {
        Self { root: run.join("files").into(), known: Arc::default() }
    }

    /// The directory of the files.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    fn known(&self) -> MutexGuard<'_, FilesState> {
        self.known.lock()
    }

    /// Applies an assignment and its file contents. Removes the files of tasks that should no longer run; a container
    /// that is still running can still read its files.
    pub fn hear(&self, assignment: &Assignment, contents: Contents) {
        let desired = assignment
            .tasks
            .iter()
            .filter(|(_, assigned)| assigned.desired == DesiredState::Running && !assigned.spec.files.is_empty());
        let tasks: BTreeMap<TaskId, Arc<AssignedTask>> =
            desired.map(|(task, assigned)| (*task, Arc::new(assigned.clone()))).collect();
        let names: BTreeSet<String> = tasks.keys().map(ToString::to_string).collect();
        *self.known() = FilesState { contents, tasks };
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let keeps = entry.file_name().to_str().is_some_and(|name| names.contains(name));
            if !keeps && let Err(error) = fs::remove_dir_all(entry.path()) {
                tracing::warn!(error = stack_faults::full_text(&error), path = %entry.path().display(), "could not remove the files of a finished task");
            }
        }
    }

    /// The files of a single container that is not part of an assignment.
    pub(crate) fn of_one(run: &Path, contents: Contents) -> Self {
        let files = Self::new(&run.join("one-off"));
        files.known().contents = contents;
        files
    }

    /// Removes a container's files. A running container still sees them.
    pub(crate) fn remove(&self, task: TaskId) {
        match fs::remove_dir_all(self.root.join(task.to_string())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(error = stack_faults::full_text(&error), %task, "could not remove the files of a removed container");
            }
            _ => {}
        }
    }

    pub(crate) fn content(&self, id: &stack_model::ContentId) -> Option<stack_model::Content> {
        self.known().contents.get(id).cloned()
    }

    /// The assigned task, if it has files.
    #[must_use]
    pub fn of(&self, task: TaskId) -> Option<Arc<AssignedTask>> {
        self.known().tasks.get(&task).cloned()
    }

    /// Creates a task's missing files. `fill` expands the service templates in those that use them.
    ///
    /// # Errors
    /// Fails if a file's content has not been received yet, or on an I/O error. Both are retryable.
    pub fn prepare(&self, task: TaskId, files: &[TaskFile], fill: &dyn Fn(&str) -> String) -> Result<(), StepFailure> {
        for (index, file) in files.iter().enumerate() {
            let path = path(&self.root, task, index);
            // An existing file is complete, since it was renamed into place.
            if path.exists() {
                continue;
            }
            let content = self.content(&file.content).ok_or_else(|| StepFailure {
                message: format!(
                    "waiting for {} `{}`: its content is not stored on this host, and no controller has sent it \
                     since the host started",
                    file.kind, file.name
                ),
                may_heal: true,
            })?;
            let filled = match std::str::from_utf8(&content.0) {
                Ok(text) if file.template => fill(text).into_bytes(),
                Ok(_) | Err(_) => content.0,
            };
            self.write(&path, &filled, file).map_err(|error| StepFailure {
                message: format!("{} `{}` cannot be created: {error}", file.kind, file.name),
                may_heal: true,
            })?;
        }
        Ok(())
    }

    fn write(&self, path: &Path, bytes: &[u8], file: &TaskFile) -> io::Result<()> {
        let closed = |path: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        closed(&self.root)?;
        keep_in_memory(&self.root, "stack-files")?;
        let directory = path.parent().unwrap_or(&self.root);
        closed(directory)?;
        let replacement = stack_durable::Replacement::new(path, stack_durable::PRIVATE)?.with(bytes)?;
        std::os::unix::fs::fchown(replacement.file(), Some(file.reference.uid), Some(file.reference.gid))?;
        replacement.file().set_permissions(fs::Permissions::from_mode(file.reference.mode))?;
        replacement.rename().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use stack_model::{Content, ContentId, FileKind, FileReference};

    use super::*;

    fn file(id: u8, template: bool, mode: u32) -> TaskFile {
        TaskFile {
            kind: FileKind::Secret,
            name: "shop_password".to_owned(),
            content: ContentId::of_bytes([id; 32]),
            template,
            reference: FileReference {
                source: "password".to_owned(),
                target: "/run/secrets/password".to_owned(),
                uid: 0,
                gid: 0,
                mode,
            },
        }
    }

    fn assignment(tasks: &[(u128, &str)]) -> Assignment {
        let tasks: BTreeMap<String, serde_json::Value> = tasks
            .iter()
            .map(|(task, desired)| {
                let assigned = serde_json::json!({
                    "service": "shop/web", "slot": {"replica": 1}, "desired": desired,
                    "spec": {"container": {"image": {"reference": "web"}}, "files": [file(1, false, 0o400)]},
                });
                (TaskId::from_bits(*task).to_string(), assigned)
            })
            .collect();
        let node = stack_model::NodeId::from_bits(1);
        serde_json::from_value(serde_json::json!({"node": node, "generation": 1, "tasks": tasks}))
            .expect("an assignment")
    }

    fn contents() -> Contents {
        Contents::from([(ContentId::of_bytes([1; 32]), Content(b"slot {{.Task.Slot}}".to_vec()))])
    }

    /// A directory that is already in memory, so that the test mounts nothing.
    fn run() -> tempfile::TempDir {
        tempfile::tempdir_in("/dev/shm").expect("a directory in memory")
    }

    #[test]
    fn task_waits_for_its_secret_and_keeps_it_without_controllers() {
        let run = run();
        let files = Files::new(run.path());
        let task = TaskId::from_bits(7);
        let desired = [file(1, false, 0o440), file(1, true, 0o444)];
        let as_it_is = |text: &str| text.replace("{{.Task.Slot}}", "3");
        let failure = files.prepare(task, &desired, &as_it_is).expect_err("nobody has said it");
        assert!(failure.may_heal);
        assert!(failure.message.starts_with("waiting for secret `shop_password`"), "{}", failure.message);

        files.hear(&assignment(&[(7, "running")]), contents());
        files.prepare(task, &desired, &as_it_is).expect("it is told");
        let first = path(files.root(), task, 0);
        assert_eq!(fs::read_to_string(&first).expect("a file"), "slot {{.Task.Slot}}");
        assert_eq!(fs::read_to_string(path(files.root(), task, 1)).expect("a file"), "slot 3");
        assert_eq!(fs::metadata(&first).expect("a file").mode() & 0o7777, 0o440);
        assert_eq!(fs::metadata(files.root()).expect("a directory").mode() & 0o777, 0o700);

        // The agent restarts and reaches no controller.
        let files = Files::new(run.path());
        files.hear(&assignment(&[(7, "running")]), Contents::new());
        files.prepare(task, &desired, &as_it_is).expect("they are there");
        assert!(files.of(task).is_some());
    }

    #[test]
    fn files_of_a_finished_task_are_removed() {
        let run = run();
        let files = Files::new(run.path());
        files.hear(&assignment(&[(7, "running"), (8, "running")]), contents());
        for number in [7, 8] {
            files.prepare(TaskId::from_bits(number), &[file(1, false, 0o444)], &str::to_owned).expect("made");
        }
        files.hear(&assignment(&[(7, "stopped"), (8, "running")]), contents());
        assert!(!files.root().join(TaskId::from_bits(7).to_string()).exists());
        assert!(path(files.root(), TaskId::from_bits(8), 0).exists());
    }

    #[test]
    fn secret_content_appears_in_no_message() {
        let files = Files::new(run().path());
        files.hear(&assignment(&[(7, "running")]), contents());
        assert!(!format!("{files:?}").contains("slot {{"));
    }
}
