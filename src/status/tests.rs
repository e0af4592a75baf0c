//! Judges and renders constructed facts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use super::facts::postgres::{self, PostgresStatus};
use super::facts::{Facts, SlotProgress};
use super::gather::own_worker;
use super::text::{self, Style};
use super::verdict::Verdict;
use super::verdict::advice::{self, Advice};
use super::verdict::headline::StatusLevel::{self, Fine, Waiting};
use super::verdict::lag::DECODING_OTHER_WAL;
use crate::config::{Overrides, parse};
use crate::core::{Diagnostic, quote};
use crate::error::{Error, OUTAGE_RUNBOOK, Result};
use crate::kafka::ClusterMetadata;
use crate::recovery::RecoveryProgress;
use crate::setup::open_transactions::OpenTransaction;
use crate::state::rows::ownership::OwnershipPhase::{Draining, Returned};
use crate::state::rows::verification::VerificationStatus;
use crate::state::slot::refusal::LastRefusal;
use crate::state::undelivered::lost_topics;
use crate::verification::cost::PassCost;

const KEEPS_UP: u64 = 2_999_000;

fn summarize(server: PostgresStatus, worker: Value) -> (StatusLevel, String) {
    probed(server, worker, Ok(SlotProgress::Advancing))
}

/// Returns the level and the line, and checks that every level but `Fine` has a step and a link.
fn probed(
    server: PostgresStatus,
    worker: Value,
    progress: Result<SlotProgress>,
) -> (StatusLevel, String) {
    inspect(server, worker, progress, |facts| {
        let Verdict { level, line, .. } = Verdict::of(&facts);
        let screen = screen(&facts);
        let (head, _) = screen.split_once("\n\n").unwrap();
        for label in ["\n  fix     1. ", "\n  runbook docs/"] {
            assert_eq!(head.contains(label), level != Fine, "{screen}");
        }
        (level, line)
    })
}

fn inspect<T>(
    server: PostgresStatus,
    worker: Value,
    progress: Result<SlotProgress>,
    read: impl FnOnce(Facts<'_>) -> T,
) -> T {
    let status = serde_json::from_value(worker).map_err(|_| Error::transient("no worker responds"));
    let text = "postgres.url = 'postgres://u@h/d'\nkafka.brokers = 'k'";
    let config = parse(
        Some(text),
        String::new(),
        std::iter::empty(),
        &Overrides::default(),
    )
    .unwrap();
    let kafka = ClusterMetadata {
        cluster: String::new(),
        topics: BTreeMap::new(),
    };
    let at = server.sample.at;
    let server = Ok(server);
    read(Facts {
        config: &config,
        lag_seconds_max: 60.0,
        at,
        worker: own_worker(status, &server),
        server,
        kafka: Ok(kafka),
        worker_is_frozen: false,
        progress,
        failover_risks: Vec::new(),
        missing_witness: None,
        lost_topics: BTreeSet::new(),
        losses: Vec::new(),
        deleted_topic: None,
        unverified: None,
        pass_cost: None,
    })
}

fn screen(facts: &Facts<'_>) -> String {
    text::render(facts, &Verdict::of(facts), Style::default())
}

fn sampled(state: &str, age_seconds: u32, lag_seconds: u32) -> Value {
    json!({ "state": state, "slot_sample": { "age_seconds": age_seconds, "lag_seconds": lag_seconds } })
}

#[test]
fn the_workers_lag_is_ignored_if_it_is_stale_or_from_a_standby_worker() {
    let level = |worker| summarize(postgres::tests::server(KEEPS_UP, Some(1)), worker).0;
    assert_eq!(level(sampled("streaming", 3, 61)), StatusLevel::Lagging);
    assert_eq!(level(sampled("streaming", 60, 61)), StatusLevel::Fine);
    assert_eq!(level(sampled("standby", 3, 61)), StatusLevel::Fine);
}

#[test]
fn lag_is_attributed_to_decoding_only_if_the_walsender_is_busy_and_the_worker_idle() {
    let is_attributed = |is_busy, in_flight_events: u32, lag_seconds| {
        let mut server = postgres::tests::server(KEEPS_UP, Some(1));
        server.sample.decoding.is_busy = is_busy;
        server.sample.row.as_mut().unwrap().instance = Some("/1".to_owned());
        let mut worker = sampled("catching_up", 3, lag_seconds);
        worker["ready"] = json!(true);
        worker["in_flight_events"] = json!(in_flight_events);
        summarize(server, worker).1.contains(DECODING_OTHER_WAL)
    };
    assert!(is_attributed(true, 0, 90) && is_attributed(true, 0, 15));
    assert!(!is_attributed(false, 0, 90));
    assert!(!is_attributed(true, 500, 90));
    assert!(!is_attributed(true, 0, 1));
}

#[test]
fn the_reason_of_a_blocked_worker_is_shown() {
    let blocked = json!({ "state": "blocked", "reason": "the position row is locked" });
    let (level, line) = summarize(postgres::tests::server(KEEPS_UP, Some(1)), blocked);
    assert_eq!(level, StatusLevel::Unreachable);
    assert!(
        line.starts_with("the position row is locked; events are delayed"),
        "{line}"
    );
}

#[test]
fn a_foreign_slot_consumer_is_reported_and_another_databases_worker_is_ignored() {
    let holds = |holder: &str| {
        let mut server = postgres::tests::server(KEEPS_UP, Some(1));
        server.sample.slot.as_mut().unwrap().holder = Some(holder.to_owned());
        server
    };
    let (level, line) = summarize(holds("pg_recvlogical"), Value::Null);
    assert!(
        level == StatusLevel::Unreachable && line.contains("in use by pg_recvlogical"),
        "{line}"
    );
    let mut elsewhere = sampled("streaming", 3, 600);
    elsewhere["ready"] = json!(true);
    assert_eq!(
        summarize(holds("outbox-tailer"), elsewhere).0,
        StatusLevel::Fine
    );
}

#[test]
fn the_limit_is_raised_before_a_worker_is_started_if_the_slot_is_unreserved() {
    let mut server = postgres::tests::server(KEEPS_UP, None);
    server.sample.slot.as_mut().unwrap().wal_status = Some("unreserved".to_owned());
    inspect(server, Value::Null, Ok(SlotProgress::Idle), |facts| {
        let Advice { steps, runbook } = Verdict::of(&facts).advice.unwrap();
        assert!(steps[0].text().contains("raise max_slot_wal_keep_size"));
        assert!(steps[1].text().starts_with("start a worker"));
        assert!(runbook.ends_with("outboxslotunreserved"));
    });
}

#[test]
fn ending_a_transaction_comes_first_only_if_it_is_the_cause() {
    let comes_first = |wal_status: &str, pid, is_blocking| {
        let mut server = postgres::tests::server(KEEPS_UP, pid);
        server.sample.slot.as_mut().unwrap().wal_status = Some(wal_status.to_owned());
        server.retaining = Some(OpenTransaction::default());
        server.blocking = bool::then(is_blocking, OpenTransaction::default);
        let mut worker = sampled("streaming", 3, 90);
        worker["slot_sample"]["seconds_until_lost"] = json!(86_400.0);
        inspect(server, worker, Ok(SlotProgress::Advancing), |facts| {
            Verdict::of(&facts).advice.unwrap().steps[0] == OpenTransaction::default().step()
        })
    };
    assert!(comes_first("unreserved", Some(1), false));
    assert!(!comes_first("unreserved", None, false));
    assert!(!comes_first("reserved", Some(1), false));
    assert!(comes_first("reserved", Some(1), true));
}

#[test]
fn a_lost_topic_has_its_own_link_except_in_an_outage() {
    let server = postgres::tests::server(KEEPS_UP, Some(1));
    inspect(
        server,
        Value::Null,
        Ok(SlotProgress::Advancing),
        |mut facts| {
            let link = |facts: &Facts<'_>| Verdict::of(facts).advice.unwrap().runbook;
            let loss = lost_topics::describe(&[], "orders");
            facts.lost_topics.insert("orders".to_owned());
            facts.losses.push(loss);
            assert_eq!(link(&facts), advice::LOST_TOPIC);
            assert_eq!(screen(&facts).matches("\n  fix ").count(), 1);
            facts.kafka = Err(Error::transient("unavailable"));
            assert_eq!(link(&facts), OUTAGE_RUNBOOK);
            facts.deleted_topic = Some("orders".to_owned());
            assert_eq!(link(&facts), advice::LOST_TOPIC);
        },
    );
}

#[test]
fn a_known_loss_is_incomplete_in_the_exit_code_and_the_json() {
    let server = postgres::tests::server(KEEPS_UP, Some(1));
    let progress = Ok(SlotProgress::Advancing);
    inspect(server, Value::Null, progress, |mut facts| {
        facts.losses.push(lost_topics::describe(&[], "orders"));
        let verdict = Verdict::of(&facts);
        assert_eq!(verdict.level.exit_code(), 6);
        let document: Value = super::json::render(&facts, &verdict)
            .unwrap()
            .parse()
            .unwrap();
        assert_eq!(document["status"], "incomplete");
    });
}

#[test]
fn the_interval_is_the_streaming_workers_or_else_follows_from_the_configuration() {
    for (state, shown) in [("streaming", "30 min"), ("standby", "10 min")] {
        let mut server = postgres::tests::server(KEEPS_UP, Some(1));
        server.verification = Some(VerificationStatus::default());
        server.sample.row.as_mut().unwrap().instance = Some("/1".to_owned());
        let mut worker = sampled(state, 3, 0);
        worker["ready"] = json!(state == "streaming");
        worker["verification_interval_seconds"] = json!(1800);
        inspect(server, worker, Ok(SlotProgress::Advancing), |mut facts| {
            facts.pass_cost = Some(PassCost {
                table_bytes: 0.0,
                rows: 0.0,
                last_pass_events: None,
                interval: Duration::from_mins(10),
                is_automatic: true,
                prune_retention: None,
            });
            let screen = screen(&facts);
            let line = format!("the interval between passes is {shown}");
            assert!(screen.contains(&line), "{screen}");
        });
    }
}

#[test]
fn lost_commits_are_shown_without_changing_the_level() {
    let mut worker = sampled("streaming", 3, 0);
    worker["lost_commits"] = json!(Diagnostic::new("commits are lost"));
    let (level, line) = summarize(postgres::tests::server(KEEPS_UP, Some(1)), worker);
    assert!(
        level == Fine && line.ends_with("; commits are lost"),
        "{line}"
    );
}

#[test]
fn a_slot_close_to_invalidation_is_lagging() {
    let mut soon = sampled("streaming", 3, 0);
    soon["slot_sample"]["seconds_until_lost"] = json!(52.0);
    let (level, line) = summarize(postgres::tests::server(KEEPS_UP, Some(1)), soon);
    assert!(
        level == StatusLevel::Lagging && line.starts_with("52 s until the slot is invalidated"),
        "{line}"
    );
}

#[test]
fn exhausted_headroom_is_not_shown_as_an_estimate() {
    for state in ["streaming", "blocked"] {
        let mut server = postgres::tests::server(KEEPS_UP, Some(1));
        server.sample.slot.as_mut().unwrap().safe_wal_bytes = Some(0);
        server.headroom = server.sample.headroom_bytes(None);
        let mut worker = sampled(state, 3, 0);
        worker["reason"] = json!("stuck");
        worker["slot_sample"]["seconds_until_lost"] = json!(0.0);
        let (_, line) = summarize(server, worker);
        assert!(
            line.contains("no WAL headroom left") && !line.contains("WAL rate"),
            "{line}"
        );
    }
}

#[test]
fn the_wal_rate_predicts_invalidation_only_for_a_slot_that_stands_still() {
    let line = |progress| {
        probed(
            postgres::tests::server(500_000, Some(1)),
            Value::Null,
            Ok(progress),
        )
        .1
    };
    assert!(line(SlotProgress::Pending(Duration::from_secs(100))).contains("invalidated"));
    assert!(!line(SlotProgress::Advancing).contains("invalidated"));
}

#[test]
fn the_workers_advice_to_run_status_is_not_shown() {
    let hint = "see `outbox-tailer status`";
    let steps = json!([{ "text": hint, "command": "outbox-tailer status" }]);
    let blocked = json!({ "state": "blocked", "reason": format!("stuck; {hint}"), "message": "stuck", "steps": steps });
    let (_, line) = summarize(postgres::tests::server(KEEPS_UP, Some(1)), blocked);
    assert!(line.starts_with("stuck") && !line.contains(hint), "{line}");
}

#[test]
fn a_sample_from_before_the_slot_was_recreated_is_ignored() {
    let mut before = sampled("streaming", 3, 600);
    before["slot_sample"]["wal_status"] = json!("missing");
    before["slot_sample"]["seconds_until_lost"] = json!(0.0);
    assert_eq!(
        summarize(postgres::tests::server(KEEPS_UP, Some(1)), before).0,
        StatusLevel::Fine
    );
    // The old slot had exhausted the WAL budget, but the new one has headroom.
    let mut before = sampled("streaming", 3, 0);
    before["slot_sample"]["wal_status"] = json!("reserved");
    before["slot_sample"]["seconds_until_lost"] = json!(0.0);
    assert_eq!(
        summarize(postgres::tests::server(KEEPS_UP, Some(1)), before).0,
        StatusLevel::Fine
    );
}

#[test]
fn a_running_recovery_is_shown_and_no_second_one_is_advised() {
    let mut server = postgres::tests::server(KEEPS_UP, None);
    server.recovery = Some(RecoveryProgress::default());
    let halt = Diagnostic::new("the slot is gone").run(quote::Command::tailer("recover"));
    let mut worker = json!(halt);
    (worker["state"], worker["refusal"]) = (json!("refused"), json!("gap"));
    inspect(server, worker, Ok(SlotProgress::Idle), |facts| {
        let screen = screen(&facts);
        assert!(
            screen.contains("being recovered (phase 1 of 6, "),
            "{screen}"
        );
        assert!(!screen.contains("outbox-tailer recover"), "{screen}");
        assert_eq!(Verdict::of(&facts).level, Waiting);
    });
}

#[test]
fn only_the_faults_of_a_streaming_worker_are_shown_and_they_leave_the_level() {
    let faults = |ready: bool, severity: &str, name: &str| {
        let mut server = postgres::tests::server(KEEPS_UP, Some(1));
        server.sample.row.as_mut().unwrap().instance = Some("/1".to_owned());
        let mut worker = sampled("streaming", 3, 0);
        worker["ready"] = json!(ready);
        worker["findings"] = json!([{ "severity": severity, "name": name, "found": "x" }]);
        inspect(server, worker, Ok(SlotProgress::Advancing), |facts| {
            assert_eq!(Verdict::of(&facts).level, Fine);
            Verdict::of(&facts).alarms.len()
        })
    };
    assert_eq!(faults(true, "fault", "privileges"), 1);
    assert_eq!(faults(false, "fault", "privileges"), 0);
    assert_eq!(faults(true, "warning", "privileges"), 0);
    assert_eq!(faults(true, "fault", "postgres_unreachable"), 0);
}

#[test]
fn an_unfinished_cutover_gets_no_unconditional_advice_to_start_a_worker() {
    let advice = |phase| {
        let mut server = postgres::tests::server(KEEPS_UP, None);
        server.phase = phase;
        inspect(server, Value::Null, Ok(SlotProgress::Idle), |facts| {
            let steps = Verdict::of(&facts).advice.unwrap().steps;
            let about_workers = steps.iter().find(|step| step.text().contains("worker"));
            about_workers.unwrap().text().to_owned()
        })
    };
    assert!(advice(None).starts_with("start a worker"));
    let step = advice(Some(Draining));
    let (warned, otherwise) = step.split_once("; otherwise ").expect(&step);
    assert!(warned.starts_with("if cutover has warned") && warned.contains("start no worker"));
    assert!(otherwise.contains("a worker running"), "{step}");
}

#[test]
fn a_missing_slot_is_fine_after_a_handback() {
    let mut server = postgres::tests::server(KEEPS_UP, None);
    (server.sample.slot, server.phase) = (None, Some(Returned));
    let refused = json!({ "state": "refused", "refusal": "gap", "reason": "the slot is gone" });
    let (level, line) = summarize(server, refused);
    assert!(
        level == StatusLevel::Fine && line.starts_with("pollers deliver the outbox"),
        "{line}"
    );
}

#[test]
fn the_status_is_fine_only_while_events_are_published() {
    let level =
        |pid, worker, progress| probed(postgres::tests::server(KEEPS_UP, pid), worker, progress).0;
    let pending = |age| Ok(SlotProgress::Pending(Duration::from_secs(age)));
    assert_eq!(
        level(None, Value::Null, Ok(SlotProgress::Idle)),
        StatusLevel::Waiting
    );
    assert_eq!(
        level(
            Some(1),
            json!({ "state": "starting" }),
            Ok(SlotProgress::Idle)
        ),
        StatusLevel::Waiting
    );
    let levels = [1, 11, 61].map(|age| level(Some(1), Value::Null, pending(age)));
    assert_eq!(
        levels,
        [
            StatusLevel::Fine,
            StatusLevel::Waiting,
            StatusLevel::Lagging
        ]
    );
    let mut unconfirmed = postgres::tests::server(KEEPS_UP, Some(1));
    unconfirmed.sample.row.as_mut().unwrap().confirmed = (KEEPS_UP + 1).into();
    assert_eq!(
        probed(
            unconfirmed,
            Value::Null,
            Err(Error::transient("no free slot"))
        )
        .0,
        StatusLevel::Waiting
    );
}

#[test]
fn a_refusal_counts_unless_another_worker_streams() {
    let refused = json!({ "state": "refused", "refusal": "identity", "reason": "another server" });
    let (level, line) = summarize(postgres::tests::server(KEEPS_UP, None), refused.clone());
    assert_eq!(level, StatusLevel::Refused);
    assert!(line.ends_with("another server"), "{line}");
    assert_eq!(
        summarize(postgres::tests::server(KEEPS_UP, Some(1)), refused).0,
        StatusLevel::Fine
    );
}

#[test]
fn the_command_of_a_halt_is_shown_even_if_its_stored_line_lacks_it() {
    let shown = |line: &str| {
        let mut server = postgres::tests::server(KEEPS_UP, None);
        let stored = LastRefusal::read(json!({ "kind": "gap", "message": line }));
        server.refusal = Some(stored.error());
        inspect(server, Value::Null, Ok(SlotProgress::Idle), |facts| {
            let style = Style {
                is_one_line: true,
                ..Style::default()
            };
            text::render(&facts, &Verdict::of(&facts), style)
        })
    };
    let command = "\nrun       outbox-tailer recover\n";
    assert!(shown("the slot is gone").contains(command));
    assert!(!shown("the slot is gone; run `outbox-tailer recover`").contains(command));
}
