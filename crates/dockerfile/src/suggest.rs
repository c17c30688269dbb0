//! Pure. Spelling suggestions for names.

/// The closest known name, if it is close enough.
pub(crate) fn suggest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let name: Vec<char> = name.to_lowercase().chars().take(64).collect();
    let max = match name.len() {
        0 => return None,
        1..=3 => 1,
        4..=7 => 2,
        _ => 3,
    };
    let mut best: Option<(usize, &str)> = None;
    for candidate in known {
        let letters: Vec<char> = candidate.to_lowercase().chars().take(80).collect();
        if letters.len().abs_diff(name.len()) > max {
            continue;
        }
        let distance = strsim::osa_distance(&String::from_iter(&name), &String::from_iter(letters));
        if distance <= max && distance < name.len() && best.is_none_or(|(min, _)| distance < min) {
            best = Some((distance, candidate));
        }
    }
    best.map(|(_, candidate)| candidate.to_owned())
}

/// `; did you mean …?`, or an empty string.
pub(crate) fn meant(suggestion: Option<&String>) -> String {
    suggestion.map(|name| format!("; did you mean `{name}`?")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_names_are_suggested() {
        let known = ["RUN", "COPY", "WORKDIR", "ENTRYPOINT"];
        assert_eq!(suggest("RNU", known).as_deref(), Some("RUN"));
        assert_eq!(suggest("copyy", known).as_deref(), Some("COPY"));
        assert_eq!(suggest("ENTRYPONT", known).as_deref(), Some("ENTRYPOINT"));
        assert_eq!(suggest("LABEL", known), None);
        assert_eq!(suggest("", known), None);
    }
}
