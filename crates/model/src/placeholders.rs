//! Pure. Docker's service templates, such as `{{.Node.Hostname}}` and `{{.Task.Slot}}`, expanded for each task.

use std::collections::BTreeMap;

use crate::swarm::service_name;
use crate::{NodeId, ServiceKey, Slot, TaskId};

/// The values for the placeholders in a task's specification.
#[derive(Debug, Clone, Copy)]
pub struct Placeholders<'a> {
    pub task: TaskId,
    pub service: &'a ServiceKey,
    /// The labels of its container.
    pub labels: &'a BTreeMap<String, String>,
    pub slot: Slot,
    pub node: NodeId,
    pub node_name: &'a str,
}

impl Placeholders<'_> {
    /// Replaces every known placeholder and leaves others unchanged.
    #[must_use]
    pub fn fill(&self, text: &str) -> String {
        Self::replace(text, |name| self.value(name))
    }

    /// Expands a secret or config, which can also use `{{ env "NAME" }}`. As in Swarm, an unset variable is empty.
    #[must_use]
    pub fn fill_file(&self, text: &str, environment: &BTreeMap<String, String>) -> String {
        let variable = |name: &str| environment.get(name).map(|value| self.fill(value)).unwrap_or_default();
        Self::replace(text, |inside| Self::variable_name(inside).map(variable).or_else(|| self.value(inside)))
    }

    /// Fills in what is the same for all tasks of a service, and gives the slot its usual spelling.
    #[must_use]
    pub fn fill_service(text: &str, service: &ServiceKey, labels: &BTreeMap<String, String>) -> String {
        Self::replace(text, |name| match name {
            ".Task.Slot" => Some(crate::spec::SLOT.to_owned()),
            _ => Self::of_service(name, service, labels),
        })
    }

    /// Whether a text with placeholders could expand to this one.
    #[must_use]
    pub fn matches(template: &str, text: &str) -> bool {
        let pattern = Self::replace(template, |_| Some("\0".to_owned()));
        let Some((first, others)) = pattern.split_once('\0') else { return false };
        let (middle, last) = others.rsplit_once('\0').unwrap_or(("", others));
        let rest = text.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
        rest.and_then(|rest| middle.split('\0').try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))).is_some()
    }

    /// The name in `env "NAME"`.
    #[must_use]
    pub fn variable_name(inside: &str) -> Option<&str> {
        let name = inside.strip_prefix("env ")?.trim_start().strip_prefix('"')?.strip_suffix('"')?;
        (!name.contains(['"', '\\'])).then_some(name)
    }

    fn replace(text: &str, value: impl Fn(&str) -> Option<String>) -> String {
        let mut filled = String::with_capacity(text.len());
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("{{") {
            let Some((inside, tail)) = after.split_once("}}") else { break };
            filled.push_str(before);
            match value(inside.trim()) {
                Some(value) => filled.push_str(&value),
                None => {
                    filled.push_str("{{");
                    filled.push_str(inside);
                    filled.push_str("}}");
                }
            }
            rest = tail;
        }
        filled.push_str(rest);
        filled
    }

    /// The task's container name: `shop_web.1.` followed by the task id.
    #[must_use]
    pub fn task_name(&self) -> String {
        let (service, task) = (service_name(self.service, self.labels), self.task);
        match self.slot {
            Slot::Replica(number) => format!("{service}.{number}.{task}"),
            Slot::Node(_) => format!("{service}.{task}"),
        }
    }

    fn of_service(name: &str, key: &ServiceKey, labels: &BTreeMap<String, String>) -> Option<String> {
        match name {
            ".Service.Name" => Some(service_name(key, labels)),
            ".Service.ID" => Some(key.to_string()),
            // The label in which `docker stack deploy` stores the stack name.
            r#"index .Service.Labels "com.docker.stack.namespace""# => Some(key.stack.to_string()),
            _ => None,
        }
    }

    fn value(&self, name: &str) -> Option<String> {
        Some(match name {
            ".Node.ID" => self.node.to_string(),
            ".Node.Hostname" => self.node_name.to_owned(),
            ".Task.ID" => self.task.to_string(),
            ".Task.Name" => self.task_name(),
            ".Task.Slot" => self.slot.to_string(),
            _ => return Self::of_service(name, self.service, self.labels),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_matches_what_it_can_expand_to() {
        let template = "v-{{.Node.Hostname}}-x-{{ .Task.ID }}.db";
        assert!(Placeholders::matches(template, "v-alpha-x-1.db"));
        assert!(
            ["v-alpha-1.db", "w-alpha-x-1.db", "v-alpha-x-1"].iter().all(|text| !Placeholders::matches(template, text))
        );
        assert!(!Placeholders::matches("plain", "plain"));
    }

    #[test]
    fn known_placeholders_are_filled_and_others_stay() {
        let service = "shop/web".parse().expect("a service");
        let placeholders = Placeholders {
            task: TaskId::from_bits(1),
            service: &service,
            labels: &BTreeMap::new(),
            slot: Slot::Replica(3),
            node: NodeId::from_bits(2),
            node_name: "alpha",
        };
        assert_eq!(placeholders.fill("{{.Node.Hostname}}-{{ .Task.Slot }}"), "alpha-3");
        assert_eq!(placeholders.fill("{{.Other}} {{ open"), "{{.Other}} {{ open");
        assert_eq!(placeholders.fill("{{.Service.Name}}"), "shop_web");
        assert_eq!(placeholders.fill("{{.Task.Name}}"), format!("shop_web.3.{}", TaskId::from_bits(1)));
        let stack = r#"{{ index .Service.Labels "com.docker.stack.namespace" }}_db"#;
        assert_eq!(placeholders.fill(stack), "shop_db");
    }
}
