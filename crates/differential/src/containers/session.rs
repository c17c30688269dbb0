//! Sends the commands of a sequence to one daemon, waiting after each until the container has settled.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use serde_json::{Value, json};

use super::{Action, Command, Program, views};
use crate::archive::{self, Entry};
use crate::client::{Client, Response, Stream, TIMEOUT, escape, poll};
use crate::compare::Facts;
use crate::daemons::Daemon;

const PROBE: &str = include_str!("probe.sh");
/// The last line that a program prints, after installing its signal handlers.
const READY: &str = "ready=yes";

pub struct Session<'a> {
    api: &'a Client,
    name: &'a str,
    /// For bind mounts.
    host: PathBuf,
    containers: BTreeMap<char, Container>,
    events: Stream,
}

#[derive(Clone)]
struct Container {
    id: String,
    program: Program,
    /// The state after the last command. Null if the container does not exist.
    inspect: Value,
}

fn now() -> String {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
}

fn command_line(program: Program) -> Value {
    let serve = format!("echo {READY}; /bin/sleep 9999 & while :; do wait; done");
    let rest = match program {
        Program::Server => format!("trap '' HUP; trap 'exit 0' TERM; trap 'exit 8' INT; trap 'exit 9' USR1; {serve}"),
        Program::IgnoresSignals => format!("trap '' HUP TERM INT USR1; {serve}"),
        Program::Exits(code) => format!("echo {READY}; exit {code}"),
        Program::Broken(path) => return json!([path]),
    };
    json!(["/bin/sh", "-c", format!("{PROBE}{rest}")])
}

impl<'a> Session<'a> {
    /// `case` is the text of the sequence.
    pub fn open(daemon: &'a Daemon, name: &'a str, case: &str) -> io::Result<Self> {
        let (api, host) = (&daemon.api, daemon.directory.join(name));
        fs::create_dir_all(host.join("directory"))?;
        fs::write(host.join("directory/shared"), "shared\n")?;
        fs::write(host.join("file"), "file\n")?;
        if case.contains("@CASE@-network") {
            api.send_json("POST /networks/create", &json!({"Name": format!("{name}-network")}))?.success()?;
        }
        let filters = escape(&json!({"type": ["container"], "label": [format!("case={name}")]}).to_string());
        let events = api.open(&format!("GET /events?since={}&filters={filters}", now()), "text/plain", &[])?;
        Ok(Self { api, name, host, containers: BTreeMap::new(), events })
    }

    fn fill(&self, template: &str, id: &str) -> String {
        template.replace("@CASE@", self.name).replace("@HOST@", &self.host.to_string_lossy()).replace("@ID@", id)
    }

    /// Merges the command's options into `body`.
    fn body(&self, mut body: Value, command: &Command, id: &str) -> io::Result<Value> {
        for (path, value) in command.options.iter().filter_map(|option| option.split_once('=')) {
            let field = path.split('.').fold(&mut body, |parent, name| &mut parent[name]);
            let is_struct = ["Healthcheck", "RestartPolicy"].iter().any(|name| path.ends_with(name));
            match (field, serde_json::from_str(&self.fill(value, id))?) {
                (Value::Array(all), Value::Array(more)) => all.extend(more),
                (Value::Object(all), Value::Object(more)) if !is_struct => all.extend(more),
                (field, value) => *field = value,
            }
        }
        Ok(body)
    }

    /// The facts' note holds the error message if the command was rejected, and is otherwise empty.
    pub fn execute(&mut self, command: &Command) -> io::Result<Facts> {
        let missing = Container { id: "0".repeat(64), program: Program::Server, inspect: Value::Null };
        let mut container = self.containers.get(&command.container).cloned().unwrap_or(missing);
        let (mut facts, since) = (Facts::default(), now());
        let Some((name, response)) = self.send(command, &container, &mut facts)? else { return Ok(facts) };
        facts.add(format!("status.{name}"), response.status);
        if response.is_success() {
            views::body(&mut facts, name, &response)?;
        } else if response.status >= 400 {
            facts.note = format!("({})", response.text());
        }
        if let (Action::Create(program), true) = (&command.action, response.is_success()) {
            (container.id, container.program) = (id_of(&response)?, *program);
            self.containers.insert(command.container, container.clone());
        }
        let is_fatal = |signal| signal == "KILL" || (signal != "HUP" && container.program == Program::Server);
        let is_ending = response.is_success() && matches!(command.action, Action::Kill(signal) if is_fatal(signal));
        let what = format!("the container after `{command}`");
        let (inspect, output) = poll(&what, || self.at_rest(&container, is_ending, &since))?;
        facts.add_output("inside", &output);
        views::state(&mut facts, &inspect);
        if ["create", "update"].contains(&name) {
            views::configuration(&mut facts, &inspect);
        }
        self.containers.entry(command.container).and_modify(|container| container.inspect = inspect);
        let host = self.host.to_string_lossy();
        facts.map_values(|value| views::anonymize(&value.replace(&*host, "@HOST@")));
        Ok(facts)
    }

    /// The command's name and response. `None` if, in this state, it would block or take effect later.
    fn send(
        &self,
        command: &Command,
        container: &Container,
        facts: &mut Facts,
    ) -> io::Result<Option<(&'static str, Response)>> {
        let (api, id, state) = (self.api, &container.id, &container.inspect["State"]);
        Ok(Some(match &command.action {
            Action::Create(program) => {
                let defaults = json!({
                    "Image": "base:1",
                    "Cmd": command_line(*program),
                    "Labels": {"case": self.name, "container": command.container},
                    "HostConfig": {"NetworkMode": "none"},
                });
                let request = format!("POST /containers/create?name={}-{}", self.name, command.container);
                ("create", api.send_json(&request, &self.body(defaults, command, id)?)?)
            }
            Action::Request { name: "wait", .. } if state["Running"] == true => return Ok(None),
            Action::Request { name, request } if command.options.is_empty() => {
                (name, api.call(&self.fill(request, id))?)
            }
            Action::Request { name, request } => {
                (name, api.send_json(&self.fill(request, id), &self.body(json!({}), command, id)?)?)
            }
            Action::Stop(verb) => {
                let ignores = container.program == Program::IgnoresSignals
                    && container.inspect["Config"]["StopSignal"] != "SIGKILL";
                let timeout = if ignores { 0 } else { TIMEOUT.as_secs() / 2 };
                (verb, api.call(&format!("POST /containers/{id}/{verb}?t={timeout}"))?)
            }
            Action::Kill(signal) if state["Paused"] == true && *signal != "KILL" => return Ok(None),
            Action::Kill(signal) => ("kill", api.call(&format!("POST /containers/{id}/kill?signal={signal}"))?),
            Action::Exec(script) => {
                let line = ["/bin/sh", "-c", script.as_deref().unwrap_or(PROBE)];
                let body = self.body(json!({"Cmd": line, "AttachStdout": true, "AttachStderr": true}), command, id)?;
                ("exec", self.exec(id, &body, facts)?)
            }
            Action::CopyIn(query) => {
                let entries = [("in", 0o750, 5, Entry::Directory), ("seed", 0o4711, 6, Entry::File(b"copied\n"))];
                ("cp-in", api.send_tar(&format!("PUT /containers/{id}/archive?{query}"), &archive::write(&entries)?)?)
            }
            Action::Commit(change) => {
                let response = api.call(&format!("POST /commit?container={id}&changes={}", escape(change)))?;
                if response.is_success() {
                    let image = id_of(&response)?;
                    facts.add_json("commit", &api.call(&format!("GET /images/{image}/json"))?.json()?["Config"]);
                    api.call(&format!("DELETE /images/{image}"))?.success()?;
                }
                ("commit", response)
            }
        }))
    }

    fn exec(&self, container: &str, body: &Value, facts: &mut Facts) -> io::Result<Response> {
        let created = self.api.send_json(&format!("POST /containers/{container}/exec"), body)?;
        if !created.is_success() {
            return Ok(created);
        }
        let id = id_of(&created)?;
        let started = self.api.send_json(&format!("POST /exec/{id}/start"), &json!({"Tty": body["Tty"] == true}))?;
        if started.is_success() {
            let code = poll("the end of an exec", || {
                let inspect = self.api.call(&format!("GET /exec/{id}/json"))?.json()?;
                Ok(inspect["ExitCode"].as_i64().filter(|_| inspect["Running"] == false))
            })?;
            facts.add("exec.ExitCode", code);
            // With these exit codes, the output is a daemon-specific error message.
            if !(126..=128).contains(&code) {
                facts.add_output("inside", &started.output());
            }
        }
        Ok(started)
    }

    /// Waits until the container has settled. Returns its state, and its output if it was started.
    fn at_rest(&self, container: &Container, is_ending: bool, since: &str) -> io::Result<Option<(Value, String)>> {
        let response = self.api.call(&format!("GET /containers/{}/json", container.id))?;
        if response.status == 404 {
            return Ok(Some((Value::Null, String::new())));
        }
        let inspect = response.success()?.json()?;
        let state = &inspect["State"];
        let was_started = !container.inspect.is_null() && state["StartedAt"] != container.inspect["State"]["StartedAt"];
        let is_busy = match state["Status"].as_str().unwrap_or_default() {
            "running" | "paused" => {
                let has_quick_check = inspect["Config"]["Healthcheck"]["StartInterval"].as_u64() > Some(0);
                matches!(container.program, Program::Exits(_))
                    || (is_ending && !was_started)
                    || (has_quick_check
                        && state["Health"]["Status"] == "starting"
                        && state["Health"]["Log"]
                            .as_array()
                            .is_none_or(|log| log.iter().all(|check| check["ExitCode"] == 0)))
            }
            "created" => inspect["HostConfig"]["AutoRemove"] == true && state["ExitCode"] != 0,
            "exited" => inspect["HostConfig"]["AutoRemove"] == true,
            _ => true,
        };
        if is_busy || !was_started {
            return Ok((!is_busy).then_some((inspect, String::new())));
        }
        let request = format!("GET /containers/{}/logs?stdout=1&stderr=1&since={since}", container.id);
        let output = self.api.call(&request)?.success()?.output();
        Ok((state["Running"] == false || output.contains(READY)).then_some((inspect, output)))
    }

    fn remove_containers(&self) -> io::Result<()> {
        let mut all = self.containers.values().rev();
        all.try_for_each(|container| {
            self.api.call(&format!("DELETE /containers/{}?force=1&v=1", container.id)).map(drop)
        })
    }

    /// Removes the containers, and reads their events up to the last one.
    pub fn events(&mut self) -> io::Result<Facts> {
        self.remove_containers()?;
        let (mut facts, mut pending, mut destroyed) = (Facts::default(), Vec::new(), 0);
        while destroyed < self.containers.len() && self.events.read_chunk(&mut pending)? {
            while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
                let event: Value = serde_json::from_slice(pending.drain(..=end).as_slice())?;
                // Docker also emits `destroy` for containers that it failed to create.
                if self.containers.values().any(|container| event["Actor"]["ID"] == container.id) {
                    destroyed += usize::from(event["Action"] == "destroy");
                    views::event(&mut facts, &event);
                }
            }
        }
        self.containers.clear();
        Ok(facts)
    }

    pub fn close(&self) -> io::Result<()> {
        self.remove_containers()?;
        for object in ["networks/@CASE@-network", "volumes/@CASE@-volume", "volumes/@CASE@-other"] {
            self.api.call(&format!("DELETE /{}", self.fill(object, "")))?;
        }
        fs::remove_dir_all(&self.host)
    }
}

fn id_of(response: &Response) -> io::Result<String> {
    response.json()?["Id"].as_str().map(str::to_owned).ok_or_else(|| io::Error::other("a response lacks the id"))
}
