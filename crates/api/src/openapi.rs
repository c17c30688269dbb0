//! Generates the OpenAPI document from the types of the routes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use utoipa::openapi::path::ParameterIn;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, ToSchema};

use crate::ErrorBody;
use crate::operation::{
    Binary, Frames, Json, JsonArray, JsonLines, Labels, Metrics, Opaque, Operation, Plain, Query, WithProgress,
};
use crate::routes::{self, Caller, Route};

/// The OpenAPI 3.1 document for every route in [`routes::all`].
#[must_use]
pub fn document() -> Value {
    let mut builder = Builder::default();
    routes::describe(&mut builder);
    let Builder { paths, schemas, .. } = builder;
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "stack",
            "description": "The REST API of controllers and hosts. Clients authenticate with a certificate (mutual TLS), or with `Authorization: Bearer` and an access token.",
            "version": env!("CARGO_PKG_VERSION"),
            "license": {"name": "Apache-2.0"}
        },
        "paths": paths,
        "components": {"schemas": schemas},
    })
}

#[derive(Default)]
pub(crate) struct Builder {
    paths: Map<String, Value>,
    schemas: BTreeMap<String, Value>,
    /// Component names that were registered with more than one schema.
    conflicts: BTreeSet<String>,
}

impl Builder {
    pub(crate) fn add<Q: Parameters, B: Payload, R: Payload>(&mut self, operation: Operation<Q, B, R>) {
        let (request, response) = (B::content(self), R::content(self));
        self.add_route(&operation.route, Q::describe(), request, response);
    }

    fn add_route(&mut self, route: &Route, query: Vec<Value>, request: Option<Value>, response: Option<Value>) {
        let in_path = |name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}});
        let parameters: Vec<Value> = path_parameters(route.path).map(in_path).chain(query).collect();
        let mut operation = json!({
            "summary": route.summary,
            "operationId": operation_id(route),
            "tags": [tag(route.caller)],
            "responses": {
                "200": {"description": "Success"},
                "default": {"description": "Error", "content": Json::<ErrorBody>::content(self)},
            },
        });
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if let Some(content) = request {
            operation["requestBody"] = json!({"required": true, "content": content});
        }
        if let Some(content) = response {
            operation["responses"]["200"]["content"] = content;
        }
        self.paths.entry(route.path).or_insert_with(|| json!({}))[route.method.to_ascii_lowercase()] = operation;
    }

    /// Adds a type, and all types that it references, as components.
    fn reference<T: ToSchema>(&mut self) -> Value {
        let name = T::name();
        let mut schemas = vec![(name.to_string(), T::schema())];
        T::schemas(&mut schemas);
        self.add_schemas(schemas);
        json!({"$ref": format!("#/components/schemas/{name}")})
    }

    fn add_schemas(&mut self, schemas: Vec<(String, RefOr<Schema>)>) {
        for (name, schema) in schemas {
            let mut schema = json!(schema);
            simplify_tuples(&mut schema);
            let variants = name_variants(&name, &mut schema);
            for (name, schema) in variants.into_iter().chain([(name, schema)]) {
                if *self.schemas.entry(name.clone()).or_insert_with(|| schema.clone()) != schema {
                    self.conflicts.insert(name);
                }
            }
        }
    }
}

pub(crate) trait Parameters {
    fn describe() -> Vec<Value>;
}

impl Parameters for () {
    fn describe() -> Vec<Value> {
        Vec::new()
    }
}

impl<T: IntoParams> Parameters for Query<T> {
    fn describe() -> Vec<Value> {
        T::into_params(|| Some(ParameterIn::Query)).iter().map(|parameter| json!(parameter)).collect()
    }
}

pub(crate) trait Payload {
    /// The schemas by media type.
    fn content(builder: &mut Builder) -> Option<Value>;
}

macro_rules! payloads {
    ($([$($parameter:ident),*] $payload:ty => |$builder:pat_param| $content:expr;)*) => {$(
        impl<$($parameter: ToSchema),*> Payload for $payload {
            fn content($builder: &mut Builder) -> Option<Value> {
                $content
            }
        }
    )*};
}

fn json_content(schema: &Value) -> Value {
    json!({"application/json": {"schema": schema}})
}

payloads! {
    [] () => |_| None;
    [T] Json<T> => |builder| Some(json_content(&builder.reference::<T>()));
    [T] JsonArray<T> => |builder| Some(json!({"application/json": {"schema": {"type": "array", "items": builder.reference::<T>()}}}));
    [T] JsonLines<T> => |builder| Some(json!({crate::JSON_LINES: {"schema": builder.reference::<T>()}}));
    [T, P] WithProgress<T, P> => |builder| Some(json!({
        "application/json": {"schema": builder.reference::<T>()},
        crate::JSON_LINES: {"schema": builder.reference::<P>()},
    }));
    [T] Frames<T> => |builder| Some(json!({crate::tasks::FRAMES: {"schema": builder.reference::<T>()}}));
    [] Binary => |_| Some(json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}));
    [] Metrics => |_| Some(json!({"application/openmetrics-text": {"schema": {"type": "string"}}}));
    [] Opaque => |_| Some(json_content(&json!({"type": "object"})));
    [] Plain<bool> => |_| Some(json_content(&json!({"type": "boolean"})));
    [] Plain<Option<String>> => |_| Some(json_content(&json!({"type": ["string", "null"]})));
    [] Plain<Labels> => |_| Some(json_content(&json!({"type": "object", "additionalProperties": {"type": "string"}})));
}

fn path_parameters(path: &str) -> impl Iterator<Item = &str> {
    path.split('{').skip(1).filter_map(|rest| rest.split_once('}').map(|(name, _)| name))
}

/// Moves the variants of an enum that have data to components of their own, such as `ServiceModeReplicated`, and returns them. Client
/// generators number inline variants, or drop them.
fn name_variants(name: &str, schema: &mut Value) -> Vec<(String, Value)> {
    let variants = schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten();
    let named = variants.filter_map(|variant| {
        let (tag, _) = variant.get("properties")?.as_object().filter(|members| members.len() == 1)?.iter().next()?;
        let words = tag.split(['_', '-']).map(|word| word.split_at(word.len().min(1)));
        let name = words.fold(name.to_owned(), |name, (initial, rest)| name + &initial.to_ascii_uppercase() + rest);
        let reference = json!({"$ref": format!("#/components/schemas/{name}")});
        Some((name, std::mem::replace(variant, reference)))
    });
    named.collect()
}

/// Replaces `"items": false` by the length of the tuple. The meaning is the same, and client generators reject boolean schemas.
fn simplify_tuples(schema: &mut Value) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(simplify_tuples),
        Value::Object(members) => {
            if members.get("items") == Some(&Value::Bool(false)) {
                members.remove("items");
                let length = members.get("prefixItems").and_then(Value::as_array).map_or(0, Vec::len);
                members.extend(["minItems", "maxItems"].map(|bound| (bound.to_owned(), length.into())));
            }
            members.values_mut().for_each(simplify_tuples);
        }
        _ => {}
    }
}

fn operation_id(route: &Route) -> String {
    let words: Vec<&str> =
        route.path.split(['/', '{', '}', '.']).filter(|word| !word.is_empty() && *word != "v1").collect();
    format!("{}_{}", route.method.to_ascii_lowercase(), words.join("_"))
}

const fn tag(caller: Caller) -> &'static str {
    match caller {
        Caller::Anyone => "open",
        Caller::Operator => "operator",
        Caller::Local => "local",
        Caller::Node | Caller::Member | Caller::Renewing => "node",
        Caller::Controller => "host",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_resolve_and_operation_ids_are_unique() {
        let document = document();
        let text = document.to_string();
        for part in text.split("#/components/schemas/").skip(1) {
            let name: String = part.chars().take_while(char::is_ascii_alphanumeric).collect();
            assert!(document["components"]["schemas"].get(&name).is_some(), "no schema {name}");
        }
        let ids: BTreeSet<String> = routes::all().map(operation_id).collect();
        assert_eq!(ids.len(), routes::all().count());
    }

    /// Components are named after their Rust types, so two types of one name would overwrite each other silently.
    #[test]
    fn no_two_types_share_a_component_name() {
        let mut builder = Builder::default();
        routes::describe(&mut builder);
        assert_eq!(builder.conflicts, BTreeSet::new());
    }

    #[test]
    fn only_opaque_documents_are_objects_without_fields() {
        fn collect(location: &str, value: &Value, found: &mut Vec<String>) {
            if value["type"] == "object"
                && ["properties", "additionalProperties"].iter().all(|key| value.get(key).is_none())
            {
                found.push(location.to_owned());
            }
            let members =
                value.as_object().into_iter().flatten().map(|(key, value)| (format!("{location}/{key}"), value));
            let items = value.as_array().into_iter().flatten().map(|value| (location.to_owned(), value));
            members.chain(items).for_each(|(location, value)| collect(&location, value, found));
        }
        let mut found = Vec::new();
        collect("", &document()["components"]["schemas"], &mut found);
        assert_eq!(found, ["/BundleView/properties/parts", "/ClusterBackup/properties/state"]);
    }

    #[test]
    fn query_parameters_are_listed() {
        let document = document();
        let parameters = document["paths"][routes::STACK_STATUS.path]["get"]["parameters"].as_array().unwrap();
        let names: Vec<_> =
            parameters.iter().map(|one| (one["name"].as_str().unwrap(), one["required"] == true)).collect();
        assert_eq!(names, [("stack", true), ("after", false), ("wait_milliseconds", false)]);
    }
}
