//! Pure. Dockerfile parse errors.

use crate::suggest::meant;

/// Limits that bound the memory and time needed for any input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Instructions per Dockerfile.
    Instructions,
    /// Stages per Dockerfile.
    Stages,
    /// Here-documents per instruction.
    Heredocs,
}

impl Limit {
    /// Maximum Dockerfile size in bytes.
    pub const FILE: usize = 10 << 20;
    /// Maximum number of instructions.
    pub const INSTRUCTIONS: usize = 20_000;
    /// Maximum number of stages.
    pub const STAGES: usize = 1000;
    /// Maximum number of here-documents per instruction.
    pub const HEREDOCS: usize = 100;
}

impl std::fmt::Display for Limit {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Instructions => write!(formatter, "{} instructions in a Dockerfile", Self::INSTRUCTIONS),
            Self::Stages => write!(formatter, "{} stages in a Dockerfile", Self::STAGES),
            Self::Heredocs => write!(formatter, "{} here-documents in an instruction", Self::HEREDOCS),
        }
    }
}

fn beside(line: Option<u32>) -> String {
    line.map(|line| format!("; line {line} has extra whitespace around it")).unwrap_or_default()
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("a Dockerfile must not exceed {} MiB; this one is {bytes} bytes", Limit::FILE >> 20)]
    TooLarge { bytes: usize },
    #[error("there are more than {0}")]
    TooMany(Limit),
    #[error("the Dockerfile has no instructions; it must start with `FROM IMAGE`")]
    NoInstructions,
    #[error("the Dockerfile has no `FROM`, so there is nothing to build")]
    NoStages,
    #[error("this line is not UTF-8; save the file as UTF-8")]
    NotText,
    /// The file contains a NUL character, which is invalid in commands, paths and variables.
    #[error("this line contains a NUL character; remove it")]
    Nul,
    #[error("duplicate directive `{name}`")]
    RepeatedDirective { name: String },
    #[error("the escape character must be `\\` or a backquote, not `{value}`")]
    InvalidEscape { value: String },
    #[error(
        "`{option}` is not a valid `check` option; use `skip=RULE,RULE` or `skip=all`, `error=true`, \
         `experimental=all`"
    )]
    InvalidCheck { option: String },
    #[error("unknown instruction `{name}`{}", meant(.suggestion.as_ref()))]
    UnknownInstruction {
        name: String,
        /// A similar instruction.
        suggestion: Option<String>,
    },
    #[error("`{instruction}` comes before the first `FROM`, where only `ARG` is allowed")]
    BeforeFrom { instruction: String },
    #[error("`{instruction}` has no flag `--{flag}`{}", meant(.suggestion.as_ref()))]
    UnknownFlag {
        instruction: String,
        /// The flag, without `--`.
        flag: String,
        /// A similar flag.
        suggestion: Option<String>,
    },
    #[error("duplicate flag `--{flag}`")]
    RepeatedFlag {
        /// The flag, without `--`.
        flag: String,
    },
    #[error("the flag `--{flag}` needs a value: `--{flag}=VALUE`")]
    FlagWithoutValue {
        /// The flag, without `--`.
        flag: String,
    },
    #[error("invalid `--{flag}={value}`; expected {expected}")]
    FlagValue {
        /// The flag, without `--`.
        flag: String,
        value: String,
        /// Description of the valid values.
        expected: &'static str,
    },
    #[error("expected `{form}`{}", if *.comment { "; a comment must be on its own line" } else { "" })]
    Form {
        /// The expected syntax.
        form: &'static str,
        /// Whether the arguments contain a `#`.
        comment: bool,
    },
    #[error("`{word}` has no `=`; use `NAME=VALUE`, and quote values that contain spaces")]
    NotPair { word: String },
    #[error("`{word}` has no name before the `=`")]
    NoName { word: String },
    #[error("the exec form must be an array of strings: [\"program\", \"argument\"]")]
    NotStrings,
    /// The instruction supports only the exec form.
    #[error("`{instruction}` takes an array of strings: {instruction} [\"program\", \"argument\"]")]
    NotArray { instruction: &'static str },
    #[error(
        "`{name}` is not a valid stage name: it must start with a letter and contain only letters, digits, `-`, \
         `_` and `.`"
    )]
    InvalidStageName { name: String },
    #[error("unterminated here-document: expected a line with only `{name}`{}", beside(*.almost))]
    UnterminatedHeredoc {
        name: String,
        /// The number of a line that matches the here-document delimiter except for whitespace.
        almost: Option<u32>,
    },
    #[error("a here-document cannot be a destination")]
    HeredocDestination,
    #[error("`{instruction}` cannot follow `ONBUILD`")]
    InvalidTrigger { instruction: String },
    #[error(
        "`{value}` contains a variable, which `from` does not support; name a stage with `FROM {value} AS NAME`, \
         and use that name"
    )]
    VariableInFrom { value: String },
}
