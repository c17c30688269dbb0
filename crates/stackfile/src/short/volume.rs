//! Pure. Short volumes: `/data`, `data:/data`, `./conf:/etc/conf:ro`, also with Windows paths.

/// Why a string is not a valid volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("it is empty")]
    Empty,
    #[error("a field between two colons is empty")]
    EmptySection,
    #[error("it has too many colons")]
    TooManyColons,
}

/// A parsed short-form volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ShortVolume {
    /// A host path or a volume name.
    pub source: Option<String>,
    /// The path in the container.
    pub target: String,
    /// The source is a path.
    pub bind: bool,
    pub read_only: bool,
    pub no_copy: bool,
    pub propagation: Option<String>,
    pub selinux: Option<String>,
    pub consistency: Option<String>,
    /// Unrecognized options.
    pub unknown: Vec<String>,
}

pub(crate) fn parse(text: &str) -> Result<ShortVolume, VolumeError> {
    if text.is_empty() {
        return Err(VolumeError::Empty);
    }
    let sections = match sections(text, false) {
        // Options are never paths, so `C:/data:/data` must start with a drive letter.
        Ok(sections) if sections.len() <= 3 && !sections.get(2).is_some_and(|third| third.starts_with('/')) => sections,
        _ => sections(text, true)?,
    };
    let mut volume = ShortVolume::default();
    match sections.as_slice() {
        [target] => volume.target.clone_from(target),
        [source, target] => {
            volume.source = Some(source.clone());
            volume.target.clone_from(target);
        }
        [source, target, options] => {
            volume.source = Some(source.clone());
            volume.target.clone_from(target);
            for option in options.split(',') {
                apply(&mut volume, option);
            }
        }
        _ => return Err(VolumeError::TooManyColons),
    }
    volume.bind = volume.source.as_deref().is_some_and(is_path);
    Ok(volume)
}

fn apply(volume: &mut ShortVolume, option: &str) {
    match option.trim() {
        "ro" | "RO" => volume.read_only = true,
        "rw" | "RW" | "rW" | "Rw" => volume.read_only = false,
        "nocopy" | "volume-nocopy" => volume.no_copy = true,
        "z" | "Z" => volume.selinux = Some(option.trim().to_owned()),
        "cached" | "delegated" | "consistent" => volume.consistency = Some(option.trim().to_owned()),
        propagation @ ("private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave") => {
            volume.propagation = Some(propagation.to_owned());
        }
        other => volume.unknown.push(other.to_owned()),
    }
}

/// Splits at colons, except after a drive letter or inside `${…}`. `slashes` allows a slash after a drive letter;
/// otherwise `v:/data` refers to the volume `v`.
fn sections(text: &str, slashes: bool) -> Result<Vec<String>, VolumeError> {
    let mut sections = Vec::new();
    let mut current = String::new();
    let mut braces = 0usize;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '{' if current.ends_with('$') || braces > 0 => braces += 1,
            '}' => braces = braces.saturating_sub(1),
            ':' if braces == 0 => {
                let letter = current.len() == 1 && current.starts_with(|letter: char| letter.is_ascii_alphabetic());
                let drive = match characters.peek() {
                    None | Some('\\' | ':') => true,
                    Some('/') => slashes,
                    Some(_) => false,
                };
                if letter && drive {
                    current.push(':');
                } else if current.is_empty() {
                    return Err(VolumeError::EmptySection);
                } else {
                    sections.push(std::mem::take(&mut current));
                }
                continue;
            }
            _ => {}
        }
        current.push(character);
    }
    if current.is_empty() {
        return Err(VolumeError::EmptySection);
    }
    sections.push(current);
    Ok(sections)
}

/// Whether a source is a path and not the name of a volume.
pub(crate) fn is_path(source: &str) -> bool {
    source.starts_with(['.', '/', '~', '\\'])
        || (source.len() >= 2 && source.as_bytes()[0].is_ascii_alphabetic() && source.as_bytes()[1] == b':')
}
