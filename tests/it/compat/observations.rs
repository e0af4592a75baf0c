//! Describes what the program prints, serves and publishes as lines of text, and compares them with a file.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::support::eventually;
use crate::support::test_env::TestEnv;
use crate::support::worker::Worker;

pub fn text<'a>(lines: impl IntoIterator<Item = &'a String>) -> String {
    lines.into_iter().flat_map(|line| [line, "\n"]).collect()
}

/// Asserts that the file has exactly this text.
#[track_caller]
pub fn expect(path: &Path, found: &str) {
    let recorded = std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{path:?}: {e}"));
    let without = |text: &str, other: &str| -> Vec<String> {
        text.lines()
            .filter(|line| !other.lines().any(|l| l == *line))
            .map(str::to_owned)
            .collect()
    };
    let gone = without(&recorded, found);
    let new = without(found, &recorded);
    assert!(
        recorded == found,
        "{path:?}: only the file has {gone:#?}, only this build {new:#?}; else the order differs"
    );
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

/// Collects each key's path, and its JSON type unless the value is null.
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
        let differs = ["version=", "commit=", "topic=", "le="]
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
