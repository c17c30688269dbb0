//! The stored form of the record of a volume.

use serde_json::json;
use stack_model::NodeId;
use stack_planner::volumes::Volume;

#[test]
fn a_record_of_an_earlier_release_is_stored_as_it_was() {
    let [a, b, c, d] = [1, 2, 3, 4].map(|number| NodeId::from_bits(number).to_string());
    let stored = json!({
        "last": b,
        "replicas": {"1": a, "2": b},
        "services": {"shop/db": a},
        "identities": {&a: {"id": "x", "generation": 5}, &c: {"id": "y", "generation": 3}},
        "moving": {"from": a, "to": d, "generation": 9, "since": 7, "transfer": "pre_copy"},
        "outdated": {&d: 4},
        "promotion": {"copy": "shop_rows", "generation": 8},
        "superseded": {&c: 7},
    });
    let volume: Volume = serde_json::from_value(stored.clone()).expect("a record");
    assert_eq!(volume.copies().count(), 6);
    assert_eq!((volume.node_of_replica(1).map(|node| node.to_string()), volume.nodes().len()), (Some(a), 2));
    assert_eq!(serde_json::to_value(volume).expect("JSON"), stored);
}
