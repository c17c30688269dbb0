//! `stack events`.

use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use stack_api::changes::{EventQuery, EventView};
use stack_api::{Client, routes};
use stack_model::event::Event;

use crate::commands::names::{NameResolver, NameTarget};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::Session;

/// Idle timeout. A live controller sends an empty keepalive line every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before trying another controller.
const RETRY: Duration = Duration::from_millis(500);

pub async fn show(
    session: &Session,
    stack: Option<String>,
    follow: bool,
    since: Option<Duration>,
    format: Format,
) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    if let Some(name) = &stack {
        // Events can also be requested for a removed stack.
        let is_stack = |meant: &NameTarget| matches!(meant, NameTarget::Stack(_));
        if let Ok(meant) = NameResolver::of(&client).await?.find(name)
            && !is_stack(&meant)
        {
            return Err(Failure::new(ExitCode::Usage, format!("`{name}` is not a stack"))
                .with_hint(format!("`stack events {}` shows all events of its stack", meant.stack())));
        }
    }
    let since = since.map(|span| output::now().0.saturating_sub(u64::try_from(span.as_millis()).unwrap_or(u64::MAX)));
    let mut query = EventQuery { follow, stack, since, after: None };
    let mut is_first = true;
    loop {
        match print(&client, &mut query, format).await {
            Ok(()) if !follow => return Ok(ExitCode::Done),
            Err(failure) if !follow || is_first || failure.code != ExitCode::Unreachable => return Err(failure),
            // Resume after the last event on another controller.
            Ok(()) | Err(_) => tokio::time::sleep(RETRY).await,
        }
        is_first = false;
    }
}

/// Prints the events of one response and records the last one in `query`.
async fn print(client: &Client, query: &mut EventQuery, format: Format) -> Result<(), Failure> {
    let mut chunks = client.stream(routes::EVENTS, &[], Some(&query.clone())).await?;
    let mut rest = Vec::new();
    while let Ok(Some(chunk)) = tokio::time::timeout(IDLE_TIMEOUT, chunks.next()).await {
        // In follow mode, continue with another controller.
        if query.follow && chunk.is_err() {
            break;
        }
        rest.extend_from_slice(&chunk?);
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=end).collect();
            if line.trim_ascii().is_empty() {
                continue;
            }
            let read = serde_json::from_slice::<EventView>(&line);
            // Skip event types added by newer controllers.
            let Ok(EventView(event)) = read else { continue };
            query.after = Some(event.revision);
            output::data(&text(&event, format));
        }
    }
    Ok(())
}

/// Pure. Formats an event for output.
fn text(event: &Event, format: Format) -> String {
    match format {
        Format::Json => serde_json::to_string(event).unwrap_or_default(),
        Format::Table => {
            let time = SystemTime::UNIX_EPOCH + Duration::from_millis(event.time.0);
            format!("{}  {}", humantime::format_rfc3339_millis(time), event.kind)
        }
    }
}

#[cfg(test)]
mod tests {
    use stack_model::Timestamp;
    use stack_model::event::{Action, EventKind};

    use super::*;

    #[test]
    fn an_event_is_one_line_in_both_formats() {
        let kind = EventKind::Service { service: "shop/web".parse().expect("a key"), action: Action::Updated };
        let event = Event { revision: 7, time: Timestamp(1_500), kind };
        assert_eq!(text(&event, Format::Table), "1970-01-01T00:00:01.500Z  service shop/web updated");
        let json = r#"{"revision":7,"time":1500,"type":"service","service":"shop/web","action":"updated"}"#;
        assert_eq!(text(&event, Format::Json), json);
    }
}
