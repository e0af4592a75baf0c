//! Members of JSON columns: the stream and the commands that read stored rows in SQL must agree.

use std::sync::Arc;

use super::{FREQUENT_WATERMARKS, with_tables};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::pruning::{prune, watermark_passed};
use crate::support::registry::Registry;
use crate::support::servers::{Postgres, shared_kafka};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, RESTRICT_MESSAGES, TestEnv};
use crate::support::verification::{sorted, verify};

/// Returns documents in which `#` stands for a unique text, each with its member `e.id` if it has one.
fn documents() -> Vec<(String, Option<&'static str>)> {
    let with = |other: &str| format!(r##"{{"other":{other},"e":{{"id":"#"}}}}"##);
    let nested = |levels| "[".repeat(levels) + &"]".repeat(levels);
    let many = format!(
        "[{}0]",
        r#"[], {"a\"": [-1.5e+3, true, null]},"#.repeat(600)
    );
    let valid = [
        "1",
        r#""\u0000""#,
        r#""\ud800 \udc00 \\ud800\udc00 \ud800\ud800\udc00""#,
        &nested(999),
        &many,
    ];
    let invalid = [
        "01",
        "1 2",
        "[1,]",
        "{1:2}",
        "\"\t\"",
        "\u{2}",
        r#""\x""#,
        r#""\u12""#,
        &"[".repeat(100_000),
        &many.replace("0]", "0}"),
    ];
    let named = [
        (r##" { "e" : { "id" : "#" } } "##, Some("#")),
        (
            r##"{"e":{"id":"#\"\\u0000\u00e9\ud83d\ude00\udc00"}}"##,
            Some("#\"\\u0000é😀?"),
        ),
        (r##"{"e":{"id":"first","\u0069d":"#"}}"##, Some("#")),
        (r##"{"e":{"id":null},"it's \\":"#"}"##, Some("#")),
        (r##"{"e":[{"id":"#"}]}"##, None),
        (r##"{"e":{"id":"#"}} x"##, None),
        (r##"{"e":{"id":"#"}"##, None),
        (r##"["#"]"##, None),
        ("", None),
    ];
    let valid = valid.into_iter().map(|other| (with(other), Some("#")));
    let invalid = invalid.into_iter().map(|other| (with(other), None));
    let named = named.into_iter().map(|(text, id)| (text.to_owned(), id));
    valid.chain(invalid).chain(named).collect()
}

/// Inserts all documents, and returns the ids that they contain and the number of those without one.
fn insert_documents(env: &mut TestEnv, round: &str) -> (Vec<String>, usize) {
    let mut ids = Vec::new();
    let documents = documents();
    for (at, (text, id)) in documents.iter().enumerate() {
        let unique = format!("{round}{at}");
        let sql = "INSERT INTO documents (body) VALUES ($1)";
        let text = text.replace('#', &unique);
        env.client.execute(sql, &[&text]).unwrap();
        ids.extend(id.map(|id| id.replace('#', &unique)));
    }
    let without = documents.len() - ids.len();
    (sorted(ids), without)
}

fn sql_and_the_stream_read_the_same_ids(mut env: TestEnv) {
    let letters = Topic::create(&env.brokers, &format!("{}_dead", env.database), 1, &[]);
    env.configure(set().outbox(format!(
        r#"[[outbox]]
        table = 'documents'
        topic = '{}'
        id = 'event_id'
        key = false
        payload = 'body'
        headers = []
        on_poison = 'dead_letter'
        dead_letter_topic = '{}'
        members.event_id = {{ column = 'body', path = ['e', 'id'], fallback = "it's \\" }}
        "#,
        env.topic.name, letters.name
    )));
    let (ids, _) = insert_documents(&mut env, "old");
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let recorded: Vec<String> =
        env.value("SELECT array_agg(event_id) FROM outbox_tailer.not_streamed");
    assert_eq!(sorted(recorded), ids);

    let mut worker = env.start_streaming();
    let (ids, unpublishable) = insert_documents(&mut env, "new");
    let messages = env.topic.wait_for_count(ids.len());
    assert_eq!(sorted(messages.iter().map(|message| message.id())), ids);
    assert_eq!(letters.wait_for_count(unpublishable).len(), unpublishable);
    watermark_passed(&mut env);
    let pruned = prune(&env, &[]).stdout;
    let expected = format!("deleted {} delivered events", ids.len());
    assert!(pruned.starts_with(&expected), "{pruned}");
    worker.stop();
}

const DOCUMENTS: &str = "CREATE TABLE documents (n serial PRIMARY KEY, body text)";

#[apply(test)]
#[before_release]
fn sql_and_the_stream_agree_on_any_text() {
    sql_and_the_stream_read_the_same_ids(with_tables(DOCUMENTS));
}

#[apply(test)]
#[before_release]
fn sql_and_the_stream_agree_on_postgres_14() {
    let server = Arc::new(Postgres::start_version("14", &[]));
    let mut env = TestEnv::with(server, shared_kafka(), DOCUMENTS, &[]);
    env.exempt(EVENTS, "the events are in another table");
    env.exempt(POSITIONS, "the events are in another table");
    env.settings.worker = FREQUENT_WATERMARKS.to_owned();
    sql_and_the_stream_read_the_same_ids(env);
}

#[apply(test)]
#[before_release]
fn the_commands_select_rows_by_their_members() {
    let mut env = with_tables(
        "CREATE TABLE events (meta jsonb, route json, body text); ALTER TABLE events REPLICA IDENTITY FULL",
    );
    let letters = Topic::create(&env.brokers, &format!("{}_dead", env.database), 1, &[]);
    env.configure(set().kafka("delivery = 'exactly_once'").outbox(format!(
        "[[outbox]]
        table = 'events'
        topic = '{{to}}'
        id = 'number'
        key = 'customer'
        payload = 'data'
        headers = [{{ name = 'revision', column = 'step' }}, {{ name = 'mac', column = 'mac', base64 = true }}]
        on_poison = 'dead_letter'
        dead_letter_topic = '{}'
        members.number = {{ column = 'meta', path = 'id', type = 'bigint' }}
        members.step = {{ column = 'meta', path = 'step', type = 'bigint' }}
        members.mac = {{ column = 'meta', path = 'mac' }}
        members.to = {{ column = 'route', path = 'topic' }}
        members.customer = {{ column = 'body', path = ['customer', 'name'] }}
        members.data = {{ column = 'body', path = 'data', type = 'base64' }}
        ",
        letters.name
    )));
    // The ids fall while the steps rise, and the steps pass from one digit to two.
    let insert = |env: &mut TestEnv, steps: &str| {
        env.sql(&format!(
            r#"INSERT INTO events SELECT jsonb_build_object('id', 1000 * c - n, 'step', n::text, 'mac', 'AP8='), '{{"topic": "{}"}}',
                 format('{{"customer": {{"name": "c\"%s"}}, "data": "aGk="}}', c)
               FROM generate_series({steps}) n, generate_series(1, 2) c ORDER BY n"#,
            env.topic.name
        ));
    };
    insert(&mut env, "1, 2");
    env.run_ok(&["init", "--publish-existing", "--wait", "100"]);
    let mut worker = env.start_streaming();
    insert(&mut env, "3, 8");
    let bad = r#"{"customer": {"name": "x"}, "data": "a\\b"}"#;
    env.sql(&format!(
        r#"INSERT INTO events VALUES ('{{"id": 1}}', '{{"topic": "{0}"}}', 'no json'), ('{{"id": 2}}', '{{"topic": "{0}"}}', '{bad}')"#,
        env.topic.name
    ));
    let dead = letters.wait_for_count(2);
    for (letter, (id, body, reason)) in dead.iter().zip([
        ("1", "no json", "does not contain valid JSON"),
        ("2", bad, "is not a base64 string"),
    ]) {
        assert_eq!((&*letter.id(), &*letter.value()), (id, body));
        let why = letter.header("dead_letter_reason").unwrap();
        assert!(why.contains(reason), "{why}");
    }
    worker.stop();
    insert(&mut env, "9, 12");
    env.drop_slot();
    env.run_ok(&["recover", "--wait", "100"]);

    let messages = env.topic.read();
    assert_eq!(messages.len(), 24);
    for customer in ["c\"1", "c\"2"] {
        let own = messages.iter().filter(|message| message.key() == customer);
        let steps = Vec::from_iter(own.map(|message| message.header("revision").unwrap()));
        assert_eq!(steps, Vec::from_iter((1..=12).map(|n| n.to_string())));
    }
    assert_eq!(messages[0].value(), "hi");
    assert_eq!(messages[0].headers[2].1, Some(vec![0, 0xff]));

    let mut worker = env.start_streaming();
    let report = verify(&env, &[], 0);
    assert_eq!(report["verdicts"]["present"], 24, "{report:#}");
    assert_eq!(report["compared"], 26, "{report:#}");
    let report = verify(&env, &["--key", "c\"2", "--from-revision", "9"], 0);
    assert_eq!(report["compared"], 4, "{report:#}");
    let located = env.run_ok(&["locate", "--id", "0999"]).stdout;
    assert!(
        located.contains("999") && located.contains(&env.topic.name),
        "{located}"
    );
    env.run_ok(&["backfill", "--key", "c\"1", "--to-revision", "10"]);
    env.run_ok(&["backfill", "--id", "1999"]);
    let messages = env.topic.read();
    let again = messages.iter().filter(|m| m.header("backfill").is_some());
    let expected = (990..=999).chain([1999]).map(|id| id.to_string());
    assert_eq!(sorted(again.map(|message| message.id())), sorted(expected));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_invalid_mapping_is_a_usage_error() {
    let mut env =
        with_tables("CREATE TABLE events (id text PRIMARY KEY, meta text, payload bytea)");
    let member = "members.m = { column = 'meta', path = 'a' }";
    for (lines, says) in [
        ("key = true", "key = false"),
        (
            "on_poison = 'dead_letter'\ndelayed = { column = 'id' }",
            "before they are due",
        ),
        ("key = 7", "a list of names, or false"),
        ("key = false\nkey_format = 'json'", "key_format"),
        ("key = ['m', 'id']", "one of several names"),
        ("key = 'm'\norder = 'm'", "type = \"bigint\""),
        (
            "members.n = { column = 'meta', path = [] }",
            "1 to 32 names",
        ),
        ("members.n = { column = 'meta' }", "path"),
        ("delayed = { column = 'id', values = [] }", "is empty"),
        (
            "key = 'n'\nmembers.n = { column = 'meta', path = 'a', type = 'base64' }",
            "cannot be used for the key",
        ),
        (
            "payload_format = 'java'\nenvelope = [{ name = 'e', column = 'meta', json = true }]",
            "cannot be embedded",
        ),
        (
            "key = 'm'\ndelayed = { column = 'due' }",
            "no column \"due\"",
        ),
        (
            "key = 'm'\nmembers.id = { column = 'meta', path = 'a' }",
            "a column with the same name",
        ),
        (
            "key = 'n'\nmembers.n = { column = 'payload', path = 'a' }",
            "has type bytea",
        ),
    ] {
        env.configure(set().outbox(format!(
            "[[outbox]]\ntable = 'events'\ntopic = '{}'\nid = 'id'\nheaders = []\n{member}\n{lines}\n",
            env.topic.name
        )));
        env.assert_usage_error(&["init"], &[says]);
    }
}

#[apply(test)]
#[before_release]
fn members_work_in_logical_messages_and_as_avro() {
    let mut env = with_tables("CREATE TABLE events (id text PRIMARY KEY, body text)");
    let registry = Registry::start();
    let record = r#"{"type": "record", "name": "Paid", "fields": [{"name": "n", "type": "long"}]}"#;
    let key = registry.register("paid-key", r#""long""#);
    let value = registry.register("paid-value", record);
    let mapping = format!(
        "topic = '{}'
        id = 'id'
        key = 'customer'
        key_format = 'avro'
        key_subject = '{{kind}}-key'
        payload = 'data'
        payload_format = 'avro'
        payload_subject = '{{kind}}-value'
        headers = []
        members.customer = {{ column = 'body', path = 'customer', type = 'bigint' }}
        members.kind = {{ column = 'body', path = 'kind' }}
        members.data = {{ column = 'body', path = 'data', type = 'json' }}",
        env.topic.name
    );
    let table = format!(
        "{}[[outbox]]\ntable = 'events'\n{mapping}\n",
        registry.config()
    );
    env.sql(RESTRICT_MESSAGES);
    env.configure(set().outbox(format!(
        "{table}[[outbox]]\nprefix = 'p'\ndelayed = {{ column = 'due' }}\n{mapping}\n"
    )));
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let body = r#"{"customer": 7, "kind": "paid", "data": {"n": 1}}"#;
    let emit = |more: &str| {
        format!(r#"SELECT pg_logical_emit_message(true, 'p', '{{{more}, "body": {body}}}')"#)
    };
    env.sql(&format!("INSERT INTO events VALUES ('row', '{body}')"));
    env.sql(&emit(r#""id": "message""#));
    let framed = |id: u32, datum: u8| Some([&[0][..], &id.to_be_bytes(), &[datum]].concat());
    for (message, id) in env.topic.wait_for_count(2).iter().zip(["row", "message"]) {
        assert_eq!(message.id(), id);
        assert_eq!(message.key, framed(key, 14));
        assert_eq!(message.value, framed(value, 2));
    }
    let report = verify(&env, &["--table", "events"], 0);
    assert_eq!(report["verdicts"]["present"], 1, "{report:#}");
    env.sql(&emit(r#""id": "later", "due": 5"#));
    let refusal = worker.wait_for_refusal("poison");
    assert!(refusal.contains("meant for later"), "{refusal}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_event_beyond_the_limits_is_skipped_under_its_id_and_its_row_is_kept() {
    let mut env = with_tables("CREATE TABLE events (n integer PRIMARY KEY, body jsonb)");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'events'\ntopic = '{}'\nid = 'm'\nkey = 'n'\npayload = 'n'\nheaders = []
         members.m = {{ column = 'body', path = ['e', 'id'] }}",
        env.topic.name
    )));
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let others = [
        ("(repeat('[', 1000) || repeat(']', 1000))::jsonb", "nesting"),
        ("'1e1001'::jsonb", "1000 digits"),
        ("repeat('x', 17000000)", "the limit for JSON"),
    ];
    for (n, (other, reason)) in others.into_iter().enumerate() {
        env.sql(&format!(
            "INSERT INTO events SELECT {n}, jsonb_build_object('a', {other}, 'e', jsonb_build_object('id', 'id-{n}'))"
        ));
        worker.wait_for_log(reason);
        eventually("the event is skipped", || {
            (env.run(&["skip", &format!("id-{n}")]).code == Some(0)).then_some(())
        });
    }
    env.sql(r#"INSERT INTO events VALUES (9, '{"e": {"id": "good"}}')"#);
    assert_eq!(env.topic.wait_for_count(1)[0].id(), "good");
    watermark_passed(&mut env);
    prune(&env, &[]);
    let kept: Vec<i32> = env.value("SELECT array_agg(n ORDER BY n) FROM events");
    assert_eq!(kept, [0, 1, 2]);
    worker.stop();
}

#[apply(test)]
fn a_list_of_headers_and_a_renamed_payload_are_published_and_verified() {
    let mut env = with_tables(
        "CREATE TABLE events (event_id int, order_id text, payload jsonb, more jsonb, PRIMARY KEY (order_id, event_id))",
    );
    env.configure(set().outbox(format!(
        "[[outbox]]
        table = 'events'
        topic = '{}'
        headers = [{{ column = 'more', spread = true }}]
        envelope = [{{ name = 'payload', column = 'order_id' }}]
        envelope_payload = 'data'
        ",
        env.topic.name
    )));
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let list = r#"[{"key": "tag", "value": "b"}, {"key": "tag", "value": "a"}]"#;
    env.sql(&format!(
        "INSERT INTO events VALUES ('1', 'k', '[1]', '{list}'), ('2', 'k', '[2]', '[]')"
    ));
    let messages = env.topic.wait_for_count(2);
    let tags = ["b", "a"].map(|tag| ("tag".to_owned(), Some(Vec::from(tag))));
    assert_eq!(messages[0].headers[1..], tags);
    assert_eq!(messages[1].headers.len(), 1);
    assert_eq!(messages[0].value(), r#"{"data":[1],"payload":"k"}"#);
    watermark_passed(&mut env);
    env.run_ok(&["verify"]);
    worker.stop();
}
