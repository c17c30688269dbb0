//! Parses the modules of the production crates, without their tests, and resolves the paths of types.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use proc_macro2::TokenTree;
use syn::visit::Visit;
use syn::{Attribute, Item, UseTree};

use super::attributes::{Arguments, derives};

/// Docker defines the formats of the first three. The others are not part of the product.
const EXCLUDED_CRATES: [&str; 10] = [
    "buildkit",
    "docker-api",
    "swarm",
    "base2histogram",
    "bench",
    "differential",
    "soak",
    "test-runner",
    "testenv",
    "testkit",
];

/// The exception: types serialized by this file are stored in container records.
const STORED_DOCKER_TYPES: &str = "src/decode/create.rs";

/// Modules by path, such as `model::spec`.
#[derive(Default)]
pub struct Sources(pub BTreeMap<String, Module>);

#[derive(Default)]
pub struct Module {
    /// Excludes inner modules.
    pub items: Vec<Item>,
    /// Whether it represents a function body, whose items are also part of that function in the parent.
    pub is_block: bool,
    imports: BTreeMap<String, Vec<String>>,
    globs: Vec<Vec<String>>,
}

/// What a path resolves to.
pub enum Target<'a> {
    Module(String),
    /// A struct, an enum, an alias, or the macro call that declares the type.
    Type {
        module: &'a str,
        item: &'a Item,
    },
    /// A name from outside the workspace.
    Foreign(String),
}

impl Sources {
    pub fn read(crates: &Path) -> Self {
        let mut sources = Self::default();
        for entry in fs::read_dir(crates).unwrap().map(Result::unwrap) {
            let name = entry.file_name().into_string().unwrap();
            if name == "docker-api" {
                let mut items = parse(&entry.path().join(STORED_DOCKER_TYPES));
                items.retain(|item| matches!(item, Item::Use(_)) || derives(attributes(item), "Serialize"));
                sources.add("docker_api".to_owned(), items, &entry.path(), false);
            }
            if EXCLUDED_CRATES.contains(&name.as_str()) {
                continue;
            }
            let (directory, name) = (entry.path().join("src"), name.replace('-', "_"));
            let roots = ["lib.rs", "main.rs"].map(|file| directory.join(file));
            for (root, suffix) in roots.iter().filter(|root| root.exists()).zip(["", "_main"]) {
                sources.add(format!("{name}{suffix}"), parse(root), &directory, false);
            }
        }
        sources
    }

    fn add(&mut self, path: String, items: Vec<Item>, directory: &Path, is_block: bool) {
        let mut module = Module { is_block, ..Module::default() };
        for item in items.into_iter().filter(|item| !is_test(attributes(item))) {
            match item {
                Item::Use(import) => module.import(&import.tree, Vec::new()),
                Item::Mod(inner) => {
                    let directory = directory.join(inner.ident.to_string());
                    let file = [directory.join("mod.rs"), directory.with_extension("rs")];
                    let read = || parse(&file[usize::from(!file[0].exists())]);
                    let items = inner.content.map_or_else(read, |(_, items)| items);
                    self.add(format!("{path}::{}", inner.ident), items, &directory, false);
                }
                item => {
                    let mut nested = NestedItems::default();
                    syn::visit::visit_item(&mut nested, &item);
                    if !nested.0.is_empty() {
                        let mut blocks = (1..).map(|number| format!("{path}::fn{number}"));
                        let block = blocks.find(|block| !self.0.contains_key(block)).unwrap();
                        self.add(block, nested.0, directory, true);
                    }
                    module.items.push(item);
                }
            }
        }
        self.0.insert(path, module);
    }

    /// All items, each with the path of its module.
    pub fn items(&self) -> impl Iterator<Item = (&str, &Item)> {
        self.0.iter().flat_map(|(path, module)| module.items.iter().map(move |item| (path.as_str(), item)))
    }

    pub fn resolve_path(&self, module: &str, path: &syn::Path) -> Target<'_> {
        self.resolve(module, &Vec::from_iter(path.segments.iter().map(|segment| segment.ident.to_string())))
    }

    fn resolve(&self, module: &str, path: &[String]) -> Target<'_> {
        let foreign = || Target::Foreign(path[path.len() - 1].clone());
        let own_crate = || path[0].strip_prefix("stack_").filter(|name| self.0.contains_key(*name));
        let first = self.lookup(module, &path[0]).or_else(|| Some(Target::Module(own_crate()?.to_owned())));
        path[1..].iter().fold(first.unwrap_or_else(foreign), |target, name| match target {
            Target::Module(inner) => self.lookup(&inner, name).unwrap_or_else(|| panic!("{inner} has no type {name}")),
            _ => foreign(),
        })
    }

    fn lookup(&self, path: &str, name: &str) -> Option<Target<'_>> {
        let (path, module) = self.0.get_key_value(path)?;
        let parent = path.rsplit_once("::").map_or("", |(parent, _)| parent);
        let child = format!("{path}::{name}");
        match name {
            _ if module.is_block && ["self", "super"].contains(&name) => return self.lookup(parent, name),
            "self" => return Some(Target::Module(path.clone())),
            "super" => return Some(Target::Module(parent.to_owned())),
            "crate" => return path.split("::").next().map(|root| Target::Module(root.to_owned())),
            _ if self.0.contains_key(&child) => return Some(Target::Module(child)),
            _ => {}
        }
        if let Some(item) = module.items.iter().find(|item| declares(item, name)) {
            return Some(Target::Type { module: path, item });
        }
        if let Some(import) = module.imports.get(name).filter(|import| import[0] != name) {
            return Some(self.resolve(path, import));
        }
        if module.is_block {
            return self.lookup(parent, name);
        }
        module.globs.iter().filter(|glob| glob[0] != name).find_map(|glob| match self.resolve(path, glob) {
            Target::Module(inner) => self.lookup(&inner, name),
            _ => None,
        })
    }
}

impl Module {
    fn import(&mut self, tree: &UseTree, mut path: Vec<String>) {
        let (original, name) = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.import(&step.tree, path);
            }
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.import(tree, path.clone())),
            UseTree::Glob(_) => return self.globs.push(path),
            UseTree::Name(plain) => (&plain.ident, None),
            UseTree::Rename(renamed) => (&renamed.ident, Some(renamed.rename.to_string())),
        };
        if original != "self" {
            path.push(original.to_string());
        }
        self.imports.insert(name.unwrap_or_else(|| path[path.len() - 1].clone()), path);
    }
}

/// The items within the bodies of functions.
#[derive(Default)]
struct NestedItems(Vec<Item>);

impl Visit<'_> for NestedItems {
    fn visit_item(&mut self, item: &Item) {
        self.0.push(item.clone());
    }
}

fn parse(file: &Path) -> Vec<Item> {
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display())).items
}

fn declares(item: &Item, name: &str) -> bool {
    match item {
        Item::Struct(item) => item.ident == name,
        Item::Enum(item) => item.ident == name,
        Item::Type(item) => item.ident == name,
        // Our id and name macros take the type name as their first argument.
        Item::Macro(call) if call.ident.is_none() => {
            let first = call.mac.tokens.clone().into_iter().find(|token| matches!(token, TokenTree::Ident(_)));
            first.is_some_and(|first| first.to_string() == name)
        }
        Item::Macro(definition) => definition.mac.tokens.to_string().contains(&format!("pub enum {name} {{")),
        _ => false,
    }
}

pub fn attributes(item: &Item) -> &[Attribute] {
    match item {
        Item::Const(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => &[],
    }
}

fn is_test(attributes: &[Attribute]) -> bool {
    Arguments::of(attributes, "cfg").has("test")
}

/// The types between the angle brackets of a path.
pub fn type_arguments(path: &syn::Path) -> Vec<&syn::Type> {
    let Some(syn::PathArguments::AngleBracketed(list)) = path.segments.last().map(|segment| &segment.arguments) else {
        return Vec::new();
    };
    let types = list.args.iter().filter_map(|argument| match argument {
        syn::GenericArgument::Type(inner) => Some(inner),
        _ => None,
    });
    types.collect()
}
