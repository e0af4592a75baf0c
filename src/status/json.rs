//! Formats the status as JSON.

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::StatusLevel::{ConfigError, Fine, Incomplete, Refused};
use super::query::PostgresStatus;
use super::{Headline, StatusReport};
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind};
use crate::worker::observe::unix_seconds;

impl Serialize for StatusReport<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Headline {
            level,
            line,
            advice,
        } = self.summary();
        let server = self.server();
        let slot = server.map(|server @ PostgresStatus { sample, .. }| {
            json!({
                "name": self.config.postgres.slot,
                "wal_status": sample.wal_status(),
                "active_pid": server.slot().map(|slot| slot.active_pid),
                "unconfirmed_bytes": sample.unconfirmed_bytes(),
                "retained_bytes": sample.retained_bytes(),
                "lag_seconds": self.lag_seconds(),
                "headroom_bytes": server.headroom,
                "seconds_until_lost": self.seconds_until_lost(),
                "seconds_until_idle_timeout": sample.until_idle_timeout().map(|left| left.as_secs_f64()),
            })
        });
        let position = server
            .and_then(|server| server.sample.row.as_ref())
            .map(|row| {
                json!({
                    "lsn": row.confirmed.to_string(),
                    "committed_at": row.committed_at.map(unix_seconds),
                    "updated_at": unix_seconds(row.updated_at),
                    "instance": row.instance,
                    "epoch": row.epoch,
                })
            });
        let refusal = match self.refusal() {
            Some((ErrorKind::Refusal(kind), why)) => {
                json!({ "kind": kind.name(), "message": why.to_string(), "diagnostic": why })
            }
            _ => Value::Null,
        };
        let mut worker = json!(self.worker());
        if let Value::Object(worker) = &mut worker {
            worker.retain(|name, _| name != "history" && name != "last_events"); // only the status page needs these
        }
        let runbook = advice.as_ref().map(|advice| advice.runbook);
        let owed = self.owed();
        let not_streamed = owed.as_ref().map(|owed| owed.not_streamed);
        json!({
            "status": (if level == Incomplete { Fine } else { level }).to_string(),
            "summary": line,
            "steps": advice.as_ref().map(|advice| &advice.steps),
            "runbook": runbook,
            "runbook_url": self.config.observe.runbook_link(runbook),
            "slot": slot,
            "position": position,
            "refusal": refusal,
            "problems": self.problems(),
            "recovering": server.map(|server| server.recovery.is_some()),
            "recovery": self.recovery(),
            "last_automatic_recovery": server.map(|server| &server.last_recovery),
            "owed": owed,
            "parked_events": server.map(PostgresStatus::parked_events),
            "dead_letters": server.and_then(|server| server.dead_letters),
            "not_streamed_events": not_streamed.map(|count| count.events),
            "not_streamed_is_exact": not_streamed.map(|count| count.is_exact),
            "unstreamed_tables": server.map(|server| &server.unstreamed_tables),
            "dropped_tables": server.map(|server| &server.dropped_tables),
            "topics": self.topics().ok(),
            "lost_topics": self.lost_topics,
            "verification": server.map(|server| &server.verification),
            "verification_cost": self.pass_cost,
            "pruning": server.map(|server| &server.pruning),
            "worker": worker,
            "standbys": self.failover_risks,
            "errors": {
                "postgres": self.server.as_ref().err().map(Error::line),
                "kafka": self.kafka.as_ref().err().map(Error::line),
                "worker": self.worker.as_ref().err().map(Error::line),
            },
        })
        .serialize(to)
    }
}

impl StatusReport<'_> {
    /// Returns why no events are being published, and then the alarms, each as a diagnostic with a name.
    fn problems(&self) -> Vec<Value> {
        let failure = self.publishing().err().map(|failure| {
            let name = match failure.level {
                Refused => "halt",
                ConfigError => "configuration",
                _ => "outage",
            };
            (name, failure.problem.diagnostic)
        });
        let alarms = self.alarms().into_iter();
        let alarms = alarms.map(|alarm| (alarm.name, alarm.diagnostic));
        let named = |(name, diagnostic): (&str, Diagnostic)| {
            let mut problem = json!(diagnostic.printable());
            problem["name"] = name.into();
            problem
        };
        failure.into_iter().chain(alarms).map(named).collect()
    }
}
