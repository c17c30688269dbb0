//! Ctrl-C ends only the client.

use nix::sys::signal::{SigHandler, Signal, raise};
use tokio::signal::unix::{SignalKind, signal};

use crate::output;

/// From now on, says so before the process ends by that signal.
pub(super) fn explain_release(stack: &str) {
    let (Ok(mut interrupts), stack) = (signal(SignalKind::interrupt()), stack.to_owned()) else { return };
    stack_spawn::spawn(async move {
        interrupts.recv().await;
        output::warning(&format!("interrupted, but the release of {stack} goes on"));
        output::hint(&format!("`stack rollout status {stack}` shows it; `stack rollout abort {stack}` rolls it back"));
        // A shell ends its script only if the command has died of the signal.
        // SAFETY: the default action runs no code of this process.
        #[expect(unsafe_code, reason = "tokio cannot remove its handler")]
        let _ = unsafe { nix::sys::signal::signal(Signal::SIGINT, SigHandler::SigDfl) };
        let _ = raise(Signal::SIGINT);
    });
}
