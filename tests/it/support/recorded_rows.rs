//! Collects the audit records that the program stores while tests run, if
//! `OUTBOX_COMPAT_RECORD_ROWS` names a folder for them. See `tests/compat/record-rows.sh`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;

use postgres::{Client, NoTls};

use super::test_env::TestEnv;

/// Returns the shape and the text of each record. Two have the same shape if the same keys have a
/// value that is not empty, 0 or false, and if both or neither select the rows that were not streamed.
const AUDIT_SQL: &str = r#"
SELECT concat_ws(' ', action, (SELECT string_agg(key, ' ' ORDER BY key) FROM jsonb_each(detail)
                               WHERE value::text NOT IN ('null', '""', '[]', '{}', '0', 'false')),
                 detail->'selection'->>'not_streamed'),
       jsonb_build_object('slot', slot, 'action', action, 'detail', detail)::text
FROM outbox_tailer.audit WHERE slot = $1 ORDER BY id"#;

/// The first line of each shape.
static LINES: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Adds the records of new shapes to the file.
pub fn collect(env: &TestEnv) {
    let Some(folder) = std::env::var_os("OUTBOX_COMPAT_RECORD_ROWS") else {
        return;
    };
    // The test may have stopped the server, or not have created the tables yet.
    let Ok(mut client) = Client::connect(&env.postgres.url(&env.database), NoTls) else {
        return;
    };
    // A worker's default name has the host name.
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let worker = format!("{}:", host.trim());
    let mut lines = LINES.lock().unwrap();
    for row in client.query(AUDIT_SQL, &[&env.slot]).unwrap_or_default() {
        let line = row.get::<_, &str>(1).replace(&env.database, "{name}");
        let line = line.replace(&worker, "worker:") + "\n";
        lines.entry(row.get(0)).or_insert(line);
    }
    let text = String::from_iter(lines.values().map(String::as_str));
    std::fs::write(Path::new(&folder).join("audit.jsonl"), text).unwrap();
}
