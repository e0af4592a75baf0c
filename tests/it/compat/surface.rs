//! Describes a build's user-visible interfaces as lines of text, to compare the current build with
//! a recording of the release.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support::eventually;
use crate::support::servers::ROOT;
use crate::support::test_env::TestEnv;
use crate::support::worker::Worker;

/// Returns whether the released program is running and the expected files are being written.
pub fn is_recording() -> bool {
    std::env::var_os("OUTBOX_COMPAT_RECORD").is_some()
}

/// Returns the path of a recorded file, which is in `tests/compat/released` unless
/// `OUTBOX_COMPAT_FOLDER` is set.
pub fn file(name: &str) -> PathBuf {
    let folder = std::env::var_os("OUTBOX_COMPAT_FOLDER").map(PathBuf::from);
    folder
        .unwrap_or_else(|| PathBuf::from(ROOT).join("tests/compat/released/recorded"))
        .join(name)
}

/// Returns the recorded text. When recording, it first writes `now`.
pub fn recorded(path: &Path, now: &str) -> String {
    if is_recording() {
        std::fs::write(path, now).unwrap();
    }
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{path:?}: {e}"))
}

fn text<'a>(lines: impl IntoIterator<Item = &'a String>) -> String {
    lines.into_iter().flat_map(|line| [line, "\n"]).collect()
}

/// Asserts that exactly these lines were recorded.
pub fn expect(path: &Path, lines: &[String]) {
    let now = text(lines);
    let before = recorded(path, &now);
    let without = |text: &str, other: &str| -> Vec<String> {
        text.lines()
            .filter(|line| !other.lines().any(|l| l == *line))
            .map(str::to_owned)
            .collect()
    };
    let gone = without(&before, &now);
    let new = without(&now, &before);
    assert!(
        before == now,
        "{path:?}: only the release has {gone:#?}, only this build {new:#?}; else the order differs"
    );
}

/// Asserts that every recorded line is still present. New lines are allowed.
pub fn expect_at_least(path: &Path, lines: &BTreeSet<String>) {
    let before = recorded(path, &text(lines));
    let gone: Vec<&str> = before
        .lines()
        .filter(|line| !lines.contains(*line))
        .collect();
    assert!(gone.is_empty(), "{path:?}: only the release has {gone:#?}");
}

#[derive(Default)]
pub struct Observations {
    /// Exit code and arguments of each command.
    pub codes: Vec<String>,
    /// Status code of each route.
    pub routes: Vec<String>,
    /// Keys of JSON documents.
    pub documents: BTreeSet<String>,
    pub metrics: BTreeSet<String>,
}

impl Observations {
    /// Runs a command, and returns the JSON documents that it printed.
    pub fn run_command(&mut self, env: &TestEnv, arguments: &[&str]) -> Vec<Value> {
        // `status` and `check` report a slow server as a result, and not as their own failure.
        let ended = eventually("the servers answer in time", || {
            let ended = env.run_retrying_timeouts(arguments);
            let was_slow = ["no answer from Kafka", "not respond"]
                .iter()
                .any(|text| ended.stdout.contains(text));
            (!was_slow).then_some(ended)
        });
        self.codes.push(format!(
            "{} {}",
            ended.code.expect("an exit code"),
            arguments.join(" ").replace(&env.topic.name, "{name}")
        ));
        let mut found = BTreeSet::new();
        // `recover` prints text before its document.
        let json = format!("\n{}", ended.stdout);
        let json = &json[json.find("\n{").unwrap_or(0)..];
        let documents = serde_json::Deserializer::from_str(json).into_iter::<Value>();
        let documents = Vec::from_iter(documents.map_while(Result::ok));
        for document in &documents {
            keys(arguments[0], document, &mut found);
            // The names of findings are stable.
            let findings = document["findings"].as_array().into_iter().flatten();
            found.extend(
                findings.map(|finding| format!("{} finds {}", arguments[0], finding["name"])),
            );
        }
        self.documents.extend(
            found
                .iter()
                .map(|line| line.replace(&env.topic.name, "{name}")),
        );
        documents
    }

    pub fn query_endpoints(&mut self, worker: &mut Worker, state: &str) {
        // A sample that times out is repeated only five seconds later.
        eventually("the worker has sampled the slot", || {
            let document: Value = worker.get("/status.json").1.parse().unwrap();
            document["slot_sample"].is_object().then_some(())
        });
        for path in [
            "/",
            "/healthz",
            "/readyz",
            "/readyz?standby=ok",
            "/metrics",
            "/status.json",
            "/elsewhere",
        ] {
            let (status, _) = worker.get(path);
            self.routes.push(format!("{state}: {status} {path}"));
        }
        let document = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        keys("/status.json", &document, &mut self.documents);
        self.metrics
            .extend(worker.get("/metrics").1.lines().filter_map(metric));
    }
}

/// Collects each key's path and JSON type. A null value matches any type.
pub fn keys(at: &str, value: &Value, all: &mut BTreeSet<String>) {
    let type_name = match value {
        Value::Object(members) => {
            members
                .iter()
                .for_each(|(key, value)| keys(&format!("{at} {key}"), value, all));
            return;
        }
        Value::Array(members) => {
            all.insert(format!("{at}: list"));
            members
                .iter()
                .for_each(|value| keys(&format!("{at} []"), value, all));
            return;
        }
        Value::Null => "",
        Value::Bool(_) => ": true or false",
        Value::Number(_) => ": number",
        Value::String(_) => ": text",
    };
    all.extend([at.to_owned(), format!("{at}{type_name}")]);
}

/// Returns a metric's TYPE line, or its name and labels without the label values that vary between
/// installations.
fn metric(line: &str) -> Option<String> {
    if let Some(rest) = line.strip_prefix("# ") {
        return rest.starts_with("TYPE ").then(|| rest.to_owned());
    }
    let (name, _) = line.rsplit_once(' ')?;
    let mut parts = name.split('"');
    let mut shown = parts.next()?.to_owned();
    while let (Some(value), Some(next)) = (parts.next(), parts.next()) {
        let differs = ["version=", "topic=", "le="]
            .iter()
            .any(|label| shown.ends_with(label));
        shown += &format!("\"{}\"{next}", if differs { "" } else { value });
    }
    Some(shown)
}

/// Returns the records after the offsets `since`, without duplicates, ordered by key and offset.
pub fn messages(env: &TestEnv, since: &[i64]) -> Vec<String> {
    let mut all = env.topic.read();
    all.retain(|message| message.offset >= since[message.partition as usize]);
    all.sort_by_key(|message| (message.key.clone(), message.offset));
    let mut seen = BTreeSet::new();
    all.retain(|message| seen.insert(format!("{:?}", message.headers)));
    let shown = |bytes: &Option<Vec<u8>>| match bytes {
        Some(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        None => "NULL".to_owned(),
    };
    let line = |message: &crate::support::oracle::Message| {
        let headers: Vec<String> = message
            .headers
            .iter()
            .map(|(name, value)| format!("{name}={}", shown(value)))
            .collect();
        let key = shown(&message.key);
        let value = shown(&message.value);
        format!(
            "partition {} key {key} headers {} value {value}",
            message.partition,
            headers.join(" ")
        )
    };
    all.iter().map(line).collect()
}

/// Returns `command --option <>` for each option of every command, and its default.
pub fn flags(help: impl Fn(&[&str]) -> String) -> BTreeSet<String> {
    let overview = help(&["--help"]);
    let mut all = BTreeSet::new();
    for command in crate::support::worker::commands_in(&overview) {
        let text = help(&[command, "--help"]);
        // An option's description follows after two spaces or on the next line, and can span
        // several lines.
        let mut options: Vec<(String, String)> = Vec::new();
        for line in text.lines().map(str::trim) {
            if line.starts_with("-") && !line.starts_with("- ") || line.starts_with('<') {
                let (typed, meaning) = line.split_once("  ").unwrap_or((line, ""));
                let given = typed
                    .split('<')
                    .map(|part| part.split_once('>').map_or(part, |(_, rest)| rest));
                let option = format!("{command} {}", given.collect::<Vec<_>>().join("<>"));
                options.push((option, meaning.to_owned()));
            } else if let Some((_, meaning)) = options.last_mut() {
                *meaning += &format!(" {line}");
            }
        }
        for (option, meaning) in options {
            let defaults = meaning
                .split("[default: ")
                .skip(1)
                .filter_map(|rest| rest.split(']').next());
            all.extend(defaults.map(|default| format!("{option} [default: {default}]")));
            // An option can gain a short name.
            if let Some((_, long)) = option.split_once(", ") {
                all.insert(format!("{command} {long}"));
            }
            all.insert(option);
        }
    }
    all
}
