//! Pure. Parses JSON bodies by the rules of Docker's daemon: field names are case-insensitive, `null` equals an absent
//! field, and the last value of a repeated field wins.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Map, Value};

use crate::error::ApiError;

/// Parses a required body.
pub fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    from_value(parse(bytes)?).map_err(|error| ApiError::Body { problem: error.to_string() })
}

/// Parses the raw document. Errors use Docker's wording where clients match on it.
pub fn parse(bytes: &[u8]) -> Result<Value, ApiError> {
    serde_json::from_slice(bytes).map_err(|error| {
        let text = error.to_string();
        let line = bytes.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1));
        let there = line.and_then(|line| line.get(error.column().saturating_sub(1)));
        let problem = match there {
            Some(byte) if text.starts_with("key must be a string") => {
                format!("invalid character '{}' looking for beginning of object key string", byte.escape_ascii())
            }
            _ if text.starts_with("trailing characters") => "unexpected content after JSON".to_owned(),
            _ => text,
        };
        ApiError::Body { problem }
    })
}

/// Deserializes an already parsed document.
pub fn from_value<T: DeserializeOwned>(document: Value) -> Result<T, Error> {
    T::deserialize(Lenient(document))
}

/// Looks up an object member, ignoring case.
pub fn member<'a>(document: &'a Value, name: &str) -> Option<&'a Value> {
    let members = document.as_object()?;
    members.get(name).or_else(|| members.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value))
}

/// Like `member`, but mutable.
pub fn member_mut<'a>(document: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    let members = document.as_object_mut()?;
    let key = match members.contains_key(name) {
        true => name.to_owned(),
        false => members.keys().find(|key| key.eq_ignore_ascii_case(name))?.clone(),
    };
    members.get_mut(&key)
}

struct Lenient(Value);

impl IntoDeserializer<'_, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn list<'de, V: Visitor<'de>>(values: Vec<Value>, visitor: V) -> Result<V::Value, Error> {
    visitor.visit_seq(SeqDeserializer::new(values.into_iter().map(Lenient)))
}

fn object<'de, V: Visitor<'de>>(members: Map<String, Value>, visitor: V) -> Result<V::Value, Error> {
    visitor.visit_map(MapDeserializer::new(members.into_iter().map(|(key, value)| (key, Lenient(value)))))
}

/// A `null` number, string or boolean gets its zero value.
macro_rules! plain {
    ($($method:ident => $empty:expr;)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let value = if self.0.is_null() { Value::from($empty) } else { self.0 };
            value.$method(visitor)
        })*
    };
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(values) => list(values, visitor),
            Value::Object(members) => object(members, visitor),
            plain => plain.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => list(Vec::new(), visitor),
            Value::Array(values) => list(values, visitor),
            other => other.deserialize_seq(visitor),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => object(Map::new(), visitor),
            Value::Object(members) => object(members, visitor),
            other => other.deserialize_map(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let members = match self.0 {
            Value::Null => Map::new(),
            Value::Object(members) => members,
            other => return other.deserialize_struct(name, fields, visitor),
        };
        let mut known = Map::new();
        // An exact match takes precedence over a case-insensitive one.
        let (exact, other): (Vec<_>, Vec<_>) = members
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .partition(|(key, _)| fields.contains(&key.as_str()));
        known.extend(exact);
        for (key, value) in other {
            let field = fields.iter().find(|field| field.eq_ignore_ascii_case(&key));
            known.entry(field.map_or(key, |field| (*field).to_owned())).or_insert(value);
        }
        object(known, visitor)
    }

    plain! {
        deserialize_bool => false;
        deserialize_i64 => 0;
        deserialize_u64 => 0;
        deserialize_string => "";
        deserialize_str => "";
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i128 u8 u16 u32 u128 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use bollard_stubs::models::ContainerCreateBody;
    use serde_json::json;

    use super::*;

    #[test]
    fn field_names_are_case_insensitive() {
        let body: ContainerCreateBody = from_value(json!({
            "image": "busybox", "CMD": ["true"], "hostConfig": {"memory": 7, "restartPolicy": {"name": "always"}},
            "labels": {"Kept": "As it is"}, "Env": null,
        }))
        .unwrap();
        let host = body.host_config.unwrap();
        assert_eq!((body.image.as_deref(), body.cmd), (Some("busybox"), Some(vec!["true".to_owned()])));
        assert_eq!(
            (host.memory, host.restart_policy.unwrap().name.unwrap().to_string()),
            (Some(7), "always".to_owned())
        );
        assert_eq!(body.labels.unwrap()["Kept"], "As it is");
        assert_eq!(body.env, None);
    }

    #[test]
    fn exact_name_wins_and_a_wrong_type_is_rejected() {
        let body: ContainerCreateBody = from_value(json!({"image": "a", "Image": "b"})).unwrap();
        assert_eq!(body.image.as_deref(), Some("b"));
        for wrong in [json!({"Image": 7}), json!({"HostConfig": {"Memory": "7"}}), json!([])] {
            assert!(from_value::<ContainerCreateBody>(wrong).is_err());
        }
        assert!(read::<ContainerCreateBody>(b"{").is_err());
    }

    #[test]
    fn members_are_found_and_changed() {
        let mut document = json!({"hostconfig": {"Mounts": 1}});
        assert_eq!(member(&document, "HostConfig").and_then(|host| member(host, "mounts")), Some(&json!(1)));
        *member_mut(&mut document, "HostConfig").unwrap() = json!(2);
        assert_eq!(document, json!({"hostconfig": 2}));
        assert!(member(&document, "Other").is_none() && member(&json!(7), "x").is_none());
    }
}
