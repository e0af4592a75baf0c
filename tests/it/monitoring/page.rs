//! Tests the status page in headless Chromium, against a live worker and against fixed responses.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::findings::fix_of;
use crate::support::proxied::kafka_through_a_proxy;
use crate::support::servers::{self, ROOT};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::unpublishable::{ODD_KEY, insert, insert_too_large, text_outbox};

/// The environment variable with the browser's path, for when it is not on `PATH`.
const BROWSER: &str = "OUTBOX_CHROMIUM";
const PAGE: &str = include_str!("../../../src/worker/observe/page.html");

/// Returns why these tests cannot run on this machine. First tries to install the browser.
fn missing() -> Option<String> {
    if Command::new(browser())
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return None;
    }
    let script = format!("{ROOT}/scripts/install/debian.sh");
    let output = Command::new(script)
        .arg("chromium")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    match output.status.code() {
        Some(0) => None,
        Some(3) => Some(reason),
        _ => panic!("{reason}"),
    }
}

fn browser() -> OsString {
    std::env::var_os(BROWSER).unwrap_or_else(|| "chromium".into())
}

/// Opens the URL in a browser with a new profile, and returns the browser's standard output.
fn open(url: &str, arguments: &[&str]) -> String {
    let mut browser = Command::new(browser());
    let profile = servers::folder("browser");
    browser
        .arg(format!("--user-data-dir={}", profile.display()))
        .args([
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--virtual-time-budget=5000",
        ]);
    if std::fs::metadata("/proc/self").unwrap().uid() == 0 {
        browser.arg("--no-sandbox");
    }
    let output = browser
        .args(arguments)
        .arg(url)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let _ = std::fs::remove_dir_all(profile);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the page's DOM after its script has run.
fn dom(url: &str) -> String {
    open(url, &["--dump-dom"])
}

#[apply(test)]
#[unless(missing)]
fn the_page_shows_state_positions_and_events_and_no_payload() {
    // Use a dedicated server, because the WAL of a shared one never stops advancing.
    let server = servers::Postgres::start(&["autovacuum=off"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.init();
    let mut worker = env.start_streaming();
    let event = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                 VALUES (4711, 1, 'OrderPaid', '{\"card\": \"not for your eyes\"}') RETURNING event_id::text";
    let id: String = env.value(event);
    env.wait_delivered();
    env.wait_confirmed();
    let url = format!("http://{}/", worker.address());
    // A position may advance between the page's request and the test's, and the worker is blocked
    // while Kafka answers slowly.
    let page = eventually("the page shows the worker's state and positions", || {
        let page = Some(dom(&url))
            .filter(|page| page.contains(">FINE<") && page.contains(">Streaming<"))?;
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        let positions = status["positions"].as_object().unwrap();
        let shown = |lsn: &Value| page.contains(&format!(">{}<", lsn.as_str().unwrap()));
        (positions.len() == 4 && positions.values().all(shown)).then_some(page)
    });
    let database = format!(">in database {}<", env.database);
    for text in [env.slot.as_str(), &database, &id, ">4711<"] {
        assert!(page.contains(text), "{text:?} is not on the page: {page}");
    }
    assert!(
        !page.contains("not for your eyes"),
        "a payload is on the page: {page}"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_page_is_drawn_in_light_and_dark() {
    let address = serve(&status("streaming", ""), usize::MAX);
    let folder = servers::folder("screenshots");
    let picture = |scheme: &str| {
        let path = folder.join(format!("{scheme}.png"));
        let screenshot = format!("--screenshot={}", path.display());
        let scheme = format!("--blink-settings=preferredColorScheme={scheme}");
        open(&address, &["--window-size=360,800", &screenshot, &scheme]);
        std::fs::read(path).unwrap()
    };
    let dark = picture("0");
    let light = picture("1");
    assert!(dark.starts_with(b"\x89PNG") && light.starts_with(b"\x89PNG") && dark != light);
    std::fs::remove_dir_all(folder).unwrap();
}

#[apply(test)]
#[unless(missing)]
fn the_page_escapes_data_and_tolerates_unknown_values() {
    let script = "<img src=x onerror=\"document.title='run'\">";
    let mut refused = status("refused", script);
    refused["slot"] = script.into();
    refused["last_events"] = json!([{ "at": 0, "table": script, "id": script, "key": script }]);
    refused["findings"] = json!([{ "severity": "fault", "name": script, "found": script, "needed": script, "steps": [{ "text": script }] }]);
    let page = dom(&serve(&refused, usize::MAX));
    assert!(page.contains(">Halted<"), "{page}");
    assert!(
        !page.contains("<img") && !page.contains("<title>run"),
        "data became a part of the page: {page}"
    );
    assert!(page.matches("&lt;img src=x").count() >= 8, "{page}");
    for text in ["NaN", "undefined", "null", "Infinity"] {
        let body = page.split("<script").next().unwrap();
        assert!(!body.contains(text), "{text} is on the page: {body}");
    }
}

#[apply(test)]
#[unless(missing)]
fn the_runbook_is_a_link_only_with_a_web_address() {
    let runbook = |url: &str| {
        let mut refused = status("refused", "halted");
        refused["runbook"] = json!("docs/operations.md#a-lost-slot");
        refused["runbook_url"] = json!(url);
        refused["manual_location"] = json!("/usr/share/doc/outbox-tailer");
        refused["slot_sample"] = json!({ "retained_bytes": 80_u64 << 30 });
        let page = dom(&serve(&refused, usize::MAX));
        assert!(page.contains("<strong>80 GiB</strong>"), "{page}");
        let (_, rest) = page.split_once("<p id=\"runbook\" class=\"dim\">").unwrap();
        rest.split_once("</p>").unwrap().0.to_owned()
    };
    let link = runbook("https://wiki.example/\"x#a-lost-slot");
    assert!(
        link.contains("href=\"https://wiki.example/&quot;x#a-lost-slot\""),
        "{link}"
    );
    assert_eq!(
        runbook("javascript:alert(1)"),
        "Runbook: docs/operations.md#a-lost-slot, in /usr/share/doc/outbox-tailer. For a link, set observe.runbook_url."
    );
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn backticks_in_a_fix_and_in_a_hint_are_rendered_as_code() {
    let mut refused = status("refused", "halted");
    let advice = "run `outbox-tailer skip <b>x</b>` now";
    refused["steps"] = json!([{ "text": advice }]);
    refused["findings"] = json!([{ "severity": "fault", "name": "a", "found": "b", "needed": advice, "steps": [{ "text": advice }] }]);
    let page = dom(&serve(&refused, usize::MAX));
    let body = page.split("<script").next().unwrap();
    let rendered = "run <code class=\"\">outbox-tailer skip &lt;b&gt;x&lt;/b&gt;</code> now";
    assert!(
        body.matches(rendered).count() == 3 && !body.contains('`'),
        "{body}"
    );
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_time_to_catch_up_is_shown_only_with_a_measured_rate() {
    let meaning = |rate: Value| {
        let mut behind = status("catching_up", "");
        behind["slot_sample"] =
            json!({ "unconfirmed_bytes": 3000, "unconfirmed_bytes_per_second": rate });
        let page = dom(&serve(&behind, usize::MAX));
        page.split("<p id=\"meaning\">")
            .nth(1)
            .unwrap()
            .split('<')
            .next()
            .unwrap()
            .to_owned()
    };
    assert!(!meaning(Value::Null).contains("cleared"));
    assert!(meaning(json!(-100)).contains("cleared in 30 s"));
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_page_is_incomplete_while_an_event_is_parked() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    insert_too_large(&mut env, "1", "a");
    eventually("the worker streams with a parked event", || {
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        (status["state"] == "streaming" && status["parked_events"] == 1).then_some(())
    });
    let url = format!("http://{}/", worker.address());
    // The worker is blocked while Kafka answers slowly.
    let page = eventually("the page says so", || {
        Some(dom(&url)).filter(|page| page.contains(">INCOMPLETE<"))
    });
    let (banner, rest) = page.split_once("</section>").unwrap();
    assert!(!banner.contains('`'), "{banner}");
    assert!(rest.contains("only some of the checks"), "{rest}");
    assert_eq!(banner.matches("parked --retry").count(), 1, "{banner}");
    worker.stop();

    // A halt does not hide it.
    let publication: String = env.value("SELECT quote_ident(pubname) FROM pg_publication");
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'update')"
    ));
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    let url = format!("http://{}/", worker.address());
    let page = eventually("the page shows the halt", || {
        Some(dom(&url)).filter(|page| page.contains(">REFUSED<"))
    });
    let (banner, _) = page.split_once("</section>").unwrap();
    for text in ["1 event is parked", "parked --retry"] {
        assert!(banner.contains(text), "{banner}");
    }
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn the_page_and_status_begin_with_the_transaction_that_retains_wal() {
    let mut env = TestEnv::new();
    env.sql("CREATE TABLE other (n int)");
    let port = servers::free_port();
    env.configure(set().observe(format!(
        "listen = '127.0.0.1:{port}'\nwal_budget_bytes = 1000000"
    )));
    env.init();
    env.log_in_as_tailer();
    let mut forgotten = env.connect();
    forgotten
        .batch_execute("BEGIN; INSERT INTO other VALUES (0)")
        .unwrap();
    env.sql("INSERT INTO other SELECT generate_series(1, 50000)");
    let mut worker = env.start_and_deliver(1);
    let end = eventually("`status` begins with the transaction", || {
        env.insert(1, 1);
        let status = env.status();
        let command = status["steps"][0]["command"].as_str()?.to_owned();
        (status["status"] == "lagging" && command.contains("pg_terminate_backend"))
            .then_some(command)
    });
    let address = worker.address();
    let page = eventually("the page has the same first step", || {
        let page = dom(&format!("http://{address}/"));
        let (first, _) = page.split_once("<ol id=\"hint\">")?.1.split_once("</li>")?;
        first.contains(&end).then_some(page)
    });
    assert!(
        page.contains(">LAGGING<") && !page.contains("class=\"good\""),
        "{page}"
    );
    // The statement spares the session's next transaction.
    forgotten
        .batch_execute("COMMIT; BEGIN; INSERT INTO other VALUES (0)")
        .unwrap();
    env.sql(&end);
    forgotten.batch_execute("COMMIT").unwrap();
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[unless(missing)]
fn the_page_shows_that_the_worker_has_stopped_responding() {
    let page = dom(&serve(&status("streaming", ""), 1));
    assert!(
        page.contains(">No response<") && page.contains("when the state was “Streaming”"),
        "{page}"
    );
}

#[apply(test)]
#[unless(missing)]
fn a_lost_slot_shows_the_fields_of_its_refusal_and_no_lag() {
    let mut env = TestEnv::with_small_wal_limit();
    let observe = "listen = '127.0.0.1:0'\nrunbook_url = 'https://wiki.example/outbox'";
    env.configure(set().observe(observe));
    env.init();
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    let status = eventually("the worker has sampled the slot", || {
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        (status["slot_sample"]["wal_status"] == "missing").then_some(status)
    });
    let url = format!("http://{}/", worker.address());
    let page = eventually("the page shows the refusal", || {
        Some(dom(&url)).filter(|page| page.contains(">REFUSED<"))
    });
    let page = page.split("<script").next().unwrap();
    assert!(
        page.contains("<strong>unknown</strong>") && !page.contains("under 1 s"),
        "{page}"
    );
    let text = page
        .replace("<code class=\"command\">", "`")
        .replace("</code>", "`")
        .replace("<li class=\"step\">", "")
        .replace("(as the table owner) ", "");
    assert!(page.contains("run (as the table owner) <code"), "{page}");
    let message = status["message"].as_str().unwrap();
    for (id, expected) in [("reason", message), ("hint", &fix_of(&status))] {
        assert!(
            text.contains(&format!(" id=\"{id}\">{expected}</")),
            "{expected}: {page}"
        );
    }
    let (state, rest) = page.split_once("</section>").unwrap();
    assert_eq!(state.matches("outbox-tailer recover").count(), 1, "{state}");
    assert!(
        state.contains("href=\"https://wiki.example/outbox#a-lost-slot\""),
        "{state}"
    );
    assert!(
        rest.contains("<section id=\"checks\" hidden") || rest.contains("Fault: "),
        "{rest}"
    );
    worker.stop();
}

#[apply(test)]
#[unless(missing)]
fn row_data_becomes_no_command_on_the_page_and_does_not_mirror_it() {
    let mut env = text_outbox("");
    let mut worker = env.start_streaming();
    insert(&mut env, "1", ODD_KEY, "{}");
    env.topic.wait_for_count(1);
    insert_too_large(&mut env, "x; echo INJECTED", ODD_KEY);
    worker.wait_for_refusal("poison");
    let url = format!("http://{}/", worker.address());
    let page = eventually("the page shows the refusal", || {
        Some(dom(&url)).filter(|page| page.contains("<code class=\"destructive\">"))
    });
    let commands = |class: &str| {
        let start = format!("<code class=\"{class}\">");
        let texts = page.split(&start).skip(1);
        let mut commands = Vec::from_iter(texts.map(|text| text.split("</code>").next().unwrap()));
        commands.dedup(); // the finding repeats the steps of the halt
        commands
    };
    assert!(
        matches!(&commands("command")[..], [raise] if raise.starts_with("kafka-configs.sh ")),
        "{page}"
    );
    assert_eq!(
        commands("destructive"),
        ["outbox-tailer skip 'x; echo INJECTED'"]
    );
    assert!(
        !page.contains(">echo INJECTED</code>") && !page.contains(['\u{202e}', '\x1b']),
        "{page}"
    );
    assert!(
        page.contains("\\u{202e}k</td>"),
        "the key is among the last events: {page}"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn an_event_that_kafka_has_not_acknowledged_is_marked_as_such() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let mut worker = env.start_streaming();
    let url = format!("http://{}/", worker.address());
    env.insert(1, 1);
    let shows = |text: &str| {
        eventually(text, || {
            dom(&url).contains(&format!(">{text}</td>")).then_some(())
        })
    };
    shows("acknowledged");
    proxy.black_hole();
    env.insert(2, 1);
    shows("not acknowledged yet");
    proxy.heal();
    eventually("Kafka has both", || {
        let page = dom(&url);
        (page.matches(">acknowledged</td>").count() >= 2).then_some(())
    });
    worker.stop();
}

/// Returns the `/status.json` of a worker that has just started.
fn status(state: &str, reason: &str) -> Value {
    json!({
        "version": "0.1.0", "instance": "here:1", "database": "d", "slot": "s", "publication": "p",
        "state": state, "reason": reason, "message": reason, "ready": false, "refusal": null, "since_seconds": 0.0, "uptime_seconds": 0.0,
        "positions": { "received": "0/0", "published": "0/0", "acknowledged": "0/0", "confirmed": "0/0" },
        "in_flight_events": 0, "in_flight_bytes": 0, "oldest_unacknowledged_seconds": 0.0,
        "published": 0, "acknowledged": 0, "repeated": 0, "reconnects": 0,
        "parked_events": 0, "dead_letters": 0,
        "slot_sample": null,
        "history": [], "last_events": [], "findings": [],
    })
}

/// Serves the page, and `/status.json` for the first `answers` requests only. The server runs until
/// the process exits.
fn serve(status: &Value, answers: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let status = status.to_string();
    let left = Arc::new(AtomicUsize::new(answers));
    std::thread::spawn(move || {
        for connection in listener.incoming().map_while(Result::ok) {
            let status = status.clone();
            let left = Arc::clone(&left);
            // A browser also opens connections that it may never use.
            std::thread::spawn(move || answer(connection, &status, &left));
        }
    });
    url
}

fn answer(mut connection: TcpStream, status: &str, left: &AtomicUsize) {
    let mut head = BufReader::new(&connection)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty());
    let Some(request) = head.next() else { return };
    head.for_each(drop);
    let (kind, body) = match request.split(' ').nth(1) {
        Some("/") => ("text/html", PAGE),
        Some("/status.json") => {
            let more = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            });
            if more.is_err() {
                return;
            }
            ("application/json", status)
        }
        _ => return,
    };
    let length = body.len();
    let _ = write!(
        connection,
        "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
}
