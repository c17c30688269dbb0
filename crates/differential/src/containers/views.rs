//! Pure. Turns responses into facts, omitting what always differs between daemons: ids, times, addresses and paths.

use std::io;

use serde_json::Value;

use crate::archive::{self, Tree};
use crate::client::Response;
use crate::compare::Facts;

/// Replaces ids, and addresses from the daemons' default pools.
pub fn anonymize(text: &str) -> String {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '.';
    let replace = |part: &str| {
        let word = part.trim_end_matches(|letter| !is_word(letter));
        let first = word.split('.').next().unwrap_or_default();
        if word.parse().is_ok_and(|address: std::net::Ipv4Addr| address.is_private()) {
            part.replacen(word, "ADDRESS", 1)
        } else if [12, 64].contains(&first.len()) && first.chars().all(|letter| letter.is_ascii_hexdigit()) {
            part.replacen(first, "ID", 1)
        } else {
            part.to_owned()
        }
    };
    text.split_inclusive(|letter| !is_word(letter)).map(replace).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The parts of `docker inspect` that commands change.
pub fn state(facts: &mut Facts, inspect: &Value) {
    let state = &inspect["State"];
    for field in ["Status", "Running", "Paused", "Restarting", "OOMKilled", "Dead", "ExitCode"] {
        facts.add_json(&format!("State.{field}"), &state[field]);
    }
    facts.add_json("State.Health", &state["Health"]["Status"]);
    facts.add("State.has_error", !text(&state["Error"]).is_empty());
    facts.add("State.has_pid", state["Pid"].as_u64() > Some(0));
    for field in ["StartedAt", "FinishedAt"] {
        facts.add(format!("State.has_{field}"), text(&state[field]).starts_with('2'));
    }
    for field in ["Name", "RestartCount"] {
        facts.add_json(field, &inspect[field]);
    }
    facts.add_json("Ports", &inspect["NetworkSettings"]["Ports"]);
    for (name, network) in inspect["NetworkSettings"]["Networks"].as_object().into_iter().flatten() {
        facts.add(format!("Networks {name}"), format!("address {}", network["IPAddress"]));
    }
}

/// The parts of `docker inspect` that only `create` and `update` set.
pub fn configuration(facts: &mut Facts, inspect: &Value) {
    for field in ["Config", "HostConfig", "Path"] {
        facts.add_json(field, &inspect[field]);
    }
    for mount in items(&inspect["Mounts"]) {
        for field in ["Type", "RW", "Mode", "Propagation", "Driver"] {
            facts.add_json(&format!("Mounts.{field} {}", text(&mount["Destination"])), &mount[field]);
        }
    }
}

/// The body of a successful response to the command `name`.
pub fn body(facts: &mut Facts, name: &str, response: &Response) -> io::Result<()> {
    match name {
        "wait" => facts.add("wait.StatusCode", &response.json()?["StatusCode"]),
        "diff" => {
            for change in items(&response.json()?) {
                facts.add(format!("diff {}", text(&change["Path"])), &change["Kind"]);
            }
        }
        "ps" => {
            for entry in items(&response.json()?) {
                for field in ["Names", "Image", "State", "Labels"] {
                    facts.add_json(&format!("ps.{field}"), &entry[field]);
                }
                // Drop the duration.
                let words = text(&entry["Status"]).split(' ').enumerate();
                words
                    .filter(|(at, word)| *at == 0 || word.contains(['(', ')']))
                    .for_each(|(_, word)| facts.add("ps.Status", word));
                items(&entry["Ports"])
                    .for_each(|port| facts.add(format!("ps.Ports {}", port["PrivatePort"]), &port["Type"]));
            }
        }
        "cp-out" => {
            let mut tree = Tree::new();
            archive::apply(&mut tree, &response.body)?;
            for (path, node) in tree {
                let value = format!("{:?} {:o} {} {}", node.kind, node.mode, node.owner, node.content);
                facts.add(format!("cp-out {path}"), value);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Events of the same action keep their order. The order between `kill`, `die` and `stop` is a race in Docker.
pub fn event(facts: &mut Facts, event: &Value) {
    let attributes = &event["Actor"]["Attributes"];
    let action = text(&event["Action"]).split(':').next().unwrap_or_default();
    let details = ["name", "exitCode", "signal", "oldName"].map(|name| text(&attributes[name]));
    facts.add(format!("event.{action} {}", text(&attributes["container"])), details.join(" ").trim());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_ids_and_addresses_are_replaced() {
        let hosts = "172.17.0.2\t0123456789ab.domain.test 0123456789ab\n192.0.2.7 db 00000000a80425fb";
        assert_eq!(anonymize(hosts), "ADDRESS\tID.domain.test ID\n192.0.2.7 db 00000000a80425fb");
    }
}
