//! Pure. Global build arguments, which are defined before the first `FROM`.

use indexmap::IndexMap;
use stack_oci::Platform;

use super::error::PlanError;
use crate::expand::{Rules, expand};
use crate::instruction::Command;
use crate::options::Options;
use crate::parse::Dockerfile;
use crate::platform::normal;
use crate::position::Located;

/// The variables available in `FROM`.
#[derive(Debug, Clone, Default)]
pub(super) struct Globals {
    pub values: IndexMap<String, String>,
    /// Declared arguments that have no value.
    pub unset: Vec<String>,
}

impl Globals {
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.values.keys().chain(&self.unset).map(String::as_str)
    }
}

/// Evaluates the platform arguments and the `ARG` instructions before the first `FROM`. `given` controls whether
/// user-supplied build arguments are applied.
pub(super) fn globals(
    dockerfile: &Dockerfile,
    options: &Options,
    target_platform: &Platform,
    given: bool,
) -> Result<Globals, Located<PlanError>> {
    let given = |name: &str| options.arguments.get(name).filter(|_| given);
    let mut globals = Globals::default();
    for (prefix, platform) in
        [("BUILD", normal(options.build_platform.clone())), ("TARGET", normal(target_platform.clone()))]
    {
        let mut set = |name: &str, value: String| _ = globals.values.insert(format!("{prefix}{name}"), value);
        set("PLATFORM", platform.to_string());
        set("OS", platform.os);
        set("OSVERSION", String::new());
        set("ARCH", platform.architecture);
        set("VARIANT", platform.variant.unwrap_or_default());
    }
    let stage = options.target.clone().or_else(|| dockerfile.stages.last().and_then(|stage| stage.name.clone()));
    globals.values.insert("TARGETSTAGE".to_owned(), stage.unwrap_or_else(|| "default".to_owned()));
    for (name, value) in &mut globals.values {
        if let Some(given) = given(name) {
            value.clone_from(given);
        }
    }
    let mut size = 0;
    for instruction in &dockerfile.arguments {
        let Command::Arg(arguments) = &instruction.command else { continue };
        for argument in arguments {
            let value = match (given(&argument.name), &argument.default) {
                (Some(value), _) => value.clone(),
                (None, Some(default)) => {
                    let rules = Rules::arguments(dockerfile.directives.escape);
                    let expanded = expand(default, rules, &|name| globals.get(name)).map_err(|error| Located {
                        span: instruction.span.narrow(&dockerfile.source, default),
                        error: error.into(),
                    })?;
                    expanded.text
                }
                (None, None) => {
                    globals.unset.push(argument.name.clone());
                    continue;
                }
            };
            size += value.len();
            if size > super::state::MAX_ENVIRONMENT {
                return Err(Located { span: instruction.span, error: PlanError::Environment });
            }
            globals.values.insert(argument.name.clone(), value);
        }
    }
    Ok(globals)
}

/// Proxy variables such as `HTTP_PROXY`, in upper and lower case.
pub(super) fn proxy(options: &Options) -> Vec<String> {
    let mut variables = Vec::new();
    for name in ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY"] {
        let mut given = options.arguments.iter().filter(|(argument, _)| argument.eq_ignore_ascii_case(name));
        if let Some((_, value)) = given.next_back() {
            variables.push(format!("{name}={value}"));
            variables.push(format!("{}={value}", name.to_ascii_lowercase()));
        }
    }
    variables
}
