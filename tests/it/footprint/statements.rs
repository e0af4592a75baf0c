//! Reads from the server's log how many pages of the outbox each statement has read.

use serde_json::Value;

use crate::support::servers::Postgres;

/// Starts a server that logs the executed plan of each statement.
pub fn logging_server() -> Postgres {
    Postgres::start(&[
        "shared_preload_libraries=auto_explain",
        "auto_explain.log_min_duration=0",
        "auto_explain.log_analyze=on",
        "auto_explain.log_buffers=on",
        "auto_explain.log_timing=off",
        "auto_explain.log_format=json",
        "autovacuum=off",
    ])
}

pub struct Statement {
    pub sql: String,
    pub outbox_pages: u64,
    pub returned_rows: u64,
    pub starts_pass: bool,
}

/// Returns the statements in a part of the log that read the outbox or start a verification pass.
pub fn parse(log: &str) -> Vec<Statement> {
    let entries = log.split(" ms  plan:\n").skip(1);
    let relevant = entries.filter(|entry| {
        entry.contains(r#""Relation Name": "outbox_event""#)
            || entry.contains("INSERT INTO outbox_tailer.verification")
    });
    let statement = |entry: &str| {
        let mut values = serde_json::Deserializer::from_str(entry).into_iter::<Value>();
        let explained = match values.next()? {
            Err(e) if e.is_eof() => return None, // the server is still writing it
            explained => explained.unwrap(),
        };
        let plan = &explained["Plan"];
        Some(Statement {
            sql: explained["Query Text"].as_str().unwrap().to_owned(),
            outbox_pages: outbox_pages(plan),
            returned_rows: plan["Actual Rows"].as_f64().unwrap_or_default() as u64,
            starts_pass: plan["Operation"] == "Insert" && plan["Relation Name"] == "verification",
        })
    };
    relevant.filter_map(statement).collect()
}

fn outbox_pages(node: &Value) -> u64 {
    if node["Relation Name"] == "outbox_event" && node["Node Type"] != "ModifyTable" {
        let blocks = ["Shared Hit Blocks", "Shared Read Blocks"];
        // A plan that is only explained has no counts.
        return blocks.iter().filter_map(|key| node[key].as_u64()).sum();
    }
    let children = node["Plans"].as_array().into_iter().flatten();
    children.map(outbox_pages).sum()
}
