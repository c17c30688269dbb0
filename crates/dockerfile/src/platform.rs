//! Pure. Parses user-supplied platforms: `linux/arm64`, `amd64`, `linux/arm/v7`.

use stack_oci::Platform;

/// Architectures that are accepted as a platform without an OS prefix.
const ARCHITECTURES: [&str; 14] = [
    "386", "amd64", "arm", "arm64", "loong64", "mips", "mips64", "mips64le", "mipsle", "ppc64", "ppc64le", "riscv64",
    "s390x", "wasm",
];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid platform; use a form like `linux/amd64`, `linux/arm64` or `linux/arm/v7`")]
pub struct ParsePlatformError {
    pub text: String,
}

/// Parses a platform. Omitted parts are taken from `default`.
///
/// # Errors
/// Fails if it has too many parts or invalid characters.
pub fn parse_platform(text: &str, default: &Platform) -> Result<Platform, ParsePlatformError> {
    let error = || ParsePlatformError { text: text.chars().take(100).collect() };
    let lower = text.trim().to_lowercase();
    let parts: Vec<&str> = lower.split('/').collect();
    let valid = |part: &&str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
    };
    if !parts.iter().all(valid) {
        return Err(error());
    }
    let made = |os: &str, architecture: &str, variant: Option<&str>| Platform {
        os: if os == "macos" { "darwin".to_owned() } else { os.to_owned() },
        architecture: architecture.to_owned(),
        variant: variant.map(str::to_owned),
    };
    Ok(normal(match parts.as_slice() {
        ["local"] => default.clone(),
        [os @ ("linux" | "windows" | "darwin" | "macos" | "freebsd")] => {
            made(os, &default.architecture, default.variant.as_deref())
        }
        [architecture] => Some(normal(made("linux", architecture, None)))
            .filter(|platform| ARCHITECTURES.contains(&platform.architecture.as_str()))
            .ok_or_else(error)?,
        [os, architecture] => made(os, architecture, None),
        [os, architecture, variant] => made(os, architecture, Some(variant)),
        _ => return Err(error()),
    }))
}

/// Normalizes architecture aliases and drops a default variant.
#[must_use]
pub(crate) fn normal(mut platform: Platform) -> Platform {
    let (architecture, implied) = match platform.architecture.as_str() {
        "x86_64" | "x86-64" => ("amd64", None),
        "i386" | "i486" | "i586" | "i686" => ("386", None),
        "aarch64" => ("arm64", None),
        "armhf" => ("arm", Some("v7")),
        "armel" => ("arm", Some("v6")),
        other => (other, None),
    };
    let variant = implied.map(str::to_owned).or(platform.variant.take()).filter(|variant| !variant.is_empty());
    platform.variant = match (architecture, variant.as_deref()) {
        ("arm64", Some("v8" | "8")) | ("amd64", Some("v1")) => None,
        ("arm", None | Some("7")) => Some("v7".to_owned()),
        ("arm", Some(level @ ("5" | "6" | "8"))) => Some(format!("v{level}")),
        _ => variant,
    };
    platform.architecture = architecture.to_owned();
    platform
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platform_aliases_are_normalized() {
        let host = Platform { os: "linux".into(), architecture: "amd64".into(), variant: None };
        for (text, expected) in [
            ("linux/amd64", "linux/amd64"),
            ("x86_64", "linux/amd64"),
            ("linux", "linux/amd64"),
            ("local", "linux/amd64"),
            ("linux/arm64/v8", "linux/arm64"),
            ("aarch64", "linux/arm64"),
            ("linux/arm", "linux/arm/v7"),
            ("linux/armel", "linux/arm/v6"),
            ("linux/amd64/v3", "linux/amd64/v3"),
            ("Windows/AMD64", "windows/amd64"),
        ] {
            assert_eq!(parse_platform(text, &host).unwrap().to_string(), expected);
        }
        for text in ["", "/", "linux/", "a/b/c/d", "linux/am d", "$X"] {
            assert!(parse_platform(text, &host).is_err(), "{text}");
        }
    }
}
