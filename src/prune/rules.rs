//! Decides, as SQL, which rows of one table may be deleted, and why each other old row is kept.
//!
//! Two lines of defence apply for every slot that streams the table. The worker's records must show
//! that the slot has delivered the row ([`crate::state::rows::acknowledged`]), and verification must not
//! have found it missing. A record in Kafka also settles whether the stream included the row, which
//! partitions and row filters can put in doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use strum::VariantArray as _;
use tokio::time::Instant;
use tokio_postgres::{Client, Row};

use crate::config::{Config, TableConfig};
use crate::error::Result;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::event::output;
use crate::postgres::catalog::row_filters::{RowFilters, was_updated};
use crate::postgres::xid::{FullXid, is_older};
use crate::state::rows::acknowledged::{DeliveryProof, Heap, SlotState};
use crate::state::rows::condition::Condition;
use crate::state::rows::pruning::KeepReason;
use crate::state::rows::standing::{Standing, Standings};
use crate::state::rows::verification::{VerificationMode, VerificationRow, VerifiedTable};
use crate::state::rows::watermark::{Watermark, statistics_since};
use crate::state::undelivered::unverified::{self, Listed};

/// A slot that streams some of the tables.
pub(super) struct Stream {
    pub state: SlotState,
    pub verification: Option<VerificationRow>,
    /// Whether rows wait for its next implicit pass.
    pub is_awaited: bool,
}

impl Stream {
    pub(super) fn is_explicit(&self) -> bool {
        let row = self.verification.as_ref();
        row.is_some_and(|row| row.status.mode == VerificationMode::Explicit)
    }

    /// Returns the transaction id up to which passes have come on this server, or 0.
    pub(super) fn verified_before(&self) -> FullXid {
        let cursor = self.verification.as_ref().map(|row| &row.cursor);
        cursor
            .filter(|cursor| cursor.system_identifier == self.state.row.system_identifier)
            .map_or(FullXid::ZERO, |cursor| cursor.verified_before)
    }

    fn verified(&self, table: &VerifiedTable) -> Option<&VerifiedTable> {
        let row = self.verification.as_ref()?;
        row.cursor
            .table(table)
            .filter(|_| self.verified_before() > FullXid::ZERO)
    }
}

/// What the rules of all tables have in common.
pub(super) struct RuleContext<'a> {
    pub config: &'a Config,
    pub now: &'a Descriptor,
    /// The newest watermark that is old enough, and that the configured slot has confirmed.
    pub watermark: &'a Watermark,
    pub retention: Duration,
    /// When the server's statistics include every UPDATE before the watermark.
    pub counted_at: Instant,
}

/// The ids of the rows for which the command `prune` has found no record.
#[derive(Default)]
pub(super) struct AbsentIds {
    /// The rows that must be kept in any case.
    pub missing: BTreeSet<String>,
    /// The others, if the table has rows in doubt. `None` if they are too many.
    pub others: Option<BTreeSet<String>>,
}

/// SQL conditions on row `r`, for one slot.
struct SlotRules {
    name: String,
    /// The [`VerificationMode::name`] under which the slot lists rows.
    list: Option<String>,
    is_awaited: bool,
    /// Whether its passes have not reached the watermark.
    is_behind: bool,
    /// That the stream has included the row, as far as its partition shows.
    is_traced: Condition,
    /// That the row is older than the last pass.
    is_passed: Condition,
    /// That a pass has compared the row.
    is_compared: Condition,
}

pub(super) struct TableRules<'a> {
    pub table: &'a TableConfig,
    pub oid: u32,
    pub heaps: Vec<Heap>,
    /// Why none of its rows may be deleted.
    pub blocks: Vec<(KeepReason, String)>,
    /// The result of the command's own comparison, which covers [`Self::uncompared`].
    pub absent: Option<AbsentIds>,
    /// How long it took to match the entries of unpublished and missing events with their rows.
    pub scan_time: Duration,
    is_old: Condition,
    filter: Condition,
    /// That every slot has confirmed the row.
    is_confirmed: Condition,
    standings: Standings,
    /// That an UPDATE can have made the row match a row filter that it did not match when it was
    /// inserted.
    might_match_by_update: Condition,
    /// Whether only verified rows may be deleted.
    is_strict: bool,
    /// The configured slot is the first.
    slots: Vec<SlotRules>,
}

impl<'a> TableRules<'a> {
    /// `streams` are the slots that stream the table, starting with the configured one. Returns
    /// `None` for a partitioned table without partitions.
    pub(super) async fn read(
        client: &Client,
        context: &RuleContext<'_>,
        table: &'a TableConfig,
        streams: &[&Stream],
    ) -> Result<Option<Self>> {
        let heaps = Heap::of(client, table, context.now).await?;
        let Some(&Heap { root: oid, .. }) = heaps.first() else {
            return Ok(None);
        };
        let states = Vec::from_iter(streams.iter().map(|stream| stream.state.clone()));
        let names = Vec::from_iter(states.iter().map(|state| &*state.slot));
        let publications = Vec::from_iter(states.iter().map(|state| &*state.row.publication));
        let proof = DeliveryProof::new(client, &states, context.retention).await?;
        let filters = RowFilters::read(client, &publications).await?;
        let began = Instant::now();
        let standings = Standings::read(client, &names, table, oid).await?;
        let mut scan_time = began.elapsed();
        if let Some(entries) = &standings.not_streamed {
            entries.check_ids(client, &table.name()).await?;
        }
        let present = VerifiedTable::of(client, table, oid).await?;
        // The database decides, so that a command with another file cannot delete unverified rows.
        let is_strict = context.config.verify.is_some() || streams.iter().any(|s| s.is_explicit());
        // `now` has only the row filters of the configured slot's publication.
        let root = context.now.by_oid(oid);
        let is_carried = root.is_some_and(|root| states[0].row.carries(root));

        let mut blocks = Vec::new();
        let mut slots = Vec::new();
        let mut had_updates = false;
        for stream in streams {
            let verified = stream.verified(&present);
            had_updates |= verified.is_some_and(|table| table.has_updates);
            if is_strict && (verified.is_none() || !stream.is_explicit()) {
                let why = "no verification pass has covered it yet; each slot that streams it needs a worker with verify.interval";
                blocks.push((KeepReason::AwaitingVerification, why.to_owned()));
            }
            let row = stream.verification.as_ref();
            let began = Instant::now();
            // After a change of the ids, an explicit pass compares all rows again.
            if let Some(row) = row.filter(|row| !is_strict && row.status.problem().is_some())
                && unverified::has_orphan(client, &row.name, table, &standings.event).await?
            {
                let reason = KeepReason::UnmatchedEntry;
                blocks.push((reason, format!("all events: {}", reason.describe())));
            }
            scan_time += began.elapsed();
            let is_traced =
                |heap: &&Heap| is_carried && heap.is_traced(&stream.state.row, context.now);
            let traced = Vec::from_iter(heaps.iter().filter(is_traced).map(|heap| heap.oid));
            let mut covered = present.clone();
            covered.inherit(verified, FullXid::MAX);
            let is_passed = precedes(stream.verified_before());
            slots.push(SlotRules {
                name: stream.state.slot.clone(),
                is_behind: stream.verified_before() < context.watermark.xid,
                list: row.map(|row| row.name.clone()),
                is_awaited: is_strict || stream.is_awaited,
                is_traced: is_in_heaps(&traced, &heaps),
                is_compared: is_passed.and(&is_since(&covered, &heaps)),
                is_passed,
            });
        }
        blocks.dedup();
        let might_match_by_update = if !filters.has_other_columns(client, table, oid).await? {
            Condition::FALSE
        } else if had_updates || was_updated(client, oid, context.counted_at).await? {
            Condition::TRUE
        } else {
            let counted_since = statistics_since(client, &states[0].slot).await?;
            counted_since.map_or(Condition::FALSE, precedes)
        };
        Ok(Some(TableRules {
            table,
            oid,
            heaps,
            blocks,
            absent: None,
            scan_time,
            is_old: precedes(context.watermark.xid),
            filter: Condition::new(filters.condition(oid)),
            is_confirmed: proof.map_or(Condition::FALSE, |proof| precedes(proof.watermark.xid)),
            standings,
            might_match_by_update,
            is_strict,
            slots,
        }))
    }

    /// Returns whether some rows can be deleted only if their record is found.
    pub(super) fn needs_records(&self) -> bool {
        self.might_match_by_update != Condition::FALSE || self.slots[0].is_traced != Condition::TRUE
    }

    /// Returns the condition for the rows that the command compares: those that it might delete and
    /// that no pass has settled, and those that were missing.
    pub(super) fn uncompared(&self) -> Condition {
        let own = &self.slots[0];
        let is_acknowledged = self.has_standing(|standing| standing == Standing::Acknowledged);
        let is_due = self.is_old.and(&self.is_confirmed);
        let is_due = is_due.and(&!self.is_found(own)).and(&is_acknowledged);
        self.is_listed(own, Listed::Problem).or(&is_due)
    }

    /// Returns each other slot whose passes are behind and are not awaited, with the condition for the
    /// rows that may be deleted before they have reached them.
    pub(super) fn unawaited_slots(&self) -> impl Iterator<Item = (&str, Condition)> {
        let others = self.slots[1..].iter().filter(|_| self.blocks.is_empty());
        others
            .filter(|slot| slot.is_behind && !slot.is_awaited)
            .map(|slot| (&*slot.name, (!&slot.is_passed).and(&self.deletable())))
    }

    /// Returns the condition for the [`Self::old_events`] that no [`Self::reason`] keeps.
    pub(super) fn deletable(&self) -> Condition {
        self.old_events()
            .and(&Condition::new(format!("{} IS NULL", self.reason())))
    }

    /// Returns the condition for the events that are older than the retention period.
    pub(super) fn old_events(&self) -> Condition {
        self.is_old.and(&self.filter)
    }

    /// Returns an expression for the reason to keep one of the [`Self::old_events`], which is NULL if
    /// it may be deleted. [`keep_reason`] reads it.
    pub(super) fn reason(&self) -> String {
        if let Some((reason, _)) = self.blocks.first() {
            return reason_sql(*reason);
        }
        let lacks_id = Condition::new(format!("{} IS NULL", self.standings.event.id));
        let mut reasons = vec![
            when(&lacks_id, KeepReason::Undelivered),
            self.reason_of_standing(),
        ];
        let mut rules = vec![(!&self.is_confirmed, KeepReason::OtherSlot)];
        for (index, slot) in self.slots.iter().enumerate() {
            let absent = self.absent.as_ref().filter(|_| index == 0);
            rules.extend(self.rules_of(slot, absent));
        }
        rules.retain(|(condition, _)| *condition != Condition::FALSE);
        reasons.extend(rules.iter().map(|(keeps, reason)| when(keeps, *reason)));
        format!("coalesce({})", reasons.join(", "))
    }

    fn reason_of_standing(&self) -> String {
        let by_standing = Standing::VARIANTS.iter().filter_map(|&standing| {
            let reason = reason_sql(undelivered(standing)?);
            Some(format!(" WHEN {} THEN {reason}", standing as i32))
        });
        let is_repeated = self.standings.has_unpublished_entry();
        format!(
            "CASE {}{} WHEN {} THEN NULL ELSE {} END",
            self.standings.sql(Condition::TRUE.as_str()),
            String::from_iter(by_standing),
            Standing::Acknowledged as i32,
            when(&is_repeated, KeepReason::RepeatedId)
        )
    }

    /// Returns the conditions under which a slot keeps a row that it has confirmed. The first one counts.
    fn rules_of(
        &self,
        slot: &SlotRules,
        absent: Option<&AbsentIds>,
    ) -> [(Condition, KeepReason); 5] {
        let id = &self.standings.event.id;
        let has_problem = self.is_listed(slot, Listed::Problem);
        let awaits_pass = match slot.is_awaited {
            true => (!&slot.is_passed).or(&self.is_listed(slot, Listed::Unsettled)),
            false => Condition::FALSE,
        };
        let is_missing = absent.map_or(Condition::FALSE, |absent| has_id(id, &absent.missing));
        let mut is_found = self.is_found(slot);
        if let Some(others) = absent.and_then(|absent| absent.others.as_ref()) {
            is_found = is_found.or(&!has_id(id, others));
        }
        let is_streamed = self.has_standing(|standing| standing != Standing::Polled);
        let lacks_record = !is_streamed.and(&is_found);
        let is_untraced = !&slot.is_traced;
        let might_match = &self.might_match_by_update;
        [
            (has_problem, KeepReason::Unverified),
            (awaits_pass, KeepReason::AwaitingVerification),
            (is_missing, KeepReason::Unverified),
            (is_untraced.and(&lacks_record), KeepReason::Partition),
            (might_match.and(&lacks_record), KeepReason::RowFilter),
        ]
    }

    /// Returns a condition on the standing that the row has once every slot has confirmed it.
    fn has_standing(&self, is_wanted: impl Fn(Standing) -> bool) -> Condition {
        Condition::new(self.standings.any(Condition::TRUE.as_str(), is_wanted))
    }

    /// Returns the condition that a pass has compared the row, and has not listed it.
    fn is_found(&self, slot: &SlotRules) -> Condition {
        slot.is_compared.and(&!self.is_listed(slot, Listed::Any))
    }

    fn is_listed(&self, slot: &SlotRules, listed: Listed) -> Condition {
        let event = &self.standings.event;
        // Only for these entries is it harmless, or noticed, if the key of their row has changed.
        let has_key = !self.is_strict && !matches!(listed, Listed::Any);
        let key = has_key.then_some(&*event.key);
        let rows = |list: &String| Condition::new(listed.rows(list, self.oid, &event.id, key));
        slot.list.as_ref().map_or(Condition::FALSE, rows)
    }
}

/// Returns the reason to keep a row with this standing, or `None` if it is delivered.
fn undelivered(standing: Standing) -> Option<KeepReason> {
    match standing {
        Standing::Acknowledged | Standing::Polled | Standing::DeadLetter => None,
        Standing::Parked => Some(KeepReason::Parked),
        Standing::Skipped | Standing::PartialDeadLetter => Some(KeepReason::Skipped),
        Standing::NotStreamed => Some(KeepReason::NotStreamed),
        Standing::Disputed => Some(KeepReason::RepeatedId),
        Standing::Pollers | Standing::Bypassed | Standing::Unproven => {
            Some(KeepReason::Undelivered)
        }
    }
}

fn reason_sql(reason: KeepReason) -> String {
    format!("{}::integer", reason as i32)
}

fn when(condition: &Condition, reason: KeepReason) -> String {
    format!("CASE WHEN {condition} THEN {} END", reason_sql(reason))
}

/// Reads the value of [`TableRules::reason`].
pub(super) fn keep_reason(row: &Row, column: &str) -> Option<KeepReason> {
    let index: Option<i32> = row.get(column);
    index.map(|index| KeepReason::VARIANTS[index as usize])
}

/// Returns the condition that the row's transaction id is below `xid`.
fn precedes(xid: FullXid) -> Condition {
    Condition::new(is_older("r", xid))
}

/// Returns the condition that the row is in one of some of the table's heaps.
fn is_in_heaps(some: &[u32], all: &[Heap]) -> Condition {
    let oids = Vec::from_iter(some.iter().map(u32::to_string)).join(",");
    let is_in = |heap: &Heap| some.contains(&heap.oid);
    match all.iter().all(is_in) {
        true => Condition::TRUE,
        false => Condition::new(format!("r.tableoid = ANY ('{{{oids}}}'::oid[])")),
    }
}

/// Returns the condition that the row is neither older than the first pass that saw its heap, nor in
/// a backlog that was skipped.
fn is_since(table: &VerifiedTable, all: &[Heap]) -> Condition {
    let mut by_range = BTreeMap::<(FullXid, Option<FullXid>), Vec<u32>>::new();
    for heap in table.heaps.iter().filter(|heap| heap.since != FullXid::MAX) {
        let earlier = heap.earlier.iter().map(|ids| (ids.start, Some(ids.end)));
        for range in earlier.chain([(heap.since, None)]) {
            by_range.entry(range).or_default().push(heap.oid);
        }
    }
    let conditions = by_range.iter().map(|(&(since, until), oids)| {
        let is_in_range = (!precedes(since)).and(&until.map_or(Condition::TRUE, precedes));
        is_in_heaps(oids, all).and(&is_in_range)
    });
    Condition::any(&Vec::from_iter(conditions))
}

fn has_id(id: &str, ids: &BTreeSet<String>) -> Condition {
    if ids.is_empty() {
        return Condition::FALSE;
    }
    // Unlike an array, a jsonb object is searched by bisection.
    let object = BTreeMap::from_iter(ids.iter().map(|id| (id, ())));
    let object = escape_literal(&serde_json::json!(object).to_string());
    Condition::new(format!("{object}::jsonb ? {}", output(id)))
}
