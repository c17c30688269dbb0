//! Pure. Tables with the type, support status and description of every key in the Compose Specification. They drive
//! validation and "did you mean" hints, and generate the reference page and the JSON Schema.

pub(crate) mod check;
mod deploy;
pub(crate) mod resources;
mod route;
mod service;

pub(crate) use resources::STACK;
pub(crate) use service::SERVICE;

/// The type that a key accepts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    Any,
    /// A string. An unquoted number or boolean does not qualify.
    Text,
    /// An integer, or a string that parses as one.
    Integer,
    /// A number, or a string that parses as one.
    Number,
    /// A boolean, or a string that parses as one.
    Boolean,
    /// `true` or `false` and nothing else.
    StrictBoolean,
    /// A string such as `64m`, or a number of bytes.
    Size,
    /// A string such as `1m30s`.
    Duration,
    TextOrNumber,
    /// A string, a number or a boolean.
    Scalar,
    Null,
    /// One of a fixed set of strings.
    Choice(&'static [&'static str]),
    List(&'static Self),
    /// A list without duplicates.
    UniqueList(&'static Self),
    /// A mapping with user-defined keys.
    Entries(&'static Self),
    /// A mapping from names of services, networks and the like to values.
    Named(&'static Self),
    /// A mapping with known keys.
    Object(&'static Object),
    /// Any one of these shapes.
    Either(&'static [Self]),
}

/// A mapping with known keys.
#[derive(Debug)]
pub(crate) struct Object {
    /// The noun phrase for this object in messages, such as `a service`.
    pub noun: &'static str,
    pub fields: &'static [Field],
    /// The required keys.
    pub required: &'static [&'static str],
    /// Whether `x-` extension keys are allowed.
    pub extensions: bool,
}

/// One key.
#[derive(Debug)]
pub(crate) struct Field {
    pub name: &'static str,
    pub shape: Shape,
    pub support: Support,
    /// A one-line description.
    pub description: &'static str,
}

/// How a key is handled.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Support {
    /// Works as specified.
    Applied,
    /// Accepted with only partial effect. The string explains what is missing and is shown as a note.
    Noted(&'static str),
    /// Rejected, with the reason and an alternative.
    Refused(&'static str, &'static str),
}

pub(crate) const fn field(name: &'static str, shape: Shape, support: Support, description: &'static str) -> Field {
    Field { name, shape, support, description }
}

impl Object {
    pub fn field(&self, name: &str) -> Option<&'static Field> {
        self.fields.iter().find(|field| field.name == name)
    }
}

impl Shape {
    /// Describes the expected type for messages: `a string`, `a list or a mapping`.
    pub fn expected(&self) -> String {
        match self {
            Self::Any => "anything".to_owned(),
            Self::Text => "a string".to_owned(),
            Self::Integer => "an integer".to_owned(),
            Self::Number => "a number".to_owned(),
            Self::Boolean | Self::StrictBoolean => "`true` or `false`".to_owned(),
            Self::Size => "a size such as `64m`".to_owned(),
            Self::Duration => "a duration such as `1m30s`".to_owned(),
            Self::TextOrNumber => "a string or a number".to_owned(),
            Self::Scalar => "a string, a number or a boolean".to_owned(),
            Self::Null => "nothing".to_owned(),
            Self::Choice(choices) => match choices {
                [only] => format!("`{only}`"),
                choices => format!("one of `{}`", choices.join("`, `")),
            },
            Self::List(item) | Self::UniqueList(item) => match item {
                Self::Text => "a list of strings".to_owned(),
                _ => "a list".to_owned(),
            },
            Self::Entries(_) | Self::Named(_) | Self::Object(_) => "a mapping".to_owned(),
            Self::Either(shapes) => {
                let mut names: Vec<String> = Vec::new();
                for name in shapes.iter().filter(|shape| !matches!(shape, Self::Null)).map(Self::expected) {
                    if !names.contains(&name) {
                        names.push(name);
                    }
                }
                names.join(" or ")
            }
        }
    }
}

/// A string or a list of strings.
pub(crate) const TEXT_OR_LIST: Shape = Shape::Either(&[Shape::Text, Shape::UniqueList(&Shape::Text)]);
/// A list of unique strings.
pub(crate) const TEXTS: Shape = Shape::UniqueList(&Shape::Text);
/// `KEY: value` or a list of `KEY=value`.
pub(crate) const LIST_OR_MAPPING: Shape =
    Shape::Either(&[Shape::Entries(&Shape::Either(&[Shape::Scalar, Shape::Null])), Shape::UniqueList(&Shape::Text)]);
/// A command line or an argument list.
pub(crate) const COMMAND: Shape = Shape::Either(&[Shape::Null, Shape::Text, Shape::List(&Shape::Text)]);
pub(crate) const DRIVER_OPTIONS: Shape = Shape::Entries(&Shape::TextOrNumber);
