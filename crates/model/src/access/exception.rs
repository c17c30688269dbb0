//! Pure. Exceptions from the limits of a deployer, written `KIND` or `KIND:VALUE`. Without a value, all values are allowed.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::matches_glob;

const MAX_VALUE_BYTES: usize = 255;

/// How the value of an exception is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Values {
    None,
    Glob,
    /// No prefixes or globs: a container could plant a symbolic link below its own mount.
    Path,
    PortRange,
    Count,
    Size,
}

macro_rules! kinds {
    ($($kind:ident = $name:literal $values:ident,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ExceptionKind {
            $($kind,)*
        }

        impl ExceptionKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            const fn values(self) -> Values {
                match self {
                    $(Self::$kind => Values::$values,)*
                }
            }
        }
    };
}

kinds! {
    Privileged = "privileged" None,
    Capability = "capability" Glob,
    Device = "device" Glob,
    Runtime = "runtime" Glob,
    SecurityOption = "security-opt" Glob,
    Sysctl = "sysctl" Glob,
    Priority = "priority" None,
    HostNamespace = "host-namespace" Glob,
    Bind = "bind" Path,
    ReadOnlyBind = "bind-ro" Path,
    VolumeOptions = "volume-options" None,
    Backup = "backup" Path,
    LogDriver = "log-driver" Glob,
    Label = "label" Glob,
    Volume = "volume" Glob,
    Network = "network" Glob,
    Secret = "secret" Glob,
    Config = "config" Glob,
    Alias = "alias" Glob,
    Image = "image" Glob,
    Push = "push" Glob,
    Download = "download" None,
    Port = "port" PortRange,
    Subnet = "subnet" Glob,
    Host = "host" Glob,
    Replicas = "replicas" Count,
    Memory = "memory" Size,
}

/// An exception that an admin has granted, or one that a specification needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Exception {
    pub kind: ExceptionKind,
    pub value: Option<String>,
}

impl utoipa::PartialSchema for Exception {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        let string = utoipa::openapi::ObjectBuilder::new().schema_type(utoipa::openapi::Type::String);
        string.description(Some("An exception from the limits of a deployer: `privileged`, `port:8080`.")).into()
    }
}

impl ToSchema for Exception {}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid exception: {reason}")]
pub struct ExceptionError {
    text: String,
    reason: String,
}

fn port_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((first.parse().ok()?, last.parse().ok()?)).filter(|(first, last)| first <= last)
}

impl Exception {
    /// The exception for all values.
    #[must_use]
    pub const fn any(kind: ExceptionKind) -> Self {
        Self { kind, value: None }
    }

    pub fn of(kind: ExceptionKind, value: impl fmt::Display) -> Self {
        Self { kind, value: Some(value.to_string()) }
    }

    /// The value of `replicas` or `memory`. `None` is unlimited.
    #[must_use]
    pub fn limit(&self) -> Option<u64> {
        let value = self.value.as_deref()?;
        if self.kind.values() == Values::Size { stack_units::size::binary(value).ok() } else { value.parse().ok() }
    }

    /// Describes the possible values, if no specification can need this one.
    #[must_use]
    pub fn never_matches(&self) -> Option<String> {
        let value = self.value.as_deref()?;
        let is_among = |names: &[&str]| names.iter().any(|name| matches_glob(value, name));
        let one_of = |names: &[&str]| (!is_among(names)).then(|| format!("one of {}", names.join(", ")));
        if self.kind == ExceptionKind::Capability && !is_among(&crate::linux::CAPABILITIES) && value != "ALL" {
            Some("in capitals and without `CAP_`, such as NET_ADMIN".to_owned())
        } else if self.kind == ExceptionKind::HostNamespace {
            one_of(&["network", "pid", "ipc", "uts", "cgroup", "user"])
        } else if self.kind == ExceptionKind::SecurityOption {
            one_of(&["seccomp", "apparmor", "label", "systempaths"])
        } else {
            (matches!(self.kind, ExceptionKind::Bind | ExceptionKind::ReadOnlyBind) && !value.starts_with('/'))
                .then(|| "an absolute path".to_owned())
        }
    }

    /// Whether granting this exception permits `needed`.
    #[must_use]
    pub fn covers(&self, needed: &Self) -> bool {
        use ExceptionKind::{Bind, Image, Push, ReadOnlyBind};
        if self.kind != needed.kind && !matches!((self.kind, needed.kind), (Bind, ReadOnlyBind) | (Push, Image)) {
            return false;
        }
        let Some(granted) = &self.value else { return true };
        let Some(value) = &needed.value else { return false };
        match self.kind.values() {
            Values::None | Values::Path => granted == value,
            Values::Glob => matches_glob(granted, value),
            Values::PortRange => port_range(granted)
                .zip(port_range(value))
                .is_some_and(|(granted, needed)| granted.0 <= needed.0 && needed.1 <= granted.1),
            Values::Count | Values::Size => self.limit().zip(needed.limit()).is_some_and(|(max, needed)| needed <= max),
        }
    }
}

impl FromStr for Exception {
    type Err = ExceptionError;

    fn from_str(text: &str) -> Result<Self, ExceptionError> {
        let reject = |reason: String| ExceptionError { text: text.escape_debug().take(80).collect(), reason };
        let (name, value) = text.split_once(':').map_or((text, None), |(name, value)| (name, Some(value)));
        let kind = ExceptionKind::ALL.iter().copied().find(|kind| kind.as_str() == name).ok_or_else(|| {
            let names: Vec<&str> = ExceptionKind::ALL.iter().map(|kind| kind.as_str()).collect();
            reject(format!("the kinds are {}", names.join(", ")))
        })?;
        let Some(value) = value else { return Ok(Self::any(kind)) };
        let exception = Self::of(kind, value);
        let expected = match kind.values() {
            _ if value.is_empty() || value.len() > MAX_VALUE_BYTES || value.contains(char::is_control) => {
                Some("a value of 1 to 255 bytes without control characters")
            }
            Values::None => Some("no value"),
            Values::Glob => None,
            Values::Path => value.contains('*').then_some("one exact path, without `*`"),
            Values::PortRange => port_range(value).is_none().then_some("a port or a range, such as 8000-8099"),
            Values::Count => exception.limit().is_none().then_some("a number"),
            Values::Size => exception.limit().is_none().then_some("a size, such as 16g"),
        };
        expected.map_or(Ok(exception), |expected| Err(reject(format!("`{name}` takes {expected}"))))
    }
}

impl TryFrom<String> for Exception {
    type Error = ExceptionError;

    fn try_from(text: String) -> Result<Self, ExceptionError> {
        text.parse()
    }
}

impl From<Exception> for String {
    fn from(exception: Exception) -> Self {
        exception.to_string()
    }
}

impl fmt::Display for Exception {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.kind.as_str())?;
        self.value.iter().try_for_each(|value| write!(formatter, ":{value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exception_covers_only_its_values() {
        for (granted, needed, expected) in [
            ("port:8000-8099", "port:8080", true),
            ("port:8000-8099", "port:8090-8100", false),
            ("port", "port:22", true),
            ("port:80", "port", false),
            ("bind:/srv", "bind:/srv/link", false),
            ("bind:/srv", "bind-ro:/srv", true),
            ("bind-ro:/srv", "bind:/srv", false),
            ("host:*.example.com", "host:shop.example.com", true),
            ("host:shop.example.com", "host:*.example.com", false),
            ("push:team/*", "image:team/app", true),
            ("image:team/*", "push:team/app", false),
            ("memory:8g", "memory:8589934592", true),
            ("memory:8g", "memory:8589934593", false),
            ("privileged", "device:/dev/sda", false),
        ] {
            let parse = |text: &str| text.parse::<Exception>().unwrap();
            assert_eq!(parse(granted).covers(&parse(needed)), expected, "{granted} {needed}");
        }
    }

    #[test]
    fn an_exception_that_could_match_nothing_is_rejected() {
        for text in ["", "root", "privileged:yes", "port:http", "port:9-1", "bind:/srv/*", "memory:much", "host:"] {
            text.parse::<Exception>().unwrap_err();
        }
    }
}
