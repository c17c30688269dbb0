//! Finds the problems of a cluster ([`rules`]), decides when their alerts open and are resolved ([`Evaluator`]), and sends them
//! ([`Sender`]). The replicated part is [`stack_planner::alerts`].

mod delivery;
mod evaluator;
pub mod message;
pub mod rules;

pub use delivery::{DeliveryError, Retry, Sender, check_receiver, destination};
pub use evaluator::Evaluator;

/// One line of at most `max` characters. Texts from containers and other servers end up in terminals and headers.
fn one_line(text: &str, max: usize) -> String {
    let mut characters = text.trim().chars().map(|character| if character.is_control() { ' ' } else { character });
    let line: String = characters.by_ref().take(max).collect();
    if characters.next().is_some() { line + "…" } else { line }
}
