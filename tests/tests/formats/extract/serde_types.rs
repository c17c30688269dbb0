//! The serialized form of every type that derives `Serialize` or `Deserialize`, and of the labels of metrics.

use heck::ToLowerCamelCase as _;
use heck::ToUpperCamelCase as _;
use syn::ext::IdentExt as _;
use syn::{Attribute, Fields, Ident, Item, ItemEnum, Type};

use super::attributes::{Arguments, derives, is_default};
use super::sources::{Sources, Target, attributes, type_arguments};
use crate::schema::{Definition, Flags, Member, Schema, flags};

const CONTAINER_KEYS: &[&str] =
    &["default", "deny_unknown_fields", "from", "into", "rename_all", "tag", "transparent", "try_from"];
const VARIANT_KEYS: &[&str] = &["alias", "rename", "rename_all"];
const FIELD_KEYS: &[&str] =
    &["alias", "borrow", "default", "deserialize_with", "flatten", "rename", "skip", "skip_serializing_if", "with"];

pub fn extract(sources: &Sources, schema: &mut Schema) {
    for (module, item) in sources.items() {
        let scope = Scope { sources, module };
        if directions(attributes(item)).is_empty() || scope.stand_in(item).is_some() {
            continue;
        }
        let container = Container::of(attributes(item));
        match item {
            Item::Struct(item) => {
                let definition = scope.record(&item.fields, &container, container.serde.get("rename_all"));
                schema.0.insert(scope.label(&item.ident), definition);
            }
            Item::Enum(item) => scope.add_enum(item, &container, schema),
            _ => {}
        }
    }
}

fn directions(attributes: &[Attribute]) -> Flags {
    let writes = ["Serialize", "EncodeLabelSet", "EncodeLabelValue"].iter().any(|name| derives(attributes, name));
    flags([("reads", derives(attributes, "Deserialize")), ("writes", writes)])
}

/// The attributes of a struct or an enum.
struct Container {
    serde: Arguments,
    flags: Flags,
}

impl Container {
    fn of(attributes: &[Attribute]) -> Self {
        let serde = Arguments::of(attributes, "serde").known(CONTAINER_KEYS);
        let mut flags = directions(attributes);
        flags.extend(serde.has("deny_unknown_fields").then(|| "closed".to_owned()));
        Self { serde, flags }
    }
}

/// The module in which names are resolved.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    pub sources: &'a Sources,
    pub module: &'a str,
}

impl Scope<'_> {
    fn label(self, name: &Ident) -> String {
        format!("{}::{name}", self.module)
    }

    fn add_enum(self, item: &ItemEnum, container: &Container, schema: &mut Schema) {
        let kind = container.serde.get("tag").map_or("enum".to_owned(), |tag| format!("enum(tag={tag})"));
        let mut definition = Definition { flags: directions(&item.attrs), ..Definition::new(&kind) };
        for variant in &item.variants {
            let serde = Arguments::of(&variant.attrs, "serde").known(VARIANT_KEYS);
            let mut member = Member::new(match &variant.fields {
                Fields::Unit => String::new(),
                Fields::Unnamed(_) => self.tuple(&variant.fields),
                Fields::Named(_) => {
                    let label = format!("{}::{}", self.label(&item.ident), variant.ident);
                    schema.0.insert(label.clone(), self.record(&variant.fields, container, serde.get("rename_all")));
                    format!("@{label}")
                }
            });
            member.flags = flags([("default", is_default(variant))]);
            member.flags.extend(serde.all("alias").map(|alias| format!("alias={alias}")));
            let name = serialized_name(&variant.ident, &serde, container.serde.get("rename_all"));
            definition.members.insert(name, member);
        }
        schema.0.insert(self.label(&item.ident), definition);
    }

    fn record(self, fields: &Fields, container: &Container, case: Option<&str>) -> Definition {
        let mut definition = Definition { flags: container.flags.clone(), ..Definition::new("struct") };
        let mut flattened = 0;
        for field in fields {
            let serde = Arguments::of(&field.attrs, "serde").known(FIELD_KEYS);
            if serde.has("skip") {
                continue;
            }
            let shape = self.shape(&field.ty);
            if serde.has("flatten") {
                flattened += 1;
                definition.members.insert(format!("(flattened {flattened})"), Member::new(shape));
                continue;
            }
            let is_custom = serde.has("with") || serde.has("deserialize_with");
            let has_default =
                serde.has("default") || container.serde.has("default") || shape.starts_with("option<") && !is_custom;
            let mut flags = flags([
                ("required", container.flags.contains("reads") && !has_default),
                ("omitted", serde.has("skip_serializing_if")),
                ("custom", is_custom),
            ]);
            flags.extend(serde.all("alias").map(|alias| format!("alias={alias}")));
            let name = serialized_name(field.ident.as_ref().unwrap(), &serde, case);
            definition.members.insert(name, Member { shape, flags });
        }
        definition
    }

    fn tuple(self, fields: &Fields) -> String {
        let shapes: Vec<String> = fields.iter().map(|field| self.shape(&field.ty)).collect();
        if let [only] = &shapes[..] { only.clone() } else { applied("tuple", &shapes) }
    }

    /// The shape of a type that has no definition of its own, because it is serialized as another.
    fn stand_in(self, item: &Item) -> Option<String> {
        let serde = Container::of(attributes(item)).serde;
        if let Some(other) = ["into", "from", "try_from"].into_iter().find_map(|key| serde.get(key)) {
            return Some(self.shape(&syn::parse_str(other).unwrap()));
        }
        match item {
            Item::Type(alias) => Some(self.shape(&alias.ty)),
            // Manual implementations serialize as strings, which `encodings.rs` pins.
            _ if directions(attributes(item)).is_empty() => Some("string".to_owned()),
            Item::Struct(item) if serde.has("transparent") || !matches!(item.fields, Fields::Named(_)) => {
                Some(self.tuple(&item.fields))
            }
            _ => None,
        }
    }

    fn item_shape(self, item: &Item) -> String {
        self.stand_in(item).unwrap_or_else(|| match item {
            Item::Struct(item) => format!("@{}", self.label(&item.ident)),
            Item::Enum(item) => format!("@{}", self.label(&item.ident)),
            _ => unreachable!("only structs and enums derive"),
        })
    }

    pub fn shape(self, rust_type: &Type) -> String {
        let path = match rust_type {
            Type::Path(path) => &path.path,
            Type::Reference(reference) => return self.shape(&reference.elem),
            Type::Slice(slice) => return applied("list", &[self.shape(&slice.elem)]),
            Type::Array(array) => return applied("array", &[self.shape(&array.elem)]),
            Type::Tuple(tuple) => {
                return applied("tuple", &Vec::from_iter(tuple.elems.iter().map(|one| self.shape(one))));
            }
            _ => panic!("{}: teach tests/formats/extract this kind of type", self.module),
        };
        let arguments: Vec<String> = type_arguments(path).into_iter().map(|argument| self.shape(argument)).collect();
        match self.sources.resolve_path(self.module, path) {
            Target::Type { module, item } => applied(&Self { module, ..self }.item_shape(item), &arguments),
            Target::Module(module) => panic!("{module} is no type"),
            Target::Foreign(name) => match name.as_str() {
                "Arc" | "Box" | "Cow" | "Zeroizing" => arguments[0].clone(),
                "String" | "str" | "PathBuf" | "Path" => "string".to_owned(),
                "Option" => applied("option", &arguments),
                "Vec" | "VecDeque" | "Vector" | "BTreeSet" | "HashSet" | "OrdSet" => applied("list", &arguments),
                "BTreeMap" | "HashMap" | "IndexMap" | "OrdMap" => applied("map", &arguments),
                _ => applied(&name, &arguments),
            },
        }
    }
}

fn applied(name: &str, arguments: &[String]) -> String {
    if arguments.is_empty() { name.to_owned() } else { format!("{name}<{}>", arguments.join(",")) }
}

fn serialized_name(ident: &Ident, serde: &Arguments, case: Option<&str>) -> String {
    let name = ident.unraw().to_string();
    match (serde.get("rename"), case) {
        (Some(renamed), _) => renamed.to_owned(),
        (None, None) => name,
        (None, Some("lowercase")) => name.to_lowercase(),
        (None, Some("snake_case")) => snake_case(&name),
        (None, Some("camelCase")) => snake_case(&name).to_lower_camel_case(),
        (None, Some("PascalCase")) => snake_case(&name).to_upper_camel_case(),
        (None, Some(case)) => panic!("teach tests/formats/extract the case {case}"),
    }
}

/// Unlike heck, serde starts a word at every capital: `IO` is `i_o`.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for character in name.chars() {
        if character.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(character.to_ascii_lowercase());
    }
    snake
}
