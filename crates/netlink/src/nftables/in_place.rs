//! Updates a table with unknown contents while keeping its chains and sets.
//!
//! Deleting and recreating a table is one transaction, but it is not atomic for packets. During the commit, a hook has
//! both the old and the new base chain, and a packet can pass the new one before it has rules and the old one after it
//! has lost them.

use std::collections::BTreeMap;

use super::{
    Change, DELETE_CHAIN, DELETE_ELEMENT, DELETE_RULE, DELETE_SET, ELEMENTS_PER_MESSAGE, ElementValue, GET_SET, HEADER,
    LIST_ELEMENT, Map, NEW_TABLE, Nftables, TABLE_FLAGS, Table, VALUE, chain, lowering, new_chain, new_rule, new_set,
    of_table, push_change, set,
};
use crate::error::Error;
use crate::message::{Message, at, find, flag, text, text_of};

/// The immutable properties of a set.
#[derive(Debug, PartialEq, Eq)]
struct SetType {
    flags: u32,
    key: (u32, u32),
    data: Option<u32>,
}

impl SetType {
    fn of(map: &Map) -> Self {
        let data = lowering::value_type(&map.value).map(|(kind, _)| kind);
        Self { flags: if data.is_some() { set::MAP } else { 0 }, key: lowering::type_of(map.key), data }
    }
}

fn read_set(body: &[u8]) -> Option<(String, SetType)> {
    let rest = body.get(HEADER..)?;
    let number = |attribute| find(rest, attribute).and_then(|value| at(value, 0)).map(u32::from_be_bytes);
    let key = (number(set::KEY_TYPE)?, number(set::KEY_LENGTH)?);
    let found = SetType { flags: number(set::FLAGS).unwrap_or(0), key, data: number(set::DATA_TYPE) };
    Some((text_of(find(rest, set::NAME)?), found))
}

fn delete_elements(table: &Table, map: &Map, keys: &[&Vec<u8>]) -> Message {
    let element = |list: Message, key: &&Vec<u8>| {
        list.nest(LIST_ELEMENT, |element| element.nest(set::ELEMENT_KEY, |data| data.with(VALUE, key)))
    };
    let request = of_table(DELETE_ELEMENT, 0, table).with(set::NAME, text(map.name));
    request.nest(set::ELEMENTS, |list| keys.iter().fold(list, element))
}

impl Nftables {
    /// Returns false if the table does not exist or one of its sets has a different type.
    pub(super) fn update_in_place(&self, table: &Table) -> Result<bool, Error> {
        let mut chains = self.chains()?;
        chains.retain(|found| found.family == table.family && found.table == table.name);
        if chains.is_empty() {
            return Ok(false);
        }
        let sets = self.0.list(&of_table(GET_SET, flag::DUMP, table), read_set)?;
        let mut sets: BTreeMap<String, SetType> = sets.into_iter().collect();

        // Clears the flag `dormant`, and deletes the rules of all chains.
        let mut requests =
            vec![of_table(NEW_TABLE, 0, table).with(TABLE_FLAGS, [0; 4]), of_table(DELETE_RULE, 0, table)];
        requests.extend(table.chains.iter().map(|chain| new_chain(table, chain)));
        for map in &table.maps {
            let mut stale = match sets.remove(map.name) {
                Some(found) if found != SetType::of(map) => return Ok(false),
                Some(_) => self.elements(table, map)?,
                None => {
                    requests.push(new_set(table, map));
                    BTreeMap::new()
                }
            };
            let mut missing = Vec::new();
            for (key, value) in &map.elements {
                let bytes = lowering::bytes_of(key);
                if stale.get(&bytes) == Some(&ElementValue::of(value)) {
                    stale.remove(&bytes);
                } else {
                    missing.push((key, value));
                }
            }
            let stale: Vec<_> = stale.keys().collect();
            requests.extend(stale.chunks(ELEMENTS_PER_MESSAGE).map(|keys| delete_elements(table, map, keys)));
            push_change(&mut requests, table, &Change::AddElements(map, missing));
        }
        requests.extend(sets.keys().map(|name| of_table(DELETE_SET, 0, table).with(set::NAME, text(name))));
        let unwanted = chains.iter().filter(|found| table.chain(&found.name).is_none());
        requests.extend(unwanted.map(|found| of_table(DELETE_CHAIN, 0, table).with(chain::NAME, text(&found.name))));
        for chain in &table.chains {
            requests.extend(chain.rules.iter().map(|rule| new_rule(table.family, &table.name, &chain.name, rule, "")));
        }
        self.commit(requests).map(|()| true)
    }
}
