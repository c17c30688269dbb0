//! Pure. The options of `RUN --mount`.

use crate::check::boolean;
use crate::paths::file_name;
use crate::suggest::{meant, suggest};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MountError {
    #[error("unknown mount type `{kind}`{}", meant(.suggestion.as_ref()))]
    UnknownType {
        kind: String,
        /// A similar type.
        suggestion: Option<String>,
    },
    #[error("unknown mount option `{option}`{}", meant(.suggestion.as_ref()))]
    UnknownOption {
        option: String,
        /// A similar option.
        suggestion: Option<String>,
    },
    #[error("the option `{option}` needs a value: `{option}=VALUE`")]
    NoValue { option: String },
    #[error("invalid `{option}={value}`; expected {expected}")]
    Value {
        option: String,
        value: String,
        /// Description of the valid values.
        expected: &'static str,
    },
    #[error("a mount of type `{kind}` has no option `{option}`")]
    NotForType { kind: &'static str, option: &'static str },
    #[error("a secret needs an `id`, or a `target` to derive it from")]
    SecretWithoutId,
    /// The mount would hide the whole file system.
    #[error("the target of a mount cannot be `/`")]
    Root,
}

/// The type of a mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Bind,
    Cache,
    Tmpfs,
    Secret,
    Ssh,
}

impl Kind {
    const ALL: [Self; 5] = [Self::Bind, Self::Cache, Self::Tmpfs, Self::Secret, Self::Ssh];

    fn name(self) -> &'static str {
        match self {
            Self::Bind => "bind",
            Self::Cache => "cache",
            Self::Tmpfs => "tmpfs",
            Self::Secret => "secret",
            Self::Ssh => "ssh",
        }
    }
}

/// How concurrent steps share a cache mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sharing {
    /// Concurrent steps share the cache.
    #[default]
    Shared,
    /// Each step gets its own cache.
    Private,
    /// Steps take turns, with exclusive access to the cache.
    Locked,
}

/// The options of a mount. Omitted options are `None` or empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MountOptions {
    pub kind: Kind,
    pub from: Option<String>,
    pub source: String,
    pub target: String,
    pub read_only: bool,
    pub required: bool,
    pub id: String,
    pub environment: Option<String>,
    pub sharing: Option<Sharing>,
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
}

impl MountOptions {
    /// The name of a secret or an SSH agent.
    pub(crate) fn name(&self) -> String {
        let given = [&self.source, &self.id].into_iter().find(|name| !name.is_empty());
        match (given, self.kind) {
            (Some(name), Kind::Secret) => name.clone(),
            (None, Kind::Secret) => file_name(&self.target).to_owned(),
            _ if self.id.is_empty() => "default".to_owned(),
            _ => self.id.clone(),
        }
    }
}

/// Splits at commas, except inside quotes.
fn fields(text: &str) -> Vec<String> {
    let mut fields = vec![String::new()];
    let mut quoted = false;
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        let Some(field) = fields.last_mut() else { break };
        match letter {
            '"' if quoted && letters.next_if_eq(&'"').is_some() => field.push('"'),
            '"' if quoted || field.is_empty() => quoted = !quoted,
            ',' if !quoted => fields.push(String::new()),
            _ => field.push(letter),
        }
    }
    fields
}

/// The `from` option before variable expansion. `None` for mount types that do not use it.
pub(crate) fn source_stage(text: &str) -> Option<String> {
    let mut from = None;
    for field in fields(text) {
        let Some((option, value)) = field.split_once('=') else { continue };
        if option.eq_ignore_ascii_case("from") {
            from = Some(value.to_owned());
        }
        let without = ["tmpfs", "secret", "ssh"].iter().any(|kind| value.eq_ignore_ascii_case(kind));
        if option.eq_ignore_ascii_case("type") && without {
            return None;
        }
    }
    from.filter(|from| !from.is_empty())
}

const OPTIONS: [&str; 19] = [
    "type",
    "from",
    "source",
    "src",
    "target",
    "dst",
    "destination",
    "readonly",
    "ro",
    "readwrite",
    "rw",
    "required",
    "id",
    "env",
    "sharing",
    "mode",
    "uid",
    "gid",
    "size",
];

/// Parses the options, using `expand` to expand variables.
pub(crate) fn parse<E: From<MountError>>(
    text: &str,
    mut expand: impl FnMut(&str) -> Result<String, E>,
) -> Result<MountOptions, E> {
    let mut mount = MountOptions::default();
    let mut read_only = None;
    for field in fields(text) {
        let (option, value) = field.split_once('=').map_or((field.as_str(), None), |(name, value)| (name, Some(value)));
        let option = option.trim().to_lowercase();
        let value = value.map(&mut expand).transpose()?;
        let switch = || match &value {
            None => Ok(true),
            Some(value) => boolean(value).ok_or_else(|| MountError::Value {
                option: option.clone(),
                value: value.clone(),
                expected: "`true` or `false`",
            }),
        };
        match option.as_str() {
            "readonly" | "ro" => read_only = Some(switch()?),
            "readwrite" | "rw" => read_only = Some(!switch()?),
            "required" => mount.required = switch()?,
            _ => {
                let Some(value) = value else {
                    return Err(if OPTIONS.contains(&option.as_str()) {
                        MountError::NoValue { option }.into()
                    } else {
                        unknown(option).into()
                    });
                };
                set(&mut mount, option, value)?;
            }
        }
    }
    mount.read_only = read_only.unwrap_or(!matches!(mount.kind, Kind::Cache | Kind::Tmpfs));
    check(&mount)?;
    Ok(mount)
}

fn unknown(option: String) -> MountError {
    let suggestion = suggest(&option, OPTIONS);
    MountError::UnknownOption { option, suggestion }
}

fn set(mount: &mut MountOptions, option: String, value: String) -> Result<(), MountError> {
    let number = |value: &str, base| u32::from_str_radix(value, base).ok();
    let wrong = |option, value, expected| MountError::Value { option, value, expected };
    match option.as_str() {
        "type" => {
            let lower = value.to_lowercase();
            let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.name() == lower) else {
                let suggestion = suggest(&value, Kind::ALL.map(Kind::name));
                return Err(MountError::UnknownType { kind: value, suggestion });
            };
            mount.kind = kind;
        }
        "from" => mount.from = Some(value).filter(|from| !from.is_empty()),
        "source" | "src" => mount.source = value,
        "target" | "dst" | "destination" => mount.target = value,
        "id" => mount.id = value,
        "env" => mount.environment = Some(value),
        "sharing" => {
            mount.sharing = Some(match value.to_lowercase().as_str() {
                "shared" => Sharing::Shared,
                "private" => Sharing::Private,
                "locked" => Sharing::Locked,
                _ => return Err(wrong(option, value, "`shared`, `private` or `locked`")),
            });
        }
        "mode" => mount.mode = Some(number(&value, 8).ok_or_else(|| wrong(option, value, "an octal number"))?),
        "uid" => mount.uid = Some(number(&value, 10).ok_or_else(|| wrong(option, value, "a number"))?),
        "gid" => mount.gid = Some(number(&value, 10).ok_or_else(|| wrong(option, value, "a number"))?),
        "size" => {
            mount.size =
                Some(stack_units::size::binary(&value).map_err(|_| wrong(option, value, "a size, such as `64m`"))?);
        }
        _ => return Err(unknown(option)),
    }
    Ok(())
}

fn check(mount: &MountOptions) -> Result<(), MountError> {
    let for_types = |option, given: bool, kinds: &[Kind]| {
        if given && !kinds.contains(&mount.kind) {
            return Err(MountError::NotForType { kind: mount.kind.name(), option });
        }
        Ok(())
    };
    let with_owner = [Kind::Cache, Kind::Secret, Kind::Ssh];
    for_types("mode", mount.mode.is_some(), &with_owner)?;
    for_types("uid", mount.uid.is_some(), &with_owner)?;
    for_types("gid", mount.gid.is_some(), &with_owner)?;
    for_types("sharing", mount.sharing.is_some(), &[Kind::Cache])?;
    for_types("size", mount.size.is_some(), &[Kind::Tmpfs])?;
    for_types("env", mount.environment.is_some(), &[Kind::Secret])?;
    for_types("required", mount.required, &[Kind::Secret, Kind::Ssh])?;
    for_types("from", mount.from.is_some(), &[Kind::Bind, Kind::Cache])?;
    if mount.kind == Kind::Secret && mount.source.is_empty() && mount.target.is_empty() && mount.id.is_empty() {
        return Err(MountError::SecretWithoutId);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<MountOptions, MountError> {
        parse(text, |value| Ok(value.to_owned()))
    }

    #[test]
    fn options_are_read() {
        let cache = read("type=cache,target=/c,id=x,sharing=locked,mode=0700,uid=1,gid=2,from=a,src=/s").unwrap();
        assert_eq!((cache.kind, cache.sharing, cache.mode), (Kind::Cache, Some(Sharing::Locked), Some(0o700)));
        assert!(!cache.read_only && read("target=/x").unwrap().read_only);
        assert!(!read("target=/x,rw").unwrap().read_only && !read("target=/x,readonly=false").unwrap().read_only);
        assert_eq!(read("type=tmpfs,target=/x,size=64m").unwrap().size, Some(64 << 20));
        assert_eq!(read("type=bind,\"source=a,b\",target=/x").unwrap().source, "a,b");
        assert_eq!(source_stage("type=bind,from=build,target=/x").as_deref(), Some("build"));
        assert_eq!(source_stage("type=secret,from=build"), None);
    }

    #[test]
    fn invalid_options_report_a_reason() {
        for (text, expected) in [
            ("type=cashe", "unknown mount type `cashe`; did you mean `cache`?"),
            ("tagret=/x", "unknown mount option `tagret`; did you mean `target`?"),
            ("target", "the option `target` needs a value: `target=VALUE`"),
            ("ro=maybe", "invalid `ro=maybe`; expected `true` or `false`"),
            ("type=cache,sharing=all", "invalid `sharing=all`; expected `shared`, `private` or `locked`"),
            ("type=cache,mode=9", "invalid `mode=9`; expected an octal number"),
            ("type=tmpfs,size=x", "invalid `size=x`; expected a size, such as `64m`"),
            ("type=bind,uid=1", "a mount of type `bind` has no option `uid`"),
            ("type=bind,required", "a mount of type `bind` has no option `required`"),
            ("type=secret", "a secret needs an `id`, or a `target` to derive it from"),
            ("type=secret,id=a,from=b", "a mount of type `secret` has no option `from`"),
        ] {
            assert_eq!(read(text).unwrap_err().to_string(), expected, "{text}");
        }
    }
}
