//! Pure. The parser's input: files, variables, and access to additional files.

use std::collections::BTreeMap;

/// Why a file could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error("there is no such file")]
    NotFound,
    /// Any other error, as a message: `it is a directory`, `permission denied`, `it is not UTF-8 text`.
    #[error("{0}")]
    Other(String),
}

/// Reads the additional files that a stack file references. The CLI implements it with the real filesystem, and tests
/// with a map.
pub trait Files {
    /// Reads a text file. The path is as written in the stack file, joined to [`Source::directory`] if it is relative;
    /// it may start with `~`.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or not UTF-8.
    fn read(&self, path: &str) -> Result<String, FileError>;

    /// Reads a possibly binary file, for a secret or config. It is enough to read one byte more than
    /// [`stack_model::Content::MAX_BYTES`].
    ///
    /// # Errors
    /// Fails if the file is missing or unreadable.
    fn read_bytes(&self, path: &str) -> Result<Vec<u8>, FileError> {
        self.read(path).map(String::into_bytes)
    }

    /// The file type at a path, for mounts of a file or directory next to the stack file.
    fn look(&self, _path: &str) -> Found {
        Found::Unknown
    }
}

/// The file type at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// The reader cannot determine the file type.
    Unknown,
    /// The path does not exist.
    Nothing,
    /// A regular file.
    File(FoundFile),
    /// A directory. The file list may be empty, because a directory's contents never affect the specification.
    Directory(Vec<FoundFile>),
    /// Something that cannot be shipped, such as a socket or device.
    TooMuch,
}

/// A file at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundFile {
    /// Relative to the requested directory; empty if the requested path is the file itself.
    pub path: String,
    pub bytes: u64,
    /// Whether the file is executable by its owner.
    pub is_executable: bool,
}

/// A reader without any files.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoFiles;

impl Files for NoFiles {
    fn read(&self, _path: &str) -> Result<String, FileError> {
        Err(FileError::NotFound)
    }
}

impl Files for BTreeMap<String, String> {
    fn read(&self, path: &str) -> Result<String, FileError> {
        self.get(path).cloned().ok_or(FileError::NotFound)
    }
}

/// One stack file.
#[derive(Debug, Clone, Copy)]
pub struct SourceFile<'a> {
    /// For diagnostics: the path as the user gave it, or `-` for standard input.
    pub name: &'a str,
    pub text: &'a str,
}

/// The parser's input.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    /// The stack files; later ones override earlier ones.
    pub files: &'a [SourceFile<'a>],
    /// The absolute base directory for relative paths, which is the directory of the first file. May be empty for
    /// stdin. Its last component is the default stack name.
    pub directory: &'a str,
    /// The stack name from the command line, which takes precedence.
    pub name: Option<&'a str>,
    /// The enabled profiles, in addition to those in COMPOSE_PROFILES; `*` enables all.
    pub profiles: &'a [String],
    /// Reads the additional files that the stack files reference.
    pub reader: &'a dyn Files,
}

/// The variables that a stack file can refer to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Environment {
    variables: BTreeMap<String, String>,
    /// By the name of their file. They are reported with the diagnostics of the stack.
    pub incomplete: BTreeMap<String, Vec<crate::dotenv::Incomplete>>,
}

impl Environment {
    /// Combines the process environment with `.env` and `--env-file` files. The process environment takes precedence.
    pub fn new(
        process: impl IntoIterator<Item = (String, String)>,
        files: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        let mut variables: BTreeMap<String, String> = files.into_iter().collect();
        variables.extend(process);
        Self { variables, ..Self::default() }
    }

    /// The value of a variable.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// All variables with their values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.variables.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl FromIterator<(String, String)> for Environment {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(variables: I) -> Self {
        Self::new(variables, [])
    }
}
