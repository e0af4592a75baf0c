//! Answers "is this row delivered?" for every command: each stored row has one [`Standing`].
//!
//! The worker's tables name an event by its id, and usually by its key. Ids repeat, so such an entry
//! covers a row only if the row existed when the entry was written. An UPDATE makes a row look
//! newer than it is, so a newer row that an entry names is in doubt. So are the older rows of a
//! table whose ids or keys no longer are what the entries say: see [`strays`].

mod polled;
mod strays;

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::escape_literal;
use strum::VariantArray;
use tokio_postgres::Row;

use super::condition::Condition;
use super::ownership::{OwnerColumn, Ownership, OwnershipPhase};
use crate::config::{TableConfig, qualified};
use crate::core::{convert::Format, fork::is_random_id};
use crate::error::Result;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::page_ranges::PageRanges;
use crate::postgres::xid::{FullXid, is_older};
use crate::postgres::{Query, apply, from_row};
use crate::state::chronology::Chronology;
use crate::state::dating;
use crate::state::undelivered::not_streamed::{Entries, released::ReleasedRows};
use crate::state::undelivered::skips::is_table_removed;

/// What is known about the delivery of a stored row. If several apply, the first one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub(crate) enum Standing {
    Parked,
    /// An operator has skipped it or given it up.
    Skipped,
    /// Its dead letter lacks the payload.
    PartialDeadLetter,
    /// The pollers have yet to deliver it.
    Pollers,
    /// It was written before the slot or in an accepted gap.
    NotStreamed,
    DeadLetter,
    /// It was never streamed, and an operator has decided that it need not be published.
    Released,
    /// It is not marked as stream-owned although the pollers have stopped, so nothing delivers it.
    Bypassed,
    /// A poller has delivered it.
    Polled,
    /// The stream owes it, and nothing proves that Kafka has it.
    Unproven,
    /// It is either acknowledged, or the event that an older or a stray entry names.
    Disputed,
    Acknowledged,
}

impl Standing {
    /// Reads the value of [`Standings::sql`].
    pub(crate) fn of(row: &Row, at: usize) -> Self {
        Self::VARIANTS[row.get::<_, i32>(at) as usize]
    }

    fn sql(self) -> i32 {
        self as i32
    }
}

/// The facts from which the standings of one table's rows follow.
#[derive(Default)]
pub(crate) struct Standings {
    pub event: EventSql,
    /// `None` if the table has no pollers.
    pub owner_column: Option<OwnerColumn>,
    have_pollers_stopped: bool,
    /// The condition for the rows that `cutover --after-id` has left to its poller.
    is_up_to_last_id: Option<String>,
    /// `None` if no row of the table is recorded as not streamed.
    pub not_streamed: Option<Entries>,
    /// `None` if no row of the table can be released.
    pub released: Option<ReleasedRows>,
    /// The skipped and quarantined events, by id.
    withheld: BTreeMap<String, Vec<Withheld>>,
    /// Those of them that have no complete dead letter.
    unpublished: Vec<strays::NamedEvent>,
    /// The transaction of the newest row that a stray entry might have named.
    newest_in_doubt: Option<FullXid>,
    /// Whether the rows that an operator has released have the standing that they would have without their entry.
    omits_released: bool,
}

#[derive(serde::Serialize)]
struct Withheld {
    /// `None` if any key matches.
    key: Option<String>,
    standing: i32,
    /// The transaction that wrote the entry, or 0 if that is unknown.
    xid: FullXid,
}

/// A skipped or quarantined event, as the worker's tables record it.
#[apply(from_row)]
struct WithheldRow {
    id: String,
    key: Option<Vec<u8>>,
    standing: i32,
    /// The transaction up to which the entry covers rows, and the newest that can have written it.
    xid: FullXid,
    latest: FullXid,
    /// Whether the key can be that of the Kafka record: converted, and cut.
    is_record_key: bool,
}

/// The key in a broker's rejection is cut after this many bytes.
const RELIABLE_KEY_BYTES: usize = 64;

impl Standings {
    /// Returns the standings of a table that has no state, which needs only the system catalogs.
    pub(crate) async fn without_state(
        client: &impl Query,
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        Ok(Standings {
            event: EventSql::read(client, table, oid).await?,
            ..Standings::default()
        })
    }

    /// Reads all facts. If the slots have entries for the table, this scans it for stray ones.
    pub(crate) async fn read(
        client: &impl Query,
        slots: &[&str],
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        let standings = Self::without_state(client, table, oid).await?;
        standings.with_all_facts(client, slots, table).await
    }

    /// Works like [`Self::read`], but ignores the entries that an operator has released. So they neither keep
    /// their rows, nor hide another slot's reason to keep them.
    pub(crate) async fn read_for_pruning(
        client: &impl Query,
        slots: &[&str],
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        let standings = Self::without_state(client, table, oid).await?.for_pruning();
        standings.with_all_facts(client, slots, table).await
    }

    /// Makes [`Self::read_state`] ignore the released entries, as [`Self::read_for_pruning`] does.
    pub(crate) fn for_pruning(mut self) -> Self {
        self.omits_released = true;
        self
    }

    async fn with_all_facts(
        mut self,
        client: &impl Query,
        slots: &[&str],
        table: &TableConfig,
    ) -> Result<Self> {
        self.read_state(client, slots, table).await?;
        self.newest_in_doubt = strays::newest_in_doubt(
            client,
            table,
            &self.event,
            &self.unpublished,
            self.not_streamed.as_ref(),
        )
        .await?;
        Ok(self)
    }

    /// Reads what any of the slots has recorded. Read the position first: whatever is recorded
    /// later concerns rows after it.
    pub(crate) async fn read_state(
        &mut self,
        client: &impl Query,
        slots: &[&str],
        table: &TableConfig,
    ) -> Result<()> {
        self.read_withheld(client, slots, table).await?;
        self.read_never_streamed(client, slots).await?;
        self.is_up_to_last_id =
            polled::condition(client, slots[0], table, self.event.table).await?;
        self.owner_column = OwnerColumn::of(client, self.event.table).await?;
        if self.owner_column.is_some() {
            let phase = Ownership::read(client, slots[0]).await?.map(|o| o.phase);
            self.have_pollers_stopped = phase == Some(OwnershipPhase::Streaming);
        }
        Ok(())
    }

    /// Finds out whether the table has never streamed rows. A release moves their entries, and pruning deletes
    /// them, so a snapshot that is older than [`Self::read_state`] must repeat this.
    pub(crate) async fn read_never_streamed(
        &mut self,
        client: &impl Query,
        slots: &[&str],
    ) -> Result<()> {
        self.not_streamed = Entries::read(client, slots, &self.event).await?;
        self.released = ReleasedRows::read(client, slots, &self.event, None).await?;
        Ok(())
    }

    /// Reads the skipped and quarantined events. They become part of the SQL, because a snapshot of
    /// the rows would not see those that the worker parks while a command waits for it. A scan
    /// therefore uses a [`RepeatedStatement`](crate::postgres::repeated::RepeatedStatement).
    pub(crate) async fn read_withheld(
        &mut self,
        client: &impl Query,
        slots: &[&str],
        table: &TableConfig,
    ) -> Result<()> {
        let what = "read the skipped, parked and dead-lettered events";
        let chronology = Chronology::read(client).await?;
        // A skip names its table, which might have been renamed since.
        let sql = format!(
            "SELECT event_id AS id, convert_to(key, 'UTF8') AS key, CASE WHEN table_name = $2 THEN {skipped} ELSE {disputed} END AS standing,
                    {dates}, commit_lsn IS NOT NULL AS is_record_key
             FROM outbox_tailer.skip s JOIN outbox_tailer.audit a USING (id)
             WHERE s.slot = ANY ($1) AND undone_at IS NULL AND NOT ($4 AND released_at IS NOT NULL)
               AND (table_name = $2 OR NOT {is_table_removed} AND NOT EXISTS (
                 SELECT FROM outbox_tailer.position p WHERE p.slot = s.slot
                   AND (p.descriptor->'tables' ? table_name OR starts_with(table_name, 'prefix:'))))
             UNION ALL
             SELECT event_id, key, CASE WHEN way = 'parked' THEN {parked} WHEN has_copy THEN {partial} ELSE {dead_letter} END, {dates}, false
             FROM outbox_tailer.set_aside a WHERE slot = ANY ($1) AND table_oid = $3::oid AND way <> 'refused'",
            skipped = Standing::Skipped.sql(),
            disputed = Standing::Disputed.sql(),
            parked = Standing::Parked.sql(),
            partial = Standing::PartialDeadLetter.sql(),
            dead_letter = Standing::DeadLetter.sql(),
            is_table_removed = is_table_removed(),
            dates = format_args!(
                "{} AS xid, {} AS latest",
                dating::covered_until("a", chronology.are_copies_recent()),
                dating::latest("a")
            ),
        );
        let (name, oid) = (table.name(), self.event.table);
        let rows: Vec<WithheldRow> = client
            .rows(what, &sql, &[&slots, &name, &oid, &self.omits_released])
            .await?;
        if rows.is_empty() {
            return Ok(());
        }
        let has_text_keys = table.key_form == Format::Text && table.key_schema.is_none();
        // Such a key has no escapes, and no replacements for other bytes.
        let is_plain = |key: &str| {
            has_text_keys
                && key.len() < RELIABLE_KEY_BYTES
                && !key.contains(['\\', char::REPLACEMENT_CHARACTER])
        };
        let mut unsure = BTreeSet::new();
        for WithheldRow {
            id,
            key,
            standing,
            mut xid,
            mut latest,
            is_record_key,
        } in rows
        {
            // Each retry dates a parked event anew, so only its key tells it from a row that has taken
            // over its id. It counts as recent, as its row does.
            let is_parked = standing == Standing::Parked.sql();
            if is_parked {
                latest = chronology.recent(latest.xid());
                xid = latest;
            }
            let can_repeat =
                (is_parked || !self.event.is_id_unique) && !is_random_id(id.as_bytes());
            let key = key
                .and_then(|key| String::from_utf8(key).ok())
                .filter(|key| !key.contains('\0'));
            if standing <= Standing::PartialDeadLetter.sql() {
                let key = key.clone().filter(|key| !is_record_key || is_plain(key));
                self.unpublished.push((id.clone(), key, latest));
            }
            let key = key.filter(|_| can_repeat);
            if let Some(key) = &key
                && is_record_key
                && !is_plain(key)
            {
                unsure.insert((id.clone(), key.clone()));
            }
            self.withheld
                .entry(id)
                .or_default()
                .push(Withheld { key, standing, xid });
        }
        if unsure.is_empty() {
            return Ok(());
        }
        let ids = Vec::from_iter(unsure.iter().map(|(id, _)| id.clone()));
        for range in PageRanges::read(client, self.event.table).await?.conditions {
            let sql = format!(
                "SELECT {id}, {} FROM {} r WHERE {range} AND {id} = ANY ($1)",
                output(&self.event.key),
                qualified(table),
                id = output(&self.event.id),
            );
            for known in client.rows::<(String, String)>(what, &sql, &[&ids]).await? {
                unsure.remove(&known);
            }
        }
        for (id, unknown) in unsure {
            for entry in self.withheld.get_mut(&id).into_iter().flatten() {
                entry.key.take_if(|key| *key == unknown);
            }
        }
        Ok(())
    }

    /// Returns whether a row can have the standing [`Standing::Polled`].
    pub(crate) fn had_pollers(&self) -> bool {
        self.owner_column.is_some() || self.is_up_to_last_id.is_some()
    }

    /// Returns the SQL condition, never NULL, that row `r` is [`Standing::Polled`] because of
    /// `cutover --after-id`, or `None` if no row can be. Unlike an ownership column, no UPDATE can make it true.
    pub(crate) fn is_polled_up_to_last_id(&self) -> Option<String> {
        let is_up_to_last_id = self.is_up_to_last_id.as_ref()?;
        let is_polled = self.any("true", |standing| standing == Standing::Polled);
        Some(format!("(({is_up_to_last_id}) IS TRUE AND {is_polled})"))
    }

    /// Returns the SQL expression for the standing of row `r`. `is_covered` is the condition that
    /// the slot has streamed past the row's commit.
    pub(crate) fn sql(&self, is_covered: &str) -> String {
        let event = &self.event;
        let covering = |standing: String, existed: String| {
            format!(
                "min(CASE WHEN {} OR {existed} THEN {standing} ELSE {} END)",
                event.has_random_id(),
                Standing::Disputed.sql()
            )
        };
        let mut parts = vec![format!(
            "CASE WHEN {is_covered} THEN {} ELSE {} END",
            Standing::Acknowledged.sql(),
            Standing::Unproven.sql()
        )];
        if let Some(column) = &self.owner_column {
            let pending = match self.have_pollers_stopped {
                true => Standing::Bypassed,
                false => Standing::Pollers,
            };
            parts.push(format!(
                "CASE WHEN {} THEN {} WHEN {} THEN {} WHEN NOT {} THEN {} END",
                column.is_pending(),
                pending.sql(),
                column.is_held(),
                Standing::Pollers.sql(),
                column.is_stream_owned(),
                Standing::Polled.sql()
            ));
        }
        if let Some(is_polled) = &self.is_up_to_last_id {
            let polled = Standing::Polled.sql();
            parts.push(format!("CASE WHEN {is_polled} THEN {polled} END"));
        }
        if let Some(entries) = &self.not_streamed {
            let standing = covering(Standing::NotStreamed.sql().to_string(), entries.existed());
            parts.push(format!("(SELECT {standing} {})", entries.of_row));
        }
        if let Some(released) = self.released.as_ref().filter(|_| !self.omits_released) {
            let (is_released, standing) = (released.covers(), Standing::Released.sql());
            parts.push(format!("CASE WHEN {is_released} THEN {standing} END"));
        }
        if let Some(of_row) = self.withheld_of_row() {
            let standing = covering("w.standing".into(), is_older("r", "w.xid + 1"));
            parts.push(format!("(SELECT {standing} {of_row})"));
        }
        if self.newest_in_doubt.is_some() {
            let (is_in_doubt, disputed) = (self.is_in_doubt(), Standing::Disputed.sql());
            parts.push(format!("CASE WHEN {is_in_doubt} THEN {disputed} END"));
        }
        format!("least({})", parts.join(", "))
    }

    /// Returns the FROM and WHERE clauses for the skipped and quarantined events `w` that row `r` can be.
    fn withheld_of_row(&self) -> Option<String> {
        if self.withheld.is_empty() {
            return None;
        }
        let withheld = escape_literal(&serde_json::json!(self.withheld).to_string());
        Some(format!(
            "FROM jsonb_to_recordset({withheld}::jsonb -> {}) w (key text, standing integer, xid bigint)
             WHERE (w.key IS NULL OR {key} IS NULL OR w.key = {})",
            output(&self.event.id),
            output(&self.event.key),
            key = self.event.key
        ))
    }

    /// Returns the SQL condition that an unpublished event has the id and key of row `r`. The standings
    /// [`Standing::DeadLetter`] and [`Standing::Polled`] hide that if the row is newer than the entry.
    pub(crate) fn has_unpublished_entry(&self) -> Condition {
        let dead_letter = Standing::DeadLetter.sql();
        let withheld = self.withheld_of_row();
        let withheld = withheld.map(|of_row| format!("{of_row} AND w.standing <> {dead_letter}"));
        let not_streamed = self.not_streamed.as_ref().map(|entries| &entries.of_row);
        // For EXISTS, the planner might read all entries once for each range of pages.
        let has_any = |of_row| Condition::new(format!("(SELECT count(*) {of_row}) > 0"));
        let conditions = withheld.iter().chain(not_streamed).map(has_any);
        Condition::any(&Vec::from_iter(conditions))
    }

    /// Returns the SQL condition that a stray entry might have named row `r`.
    pub(crate) fn is_in_doubt(&self) -> Condition {
        match self.newest_in_doubt {
            Some(xid) => Condition::new(is_older("r", xid + 1)),
            None => Condition::FALSE,
        }
    }

    /// Returns the SQL condition, never NULL, that `is_wanted` accepts the standing of row `r`.
    pub(crate) fn any(&self, is_covered: &str, is_wanted: impl Fn(Standing) -> bool) -> String {
        let wanted = Standing::VARIANTS
            .iter()
            .filter(|standing| is_wanted(**standing));
        let wanted = Vec::from_iter(wanted.map(|standing| standing.sql().to_string()));
        format!("{} IN ({})", self.sql(is_covered), wanted.join(", "))
    }

    /// Returns why an event is skipped or quarantined, if its row is gone or cannot be compared in
    /// SQL. If `key` is `None`, any key matches.
    pub(crate) fn withheld(&self, id: &str, key: Option<&str>) -> Option<Standing> {
        let entries = self.withheld.get(id)?.iter();
        let entries =
            entries.filter(|entry| key.zip(entry.key.as_deref()).is_none_or(|(a, b)| a == b));
        let standings = entries.map(|entry| Standing::VARIANTS[entry.standing as usize]);
        standings.filter(|found| *found != Standing::Disputed).min()
    }
}
