//! Commands that run in a task's container after its start and before its stop (`post_start`, `pre_stop`).

use std::time::Duration;

use stack_api::error::full_text;
use stack_engine::Engine;
use stack_engine::container::{ContainerId, ExecConfig};
use stack_model::lifecycle::Hook;

/// The total timeout for a container's `post_start` commands.
pub const POST_START_TIMEOUT: Duration = Duration::from_secs(300);
/// The default grace period for stopping a container.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// Runs the hooks in order until one fails.
///
/// # Errors
/// Returns a message with the failed command and how it ended.
pub async fn run(engine: &Engine, container: &ContainerId, hooks: &[Hook], longest: Duration) -> Result<(), String> {
    if hooks.is_empty() {
        return Ok(());
    }
    let all = async {
        for hook in hooks {
            run_one(engine, container, hook)
                .await
                .map_err(|reason| format!("`{}` {reason}", hook.command.join(" ")))?;
        }
        Ok(())
    };
    let late = |_| Err(format!("its commands did not finish within {} s", longest.as_secs()));
    tokio::time::timeout(longest, all).await.unwrap_or_else(late)
}

async fn run_one(engine: &Engine, container: &ContainerId, hook: &Hook) -> Result<(), String> {
    let config = ExecConfig {
        arguments: hook.command.clone(),
        environment: hook.environment.clone(),
        user: hook.user.clone(),
        working_dir: hook.working_dir.clone(),
        privileged: hook.privileged,
        ..ExecConfig::default()
    };
    let rejected = |error: &(dyn std::error::Error + 'static)| format!("cannot be run: {}", full_text(error));
    let exec = engine.execs().create(container, config).await.map_err(|error| rejected(&error))?;
    engine.execs().start(&exec, None, None).await.map_err(|error| rejected(&error))?;
    match engine.execs().wait(&exec).await.map_err(|error| rejected(&error))? {
        Some(0) => Ok(()),
        Some(code) => Err(format!("ended with exit code {code}")),
        None => Err("ended with an unknown status".to_owned()),
    }
}
