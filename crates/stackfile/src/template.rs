//! Pure. Variable interpolation: `$NAME`, `${NAME}`, and the operators of the Compose Specification.
//!
//! Variable values are not expanded again.

/// The maximum nesting depth of references within defaults.
const MAX_DEPTH: usize = 32;
/// The maximum size of an expanded string in bytes, because chained variables can double it at every step.
const MAX_BYTES: usize = 1 << 20;

/// An interpolation error. The fields hold only text from the file, never variable values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// A malformed reference.
    #[error("`{fragment}` is not a variable reference")]
    Invalid {
        /// The text from the dollar sign on, truncated.
        fragment: String,
        /// The byte offset of the fragment.
        offset: usize,
    },
    /// A `${NAME:?message}` variable is unset, or is empty and the colon form was used.
    #[error("the variable `{name}` must be set{}{message}", if message.is_empty() { "" } else { ": " })]
    Required {
        name: String,
        /// The error message from the file.
        message: String,
    },
    /// References are nested more than 32 deep.
    #[error("variable references are nested more than {MAX_DEPTH} deep")]
    TooDeep,
    /// The result is longer than 1 MiB.
    #[error("the variables expand to more than {MAX_BYTES} bytes")]
    TooLong,
}

/// Returns the interpolated string, and the names of variables that had neither a value nor a default.
pub(crate) fn substitute(
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
) -> Result<String, TemplateError> {
    evaluate(text, 0, lookup, unset, 0)
}

fn evaluate(
    text: &str,
    base: usize,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<String, TemplateError> {
    if depth > MAX_DEPTH {
        return Err(TemplateError::TooDeep);
    }
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        result.push_str(&rest[..at]);
        let offset = base + (text.len() - rest.len()) + at;
        let after = &rest[at + 1..];
        if let Some(next) = after.strip_prefix('$') {
            result.push('$');
            rest = next;
        } else if let Some(inner) = after.strip_prefix('{') {
            let invalid = || TemplateError::Invalid { fragment: fragment(&rest[at..]), offset };
            let (body, next) = braced(inner).ok_or_else(invalid)?;
            let name = name_prefix(body);
            if name.is_empty() {
                return Err(invalid());
            }
            let inner_base = offset + 2;
            let operation = &body[name.len()..];
            result.push_str(&reference(name, operation, inner_base, lookup, unset, depth, &invalid)?);
            rest = next;
        } else {
            let name = name_prefix(after);
            if name.is_empty() {
                result.push('$');
            } else if let Some(value) = lookup(name) {
                result.push_str(&value);
            } else {
                unset.push(name.to_owned());
            }
            rest = &after[name.len()..];
        }
        if result.len() > MAX_BYTES {
            return Err(TemplateError::TooLong);
        }
    }
    result.push_str(rest);
    Ok(result)
}

fn reference(
    name: &str,
    operation: &str,
    base: usize,
    lookup: &dyn Fn(&str) -> Option<String>,
    unset: &mut Vec<String>,
    depth: usize,
    invalid: &dyn Fn() -> TemplateError,
) -> Result<String, TemplateError> {
    let value = lookup(name);
    if operation.is_empty() {
        if value.is_none() {
            unset.push(name.to_owned());
        }
        return Ok(value.unwrap_or_default());
    }
    let (colon, operator) = match operation.strip_prefix(':') {
        Some(operator) => (true, operator),
        None => (false, operation),
    };
    // With the colon, an empty value counts as unset.
    let value = value.filter(|value| !(colon && value.is_empty()));
    let Some(kind) = operator.chars().next().filter(|kind| matches!(kind, '-' | '+' | '?')) else {
        return Err(invalid());
    };
    let argument = &operator[1..];
    let argument_base = base + name.len() + usize::from(colon) + 1;
    let mut evaluated = || evaluate(argument, argument_base, lookup, unset, depth + 1);
    match (kind, value) {
        ('-' | '?', Some(value)) => Ok(value),
        ('-', None) | ('+', Some(_)) => evaluated(),
        ('+', None) => Ok(String::new()),
        _ => Err(TemplateError::Required { name: name.to_owned(), message: evaluated()? }),
    }
}

/// One variable reference in a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reference<'a> {
    pub name: &'a str,
    pub operator: Operator<'a>,
}

/// The modifier of a reference. Its operand is verbatim, not interpolated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator<'a> {
    /// `$NAME`, `${NAME}`.
    None,
    /// `${NAME-text}`, `${NAME:-text}`: the value used if the variable is unset.
    Default(&'a str),
    /// `${NAME+text}`, `${NAME:+text}`: the value used if the variable is set.
    Alternative(&'a str),
    /// `${NAME?text}`, `${NAME:?text}`: the variable must be set.
    Required,
}

/// Visits every variable reference in a string, including those within defaults. Malformed references are skipped.
pub(crate) fn references<'a>(text: &'a str, visit: &mut dyn FnMut(Reference<'a>)) {
    visit_references(text, 0, visit);
}

fn visit_references<'a>(text: &'a str, depth: usize, visit: &mut dyn FnMut(Reference<'a>)) {
    if depth > MAX_DEPTH {
        return;
    }
    let mut rest = text;
    while let Some((_, after)) = rest.split_once('$') {
        if let Some(next) = after.strip_prefix('$') {
            rest = next;
            continue;
        }
        let Some(inner) = after.strip_prefix('{') else {
            let name = name_prefix(after);
            if !name.is_empty() {
                visit(Reference { name, operator: Operator::None });
            }
            rest = &after[name.len()..];
            continue;
        };
        let Some((body, next)) = braced(inner) else { return };
        rest = next;
        let name = name_prefix(body);
        let operation = &body[name.len()..];
        let operation = operation.strip_prefix(':').unwrap_or(operation);
        let argument = operation.get(1..).unwrap_or_default();
        let operator = match operation.chars().next() {
            None => Operator::None,
            Some('-') => Operator::Default(argument),
            Some('+') => Operator::Alternative(argument),
            Some('?') => Operator::Required,
            Some(_) => continue,
        };
        if name.is_empty() {
            continue;
        }
        visit(Reference { name, operator });
        visit_references(argument, depth + 1, visit);
    }
}

/// The longest prefix that is the name of a variable: a letter or `_`, then letters, digits, `_`.
pub(crate) fn name_prefix(text: &str) -> &str {
    let end = text
        .bytes()
        .enumerate()
        .find(|&(at, byte)| !(byte == b'_' || byte.is_ascii_alphabetic() || (at > 0 && byte.is_ascii_digit())))
        .map_or(text.len(), |(at, _)| at);
    &text[..end]
}

/// Splits at the closing brace that matches an already consumed opening brace. Nested brace pairs are treated as text,
/// as in `${A:-{"key": 1}}`.
fn braced(text: &str) -> Option<(&str, &str)> {
    let mut depth = 0usize;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 0 => return Some((&text[..at], &text[at + 1..])),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    // The braces are unbalanced, so count only the braces that belong to variable references.
    let mut depth = 0usize;
    let mut last = 0;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if last == b'$' => depth += 1,
            b'}' if depth == 0 => return Some((&text[..at], &text[at + 1..])),
            b'}' => depth -= 1,
            _ => {}
        }
        last = byte;
    }
    None
}

fn fragment(text: &str) -> String {
    let end = text.find('}').map_or(text.len(), |at| at + 1);
    let text = &text[..end];
    if text.chars().count() > 40 {
        format!("{}…", text.chars().take(40).collect::<String>())
    } else {
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with(text: &str, values: &[(&str, &str)]) -> Result<String, TemplateError> {
        let lookup = |name: &str| values.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        substitute(text, &lookup, &mut Vec::new())
    }

    #[test]
    fn every_reference_is_found() {
        let found = |text: &str| {
            let mut found = Vec::new();
            references(text, &mut |reference| {
                found.push((reference.name.to_owned(), format!("{:?}", reference.operator)))
            });
            found.into_iter().map(|(name, operator)| format!("{name} {operator}")).collect::<Vec<_>>()
        };
        assert_eq!(
            found("$A $$B ${C:-${D?must}}${E+x} ${F!} ${9} $ ${G"),
            ["A None", "C Default(\"${D?must}\")", "D Required", "E Alternative(\"x\")"]
        );
    }

    #[test]
    fn an_unused_default_is_not_evaluated() {
        assert_eq!(with("${A:-${B:?missing}}", &[("A", "x")]).unwrap(), "x");
        assert_eq!(with("${A+${B:?missing}}", &[]).unwrap(), "");
    }

    #[test]
    fn values_are_not_expanded_again() {
        assert_eq!(with("$A ${A} ${B:-$A}", &[("A", "$B${C}")]).unwrap(), "$B${C} $B${C} $B${C}");
    }

    #[test]
    fn a_bad_reference_reports_its_offset() {
        let Err(TemplateError::Invalid { fragment, offset }) = with("ok ${A:-${B!}}", &[]) else { panic!() };
        assert_eq!((fragment.as_str(), offset), ("${B!}", 8));
    }

    #[test]
    fn deep_nesting_is_refused() {
        let text = format!("{}x{}", "${A:-".repeat(10_000), "}".repeat(10_000));
        assert_eq!(with(&text, &[]), Err(TemplateError::TooDeep));
    }

    #[test]
    fn an_oversized_result_is_rejected() {
        let long = "x".repeat(1000);
        assert_eq!(with(&"$A".repeat(10_000), &[("A", &long)]), Err(TemplateError::TooLong));
    }

    proptest! {
        #[test]
        fn a_string_without_dollars_is_unchanged(text in "[^$]{0,60}") {
            prop_assert_eq!(with(&text, &[]).unwrap(), text);
        }

        #[test]
        fn doubled_dollars_escape_any_string(text in ".{0,60}") {
            prop_assert_eq!(with(&text.replace('$', "$$"), &[("A", "leak")]).unwrap(), text);
        }

        #[test]
        fn nothing_panics(text in r"[$\{\}:?+\-A-Cé ]{0,40}") {
            let _ = with(&text, &[("A", "x")]);
            references(&text, &mut |_| ());
        }

        #[test]
        fn only_variables_that_are_referred_to_are_looked_up(text in r"[$\{\}:?+\-A-C ]{0,40}") {
            let mut known = Vec::new();
            references(&text, &mut |reference| known.push(reference.name.to_owned()));
            let looked_up = std::cell::RefCell::new(Vec::new());
            let lookup = |name: &str| {
                looked_up.borrow_mut().push(name.to_owned());
                None
            };
            if substitute(&text, &lookup, &mut Vec::new()).is_ok() {
                for name in looked_up.into_inner() {
                    prop_assert!(known.contains(&name), "{} is looked up and not known", name);
                }
            }
        }
    }
}
