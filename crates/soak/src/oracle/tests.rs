//! Each rule with a history that it must reject, and the nearest one that it must accept.

use serde_json::json;

use super::*;
use crate::case::Project;
use crate::listing::{self, ListedCopy};
use crate::rows::{Content, Probe, Row};

fn store() -> Store {
    Store::volume("shop_rows")
}

fn rows(writer: &str, numbers: std::ops::Range<u32>) -> Vec<Row> {
    numbers.map(|number| Row { store: store(), seat: "0.1".to_owned(), writer: writer.to_owned(), number }).collect()
}

fn probe(service: &str, host: &str, rows: Vec<Row>) -> Probe {
    let contents = vec![Content { store: store(), writes: true, rows }];
    Probe {
        service: service.to_owned(),
        seat: "0.1".to_owned(),
        host: host.to_owned(),
        revision: 1,
        is_idle: false,
        contents,
    }
}

fn seen(time: u64, probes: Vec<Probe>) -> Observation {
    let service = |probe: &Probe| listing::Service { key: probe.service.clone(), desired: 1, ..Default::default() };
    Observation { time, end: time, services: probes.iter().map(service).collect(), probes, ..Default::default() }
}

fn db(time: u64, host: &str, rows: Vec<Row>) -> Observation {
    seen(time, vec![probe("shop/db", host, rows)])
}

/// It has acknowledged five rows at time 10, and ten at time 20.
fn ledger() -> Ledger {
    let mut ledger = Ledger::default();
    ledger.record(&db(10, "node1", rows("a", 0..5)), true);
    ledger.record(&db(20, "node1", rows("a", 0..10)), true);
    ledger
}

fn outcome(code: i32, stderr: &str) -> Outcome {
    Outcome { code: Some(code), stderr: stderr.to_owned(), started: 25, ..Default::default() }
}

fn breaches(ledger: &Ledger, seen: &Observation) -> Vec<Breach> {
    ledger.judge(seen, Scope::All).iter().map(|violation| violation.breach).collect()
}

#[test]
fn rows_may_move_and_may_not_vanish() {
    assert_eq!(breaches(&ledger(), &db(30, "node2", rows("a", 0..12))), []);
    assert_eq!(breaches(&ledger(), &db(30, "node2", rows("a", 0..9))), [Breach::Lost]);
    assert_eq!(breaches(&ledger(), &seen(30, Vec::new())), [Breach::Lost]);
}

#[test]
fn a_service_that_is_pinned_apart_keeps_its_own_copy() {
    let mut ledger = ledger();
    ledger.accounts.values_mut().for_each(|account| (account.per_host, account.is_apart) = (true, true));
    let other = |host, rows| Probe { seat: "1.1".to_owned(), ..probe("shop/web", host, rows) };
    let stayed = vec![probe("shop/db", "node1", rows("a", 0..10)), other("node2", Vec::new())];
    let swapped = vec![probe("shop/db", "node2", Vec::new()), other("node1", rows("a", 0..10))];
    assert_eq!(breaches(&ledger, &seen(30, stayed)), []);
    assert_eq!(breaches(&ledger, &seen(30, swapped)), [Breach::LeftBehind]);
}

#[test]
fn a_loss_needs_a_command_that_named_the_volume() {
    for (code, output, expected) in [
        (0, "DATA WARNING: the only copy of volume shop_rows was on that node", vec![]),
        (0, "DATA WARNING: the only copy of volume shop_files was on that node", vec![Breach::Lost]),
        (1, "error: it has the only copy of volume shop_rows", vec![Breach::Lost]),
    ] {
        let mut ledger = ledger();
        ledger.apply(&Intent::Discard(None), &outcome(code, output));
        assert_eq!(breaches(&ledger, &db(30, "node2", rows("b", 0..1))), expected, "{output}");
    }
}

#[test]
fn a_consent_covers_one_loss() {
    let mut ledger = ledger();
    ledger.apply(&Intent::Discard(Some("shop_rows".to_owned())), &outcome(0, ""));
    ledger.record(&db(30, "node2", rows("b", 0..1)), true);
    assert_eq!(breaches(&ledger, &db(40, "node2", rows("c", 0..1))), [Breach::Lost]);
}

#[test]
fn a_promotion_keeps_the_rows_from_before_its_copy() {
    let mut ledger = ledger();
    ledger.apply(&Intent::Rewind { volume: "shop_rows".to_owned(), to: Some(15) }, &outcome(0, ""));
    assert_eq!(breaches(&ledger, &db(30, "node2", rows("a", 0..5))), []);
    assert_eq!(breaches(&ledger, &db(30, "node2", rows("a", 0..4))), [Breach::Lost]);
}

#[test]
fn rows_that_a_restore_replaced_do_not_return() {
    let mut ledger = ledger();
    ledger.apply(&Intent::Restore { volume: "shop_rows".to_owned(), rows: rows("a", 0..5) }, &outcome(0, ""));
    assert_eq!(breaches(&ledger, &db(30, "node2", rows("a", 0..5))), []);
    ledger.apply(&Intent::Discard(Some("shop_rows".to_owned())), &outcome(0, ""));
    assert_eq!(breaches(&ledger, &db(40, "node1", rows("a", 0..10))), [Breach::Outdated]);
}

#[test]
fn the_copy_of_a_removed_host_returns_only_if_its_successor_is_removed() {
    let name = || "shop_rows".to_owned();
    for (first, second, expected) in [
        (Intent::Discard(None), Intent::DiscardCopy(name()), &[][..]),
        (Intent::Discard(None), Intent::Discard(Some(name())), &[Breach::Outdated]),
        (Intent::Discard(Some(name())), Intent::DiscardCopy(name()), &[Breach::Outdated]),
    ] {
        let mut ledger = ledger();
        ledger.apply(&first, &outcome(0, "shop_rows"));
        ledger.record(&db(30, "node2", rows("b", 0..1)), true);
        ledger.apply(&second, &outcome(0, ""));
        assert_eq!(breaches(&ledger, &db(40, "node1", rows("a", 0..10))), expected);
    }
}

#[test]
fn rows_stay_behind_only_on_a_lost_host_that_the_status_names() {
    let (mut ledger, mut seen) = (ledger(), db(30, "node2", rows("b", 0..1)));
    let copy = ListedCopy { volume: "shop_rows".to_owned(), host: "node1".to_owned(), rows: Some(rows("a", 0..10)) };
    seen.copies.push(copy);
    assert_eq!(breaches(&ledger, &seen), [Breach::LeftBehind]);
    ledger.note_fault(25);
    seen.status.problems.push(json!({"summary": "node1 is down"}));
    assert_eq!(breaches(&ledger, &seen), [Breach::Unreported]);
    seen.status.problems.push(json!({"summary": "node1 has an earlier copy of shop_rows"}));
    assert_eq!(breaches(&ledger, &seen), []);
}

#[test]
fn a_writer_ends_before_its_successor_starts() {
    let in_turn = [rows("a", 0..11), rows("b", 0..2)].concat();
    assert_eq!(breaches(&ledger(), &db(30, "node1", in_turn.clone())), []);
    assert_eq!(breaches(&ledger(), &db(30, "node1", [in_turn, rows("a", 11..12)].concat())), [Breach::TwoWriters]);
}

#[test]
fn services_that_share_a_store_share_a_host_and_its_rows() {
    let pair = |host, rows_of_web| {
        seen(30, vec![probe("shop/db", "node1", rows("a", 0..10)), probe("shop/web", host, rows_of_web)])
    };
    assert_eq!(breaches(&ledger(), &pair("node1", rows("a", 0..10))), []);
    assert_eq!(breaches(&ledger(), &pair("node1", Vec::new())), [Breach::Split]);
    assert_eq!(breaches(&ledger(), &pair("node2", Vec::new())), [Breach::Split]);
}

#[test]
fn a_nested_mount_is_apart_from_the_outer_one_only_after_a_warning() {
    let project = Project {
        failover: None,
        name: "shop".to_owned(),
        services: Vec::new(),
        volumes: Vec::new(),
        spares_first_host: false,
        shipped: 0,
    };
    let mut outer = probe("shop/web", "node2", Vec::new());
    outer.contents[0].writes = false;
    let apart = seen(30, vec![probe("shop/db", "node1", rows("a", 0..10)), outer]);
    for (warning, expected) in
        [("", vec![Breach::Split]), ("DATA WARNING: `./data/up` keeps its own volume shop_rows, so", vec![])]
    {
        let mut ledger = ledger();
        ledger.apply(&Intent::Deploy(project.clone()), &outcome(0, warning));
        assert_eq!(breaches(&ledger, &apart), expected);
    }
}

#[test]
fn a_service_that_does_not_write_needs_a_problem() {
    let (earlier, mut later) = (db(10, "node1", rows("a", 0..5)), db(20, "node1", rows("a", 0..5)));
    assert!(health::defects(&earlier, &db(20, "node1", rows("a", 0..6))).is_empty());
    let defects = health::defects(&earlier, &later);
    assert!(health::unexplained(&defects, &later).is_some());
    later.status.problems.push(json!({"summary": "shop/db is paused"}));
    assert_eq!(health::unexplained(&defects, &later), None);
}

#[test]
fn logged_rows_need_a_listed_copy_unless_they_are_in_a_host_path() {
    for (store, expected) in [(Store::volume("shop_files"), &[Breach::Lost][..]), (Store::host_path("/srv"), &[])] {
        let (mut ledger, seen) = (ledger(), db(30, "node1", rows("a", 0..10)));
        ledger.accounts.entry(store.clone()).or_default().per_host = true;
        ledger.record_logged(&seen, &[], vec![Row { store, ..rows("b", 1..2).remove(0) }]);
        assert_eq!(breaches(&ledger, &seen), expected);
    }
}

#[test]
fn the_row_that_a_replaced_task_logs_after_its_host_has_returned_is_not_acknowledged() {
    for (host, expected) in [("node2", &[][..]), ("node3", &[Breach::Lost])] {
        let (mut ledger, seen) = (ledger(), db(30, "node1", rows("a", 0..10)));
        ledger.accounts.entry(store()).or_default().per_host = true;
        let (service, node) = ("shop/db".to_owned(), Some(host.to_owned()));
        let history =
            [listing::Task { id: None, service, node, desired: "stopped".to_owned(), state: "lost".to_owned() }];
        ledger.record_logged(&seen, &history, rows("db@node2#7", 1..2));
        assert_eq!(breaches(&ledger, &seen), expected);
    }
}
