//! Pure. Generic resources in the documents of services and nodes.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use stack_model::capacity::{Capacity, GenericResource};

use crate::SwarmError;

const DISCRETE: &str = "DiscreteResourceSpec";

/// The amounts that a service reserves. As in Swarm, it cannot choose units by name.
pub(super) fn accept(requests: &[Value]) -> Result<BTreeMap<String, u64>, SwarmError> {
    let invalid = |problem: &str| SwarmError::of("Reservations.GenericResources", problem);
    let mut amounts = BTreeMap::new();
    for request in requests {
        let field = |name: &str| request.get(DISCRETE)?.get(name);
        let (Some(kind), Some(amount)) =
            (field("Kind").and_then(Value::as_str), field("Value").and_then(Value::as_u64))
        else {
            return Err(invalid("a generic resource needs a `DiscreteResourceSpec` with a kind and an amount"));
        };
        if amounts.insert(kind.to_owned(), amount).is_some() {
            return Err(invalid("a generic resource is reserved twice"));
        }
    }
    Ok(amounts)
}

pub(super) fn reserved(amounts: &BTreeMap<String, u64>) -> Vec<Value> {
    amounts.iter().map(|(kind, amount)| discrete(kind, *amount)).collect()
}

pub(super) fn advertised(capacity: &Capacity) -> Vec<Value> {
    let of_kind = |(kind, resource): (&String, &GenericResource)| match resource {
        GenericResource::Discrete(amount) => vec![discrete(kind, *amount)],
        GenericResource::Named(names) => {
            names.iter().map(|name| json!({"NamedResourceSpec": {"Kind": kind, "Value": name}})).collect()
        }
    };
    capacity.generic_resources.iter().flat_map(of_kind).collect()
}

fn discrete(kind: &str, amount: u64) -> Value {
    json!({DISCRETE: {"Kind": kind, "Value": amount}})
}
