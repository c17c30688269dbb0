//! Pure. The text of a message, and its form for each kind of receiver.

use serde::Serialize;
use serde_json::{Value, json};
use stack_model::alert::{AlertSettings, AlertStatus, Notification, Severity};

/// More notifications than this are listed by their titles only.
const MAX_EXPLAINED: usize = 5;
/// Discord rejects content of more than 2,000 characters.
const MAX_DISCORD_BYTES: usize = 1_900;
/// ntfy turns a message of more than 4,096 bytes into an attachment.
const MAX_CHAT_BYTES: usize = 3_900;

/// One request or mail. This is also the body for a generic webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Message {
    pub cluster_id: String,
    /// One line.
    pub title: String,
    pub text: String,
    /// Empty in a test.
    pub notifications: Vec<Notification>,
}

fn headline(Notification { status, alert, time, .. }: &Notification) -> String {
    match status {
        AlertStatus::Firing => format!("{}: {}", alert.problem.severity, alert.problem.summary),
        AlertStatus::Resolved => format!("resolved after {}: {}", time.since(alert.opened_at), alert.problem.summary),
    }
}

fn worst_firing(notifications: &[Notification]) -> Option<Severity> {
    notifications.iter().filter(|one| one.status == AlertStatus::Firing).map(|one| one.alert.problem.severity).max()
}

impl Message {
    fn with_settings(mut self, settings: &AlertSettings) -> Self {
        if let Some(name) = &settings.cluster_name {
            self.title = format!("[{name}] {}", self.title);
        }
        self.text.extend(settings.console_url.iter().map(|url| format!("\n{url}")));
        self
    }

    #[must_use]
    pub fn new(cluster_id: &str, settings: &AlertSettings, notifications: Vec<Notification>) -> Self {
        let mut lines = Vec::new();
        for notification in &notifications {
            let problem = &notification.alert.problem;
            if notifications.len() > 1 {
                lines.push(headline(notification));
            }
            if notification.status == AlertStatus::Firing && notifications.len() <= MAX_EXPLAINED {
                lines.extend(problem.explanation().map(|line| format!("- {line}")));
                lines.push(format!("hint: {}", problem.hint));
            }
        }
        let firing = notifications.iter().filter(|one| one.status == AlertStatus::Firing).count();
        let title = match (notifications.as_slice(), worst_firing(&notifications), notifications.len() - firing) {
            ([only], ..) => headline(only),
            (_, None, resolved) => format!("{resolved} alerts resolved"),
            (_, Some(severity), 0) => format!("{severity}: {firing} alerts"),
            (_, Some(severity), resolved) => format!("{severity}: {firing} firing, {resolved} resolved"),
        };
        let text = if lines.is_empty() { "The problem is gone.".to_owned() } else { lines.join("\n") };
        Self { cluster_id: cluster_id.to_owned(), title, text, notifications }.with_settings(settings)
    }

    #[must_use]
    pub fn test(cluster_id: &str, settings: &AlertSettings) -> Self {
        let (title, text) = ("test of alerts".to_owned(), "Alerts of this cluster will arrive here.".to_owned());
        Self { cluster_id: cluster_id.to_owned(), title, text, notifications: Vec::new() }.with_settings(settings)
    }

    /// Slack reads `<…>` as a link or a mention.
    pub(crate) fn for_slack(&self) -> Value {
        let text = shortened(format!("{}\n{}", self.title, self.text), MAX_CHAT_BYTES);
        json!({"text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"), "mrkdwn": false})
    }

    /// Discord always reads Markdown.
    pub(crate) fn for_discord(&self) -> Value {
        let mut content = String::new();
        for line in format!("{}\n{}", self.title, self.text).split_inclusive('\n') {
            // Only the console's URL has a line of its own, and a backslash would become part of it.
            let is_url = line.starts_with("https://") || line.starts_with("http://");
            for character in line.chars() {
                if !is_url && "\\*_~`|<>[]#".contains(character) {
                    content.push('\\');
                }
                content.push(character);
            }
        }
        json!({"content": shortened(content, MAX_DISCORD_BYTES), "allowed_mentions": {"parse": []}})
    }

    /// The query and the body. Unlike a header, a query can have any characters.
    pub(crate) fn for_ntfy(&self) -> ([(&str, &str); 2], String) {
        let priority = if worst_firing(&self.notifications) == Some(Severity::Critical) { "high" } else { "default" };
        ([("title", &self.title), ("priority", priority)], shortened(self.text.clone(), MAX_CHAT_BYTES))
    }
}

fn shortened(mut text: String, max_bytes: usize) -> String {
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes));
        text.push_str("…\n(`stack status` shows the rest)");
    }
    text
}
