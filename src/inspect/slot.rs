//! Slot and position: by themselves, against each other, and what the worker has last said of them.

use crate::config::Witness;
use crate::core::quote::{self, Command};
use crate::core::start_check::{Held, NoStart, Server as Here, Slot, System};
use crate::error::{Error, Kind, Refusal, Result};
use crate::inspect::finding::{Finding, RECOVER};
use crate::inspect::purpose::Purpose;
use crate::inspect::server::Server;
use crate::ownership::{Ownership, Phase};
use crate::postgres::{replication, sql_error};
use crate::state::position::Row;
use crate::state::{facts, start};

pub(crate) const NOT_SET_UP: &str = "not_set_up";

/// The slot by itself.
pub(crate) async fn slot(server: &Server<'_>, slot: Option<&Slot>) -> Result<Vec<Finding>> {
    let (settings, mut findings) = (&server.config.postgres, Vec::new());
    let (name, Some(slot)) = (&settings.slot, slot) else { return Ok(findings) };
    if let Some(problem) = slot.wrong_kind(name, &server.database) {
        let needed = "a permanent logical slot of this database with pgoutput";
        findings.push(Finding::fault("slot_kind", problem, needed, slot.right_kind(&server.database)));
        return Ok(findings);
    }
    if let Some(lost) = slot.lost(name) {
        let needed = "a slot that has all that was not streamed yet";
        findings.push(Finding::fault("slot_lost", Error::no_start(lost).cause(), needed, RECOVER));
        return Ok(findings);
    }
    if slot.wal_status.as_deref() == Some("unreserved") {
        findings.push(Finding::fault(
            "slot_unreserved",
            format!("slot {name} is behind by more than max_slot_wal_keep_size: the next checkpoint may take its log away"),
            "a worker that catches up",
            "start the worker, or raise the limit: ALTER SYSTEM SET max_slot_wal_keep_size = -1; SELECT pg_reload_conf();",
        ));
    }
    let sql = "SELECT (to_jsonb(s)->>'failover')::boolean FROM pg_replication_slots s WHERE slot_name = $1";
    let row = server.sql.client.query_opt(sql, &[name]).await;
    let row = row.map_err(|e| sql_error("cannot read the slot", e))?;
    if settings.failover != Some(false) && row.is_some_and(|row| row.get::<_, Option<bool>>(0) == Some(false))
    {
        findings.push(Finding::warning(
            "slot_failover",
            format!("slot {name} is not kept on standbys: after a failover it is gone"),
            "failover = true, or postgres.failover = false where there are no standbys",
            format!(
                "ALTER_REPLICATION_SLOT {} (FAILOVER true); -- with the worker stopped, in {}",
                quote::quoted_identifier(name),
                Command::new("psql")
                    .operand(format!("dbname={} replication=database", conninfo_value(&server.database)))
            ),
        ));
    }
    Ok(findings)
}

/// Quotes a value of a connection string (PostgreSQL manual, "Connection Strings").
fn conninfo_value(value: &str) -> String {
    if value.contains(|c: char| c.is_whitespace() || matches!(c, '\'' | '\\')) {
        format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
    } else {
        value.to_owned()
    }
}

/// What a worker has said when it stopped to publish, where no look at the server shows it.
pub(crate) async fn last_word(
    server: &Server<'_>,
    slot: Option<&Slot>,
    row: &Row,
) -> Result<Option<Finding>> {
    let Some(refusal) = start::refusal(&server.sql.client, server.config, slot, Some(row)).await? else {
        return Ok(None);
    };
    Ok(match refusal.kind {
        Kind::Refusal(Refusal::Poison) => {
            let event = row.refusal.as_ref().and_then(|refusal| refusal.event().skip_command());
            let skip = event.unwrap_or_else(|| Command::tailer("skip EVENT_ID"));
            let fix = format!("raise the limit that it names and restart the worker, or `{skip}`");
            Some(Finding::fault("poison", refusal.line(), "events that can be published", fix))
        }
        Kind::Refusal(Refusal::Fence) => Some(Finding::fault(
            "fence",
            refusal.cause(),
            "events that say who delivers them",
            "`outbox-tailer cutover`",
        )),
        Kind::Refusal(Refusal::Gap) => {
            Some(Finding::fault("gap", refusal.cause(), "a position that nobody else has moved", RECOVER))
        }
        _ => None, // looked at anew by the rest
    })
}

/// Slot and position against each other and the server's history, as at each start of a worker; that one
/// is at work is no fault. `held`: what the witness knows, if it was asked.
pub(crate) async fn history(
    server: &Server<'_>,
    purpose: Purpose,
    replication: Option<&mut replication::Session>,
    slot: Option<&Slot>,
    row: Option<&Row>,
    held: Option<Vec<Held>>,
) -> Result<Option<Finding>> {
    let (config, slot_name) = (server.config, &server.config.postgres.slot);
    let unfit = |slot: &Slot| {
        slot.wrong_kind(slot_name, &server.database).is_some() || slot.lost(slot_name).is_some()
    };
    if slot.is_some_and(unfit) {
        return Ok(None); // told already
    }
    if let Some(sealed) = row.and_then(|row| row.sealed(slot_name)) {
        let fix = "`outbox-tailer handover --accept`, on the server where it goes on";
        return Ok(Some(Finding::fault("sealed", sealed.cause(), "a stream that has not ended here", fix)));
    }
    let database = server.database.clone();
    let here = match (replication, row) {
        (Some(session), _) => facts::identify(session, database).await?,
        // What cannot be asked is taken to be as it was.
        (None, row) => {
            let (identifier, timeline, wal_end) = row.map_or((String::new(), 0, 0.into()), |row| {
                (row.system_identifier.clone(), row.timeline, row.confirmed)
            });
            Here { database, system: System { identifier, timeline, wal_end }, history: Vec::new() }
        }
    };
    let idle = slot.map(|slot| Slot { active_pid: None, ..slot.clone() });
    let known = held.as_deref().unwrap_or_default();
    let judged = here.judge(slot_name, idle.as_ref(), row.map(Row::persisted), known);
    let Err(why) = judged else { return Ok(None) };
    // Pollers have the outbox back.
    if slot.is_none()
        && let Ok(Some(ownership)) = Ownership::read(&server.sql.client, slot_name).await
        && ownership.phase == Phase::Returned
    {
        return Ok(None);
    }
    let adopt = format!(
        "`outbox-tailer adopt` where it is Debezium's; `outbox-tailer init --adopt-slot {slot_name}` takes it over as it is"
    );
    let (name, needed, fix) = match (&why, slot, row) {
        // The witness may know that it was us, and was not asked.
        (NoStart::Ahead(_), ..) if held.is_none() && config.witness != Witness::None => return Ok(None),
        (NoStart::NotSetUp(_), ..) => {
            let fix = if purpose == Purpose::Cutover {
                "`outbox-tailer cutover`, with the --column or --flag of your pollers; first with --dry-run"
            } else {
                "`outbox-tailer init`; beside pollers `cutover`, beside Debezium `adopt`"
            };
            (NOT_SET_UP, "publication, slot and position", fix)
        }
        (NoStart::Identity(_), ..) => (
            "identity",
            "the server that was published from",
            "correct postgres.url; if it is meant, `outbox-tailer recover --accept-identity`",
        ),
        (_, None, _) => ("slot_missing", "the slot of the position row", RECOVER),
        (_, _, None) => ("position_missing", "the position row of the slot", adopt.as_str()),
        (NoStart::NotYet(_) | NoStart::InUse(_), ..) => ("slot_not_ready", "a slot that is ready", "wait"),
        _ => ("gap", "a slot and a position that nobody else has moved", RECOVER),
    };
    let found = Error::no_start(why).cause();
    Ok(Some(Finding::fault(name, found, needed, fix)))
}
