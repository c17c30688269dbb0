//! Pure. The labels by which a container is known as that of a task.

use std::collections::BTreeMap;

/// The label with a container's task id. The agent owns every container that has it.
pub const TASK_LABEL: &str = "stack.task";

/// The slot of a task's container, as in [`crate::reconcile::plan::slot_name`].
pub(crate) fn slot_of(labels: &BTreeMap<String, String>) -> Option<String> {
    Some(format!("{}/{}.{}", labels.get("stack.stack")?, labels.get("stack.service")?, labels.get("stack.slot")?))
}
