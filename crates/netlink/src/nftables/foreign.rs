//! Pure. What a rule of another program may do.

use super::lowering::{DROP, EXPRESSION_DATA, EXPRESSION_NAME};
use super::{ListedRule, VERDICT, VERDICT_CODE};
use crate::message::{at, attributes, find, text_of};

/// `NFTA_IMMEDIATE_DATA`.
const IMMEDIATE_DATA: u16 = 2;
/// `NFTA_TARGET_NAME`.
const TARGET_NAME: u16 = 1;

impl ListedRule {
    /// False only if it surely lets no new connection pass: it has no such verdict, or it looks at nothing but conntrack.
    #[must_use]
    pub fn may_accept_new(&self) -> bool {
        let (mut may_accept, mut reads_conntrack, mut reads_packet) = (false, false, false);
        for (_, expression) in attributes(&self.expressions) {
            match find(expression, EXPRESSION_NAME).map(text_of).unwrap_or_default().as_str() {
                "immediate" => may_accept |= verdict(expression).is_some_and(|code| code != DROP),
                "lookup" | "queue" | "target" => may_accept = true,
                "ct" => reads_conntrack = true,
                "bitwise" | "cmp" | "counter" | "log" => {}
                _ => reads_packet = true,
            }
        }
        may_accept && (reads_packet || !reads_conntrack)
    }

    /// Whether it drops or rejects without a condition.
    #[must_use]
    pub fn refuses_all(&self) -> bool {
        let name = |expression| find(expression, EXPRESSION_NAME).map(text_of).unwrap_or_default();
        let mut expressions = attributes(&self.expressions).map(|(_, expression)| (name(expression), expression));
        let first = expressions.find(|(name, _)| !matches!(name.as_str(), "counter" | "log"));
        first.is_some_and(|(name, expression)| match name.as_str() {
            "immediate" => verdict(expression) == Some(DROP),
            "reject" => true,
            "target" => target(expression).is_some_and(|target| target == "REJECT"),
            _ => false,
        })
    }
}

/// The name of an iptables extension.
fn target(expression: &[u8]) -> Option<String> {
    find(find(expression, EXPRESSION_DATA)?, TARGET_NAME).map(text_of)
}

fn verdict(immediate: &[u8]) -> Option<i32> {
    let data = find(find(immediate, EXPRESSION_DATA)?, IMMEDIATE_DATA)?;
    at(find(find(data, VERDICT)?, VERDICT_CODE)?, 0).map(i32::from_be_bytes)
}
