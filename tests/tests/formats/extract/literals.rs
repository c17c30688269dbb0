//! Names in string literals: the keys of `json!` objects, and names of files, tables, headers, labels, variables and internal routes.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::visit::{self, Visit};

use super::attributes::{split, string, strings};
use super::sources::Sources;
use crate::schema::{Definition, Member, Schema};

/// A literal with one of these prefixes is a name, wherever it occurs.
const PREFIXES: &[&str] = &["/internal/", "/raft/", "STACK_", "STACKD_", "stack.", "stack_", "x-stack-"];
const SUFFIXES: &[&str] = &[".json", ".redb", ".sock", ".toml"];

/// The first argument of these methods is the name of a file, a key or a metric.
const METHODS: &[&str] = &["insert", "join", "register", "register_with_unit"];

pub fn extract(sources: &Sources, schema: &mut Schema) {
    let mut names = Definition::new("names");
    for (path, module) in sources.0.iter().filter(|(_, module)| !module.is_block) {
        let mut literals = Literals { module: path, schema, names: &mut names, objects: 0, expects_name: false };
        module.items.iter().for_each(|item| literals.visit_item(item));
    }
    schema.0.insert("literals".to_owned(), names);
}

/// Replaces `{name}` with `{}`, since the name is only a Rust variable.
pub fn without_placeholder_names(text: &str) -> String {
    let parts = text.split('{').map(|part| part.split_once('}').map_or(part, |(_, rest)| rest));
    Vec::from_iter(parts).join("{}")
}

struct Literals<'a> {
    module: &'a str,
    schema: &'a mut Schema,
    names: &'a mut Definition,
    objects: usize,
    /// Within a constant, or an argument of [`METHODS`].
    expects_name: bool,
}

impl Literals<'_> {
    fn add_name(&mut self, text: &str) {
        let text = without_placeholder_names(text);
        let is_word = text.contains(char::is_alphabetic) && text.chars().all(|one| one.is_ascii_graphic());
        let is_name = self.expects_name
            || PREFIXES.iter().any(|prefix| text.starts_with(prefix))
            || SUFFIXES.iter().any(|suffix| text.ends_with(suffix));
        if is_word && is_name {
            self.names.members.insert(text, Member::default());
        }
    }

    fn add_objects(&mut self, tokens: TokenStream) {
        for token in tokens {
            let TokenTree::Group(group) = token else { continue };
            let keys = split(group.stream(), ',').into_iter().filter_map(|entry| string(&entry[0]));
            let mut object = Definition::new("object");
            object.members.extend(keys.map(|key| (key, Member::default())));
            if group.delimiter() == Delimiter::Brace && !object.members.is_empty() {
                self.objects += 1;
                self.schema.0.insert(format!("{}::json{}", self.module, self.objects), object);
            }
            self.add_objects(group.stream());
        }
    }

    /// The objects of the `json!` calls in the arguments of another macro.
    fn add_nested_objects(&mut self, tokens: TokenStream) {
        let tokens = Vec::from_iter(tokens);
        for (index, token) in tokens.iter().enumerate() {
            let TokenTree::Group(group) = token else { continue };
            match tokens[..index] {
                [.., TokenTree::Ident(ref name), TokenTree::Punct(_)] if name == "json" => {
                    self.add_objects(group.stream())
                }
                _ => self.add_nested_objects(group.stream()),
            }
        }
    }

    fn expecting_name(&mut self, expression: &syn::Expr) {
        let before = std::mem::replace(&mut self.expects_name, true);
        self.visit_expr(expression);
        self.expects_name = before;
    }

    /// A single string, including one in `TableDefinition::new("name")`, is a name. Lists are tables defined by the
    /// kernel or other programs.
    fn visit_constant(&mut self, value: &syn::Expr) {
        match value {
            syn::Expr::Lit(_) | syn::Expr::Unary(_) => self.expecting_name(value),
            syn::Expr::Call(call) if call.args.len() == 1 => self.expecting_name(value),
            _ => self.visit_expr(value),
        }
    }
}

impl Visit<'_> for Literals<'_> {
    fn visit_attribute(&mut self, _: &syn::Attribute) {}

    fn visit_lit_str(&mut self, literal: &syn::LitStr) {
        self.add_name(&literal.value());
    }

    fn visit_lit_byte_str(&mut self, literal: &syn::LitByteStr) {
        self.add_name(&String::from_utf8_lossy(&literal.value()));
    }

    fn visit_expr_method_call(&mut self, call: &syn::ExprMethodCall) {
        if let Some(first @ syn::Expr::Lit(_)) = call.args.first()
            && METHODS.iter().any(|method| call.method == method)
        {
            self.expecting_name(first);
        }
        visit::visit_expr_method_call(self, call);
    }

    fn visit_item_const(&mut self, constant: &syn::ItemConst) {
        self.visit_constant(&constant.expr);
    }

    fn visit_impl_item_const(&mut self, constant: &syn::ImplItemConst) {
        self.visit_constant(&constant.expr);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        match call.path.segments.last().map(|segment| segment.ident.to_string()).as_deref() {
            Some("include_bytes" | "include_str") => return,
            Some("json") => self.add_objects(call.tokens.clone()),
            Some("payloads") => self.add_nested_objects(call.tokens.clone()),
            _ => {}
        }
        strings(call.tokens.clone()).iter().for_each(|text| self.add_name(text));
    }
}
