//! The route table of the REST API, with the query and the bodies of each route.

use proc_macro2::{Delimiter, TokenTree};
use syn::Item;

use super::attributes::{split, string};
use super::literals::without_placeholder_names;
use super::serde_types::Scope;
use super::sources::{Sources, type_arguments};
use crate::schema::{Definition, Member, Schema};

pub fn extract(sources: &Sources, schema: &mut Schema) {
    for (module, item) in sources.items() {
        let Item::Macro(call) = item else { continue };
        if !call.mac.path.is_ident("routes") {
            continue;
        }
        let groups = call.mac.tokens.clone().into_iter().filter_map(|token| match token {
            TokenTree::Group(group) => Some(group.stream()),
            _ => None,
        });
        let routes = schema.0.entry("rest-api".to_owned()).or_insert_with(|| Definition::new("routes"));
        for route in groups.flat_map(|group| split(group, ';')) {
            routes.members.extend(members(Scope { sources, module }, &route));
        }
    }
}

/// `NAME = "METHOD" "/path" ?Query Caller REQUEST => RESPONSE, "summary"`, where the query is optional.
fn members(scope: Scope<'_>, route: &[TokenTree]) -> Vec<(String, Member)> {
    let [_, _, method, path, query @ .., _, request, _, _, response, _, _] = route else {
        panic!("not a route: {route:?}");
    };
    let name = format!("{} {}", string(method).unwrap(), without_placeholder_names(&string(path).unwrap()));
    let parts =
        [("request", request), ("response", response)].into_iter().chain(query.last().map(|query| ("query", query)));
    parts.map(|(part, token)| (format!("{name} {part}"), Member::new(shape(scope, token)))).collect()
}

/// The shape of a JSON body, or `none`.
fn shape(scope: Scope<'_>, token: &TokenTree) -> String {
    match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Bracket => {
            format!("list<{}>", scope.shape(&syn::parse2(group.stream()).unwrap()))
        }
        TokenTree::Group(group) => {
            let path: syn::Path = syn::parse2(group.stream()).unwrap();
            type_arguments(&path).first().map_or_else(|| "none".to_owned(), |element| scope.shape(element))
        }
        _ if token.to_string() == "none" => "none".to_owned(),
        _ => scope.shape(&syn::parse2(token.clone().into()).unwrap()),
    }
}
