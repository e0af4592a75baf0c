//! Decides, as SQL, which rows of one table may be deleted, and why each other old row is kept.
//!
//! Two lines of defence apply for every slot that streams the table. The worker's records must show
//! that the slot has delivered the row ([`crate::state::rows::acknowledged`]), and a verification pass
//! must have compared it without an objection. A record in Kafka also settles whether the stream
//! included the row, which partitions and row filters can put in doubt.

use std::time::Duration;

use strum::VariantArray as _;
use tokio::time::Instant;
use tokio_postgres::{Client, Row};

use super::incomparable;
use crate::config::{Config, TableConfig};
use crate::error::Result;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters::{RowFilters, was_updated};
use crate::postgres::xid::FullXid;
use crate::state::rows::acknowledged::{DeliveryProof, Heap, SlotState};
use crate::state::rows::condition::Condition;
use crate::state::rows::pruning::KeepReason;
use crate::state::rows::standing::{Standing, Standings};
use crate::state::rows::verification::{VerificationRow, VerifiedTable};
use crate::state::rows::watermark::{Watermark, statistics_since};
use crate::state::undelivered::not_streamed::released::ReleasedRows;
use crate::state::undelivered::unverified::{self, Listed};
use crate::verification::judgement::{Answer, Fate, Policy, Proof, RowFacts, judge};

/// A slot that streams some of the tables.
pub(super) struct Stream {
    pub state: SlotState,
    pub verification: Option<VerificationRow>,
}

impl Stream {
    /// Returns the transaction id up to which passes have come on this server, or 0.
    pub(super) fn verified_before(&self) -> FullXid {
        let cursor = self.verification.as_ref().map(|row| &row.cursor);
        cursor
            .filter(|cursor| cursor.system_identifier == self.state.row.system_identifier)
            .map_or(FullXid::ZERO, |cursor| cursor.verified_before)
    }

    /// Returns what its passes have recorded of a table, with whichever id column.
    fn verified(&self, oid: u32) -> Option<&VerifiedTable> {
        let mut tables = self.verification.as_ref()?.cursor.tables.iter();
        tables.find(|table| table.oid == oid && self.verified_before() > FullXid::ZERO)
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
    /// Whether to assume that the command's pass would find every record, as its dry run does.
    pub assumes_pass: bool,
}

/// SQL conditions on row `r`, for one slot.
struct SlotRules {
    name: String,
    /// Whether a pass has ever begun, without which the slot lists no rows.
    has_list: bool,
    /// That the stream has included the row, as far as its partition shows.
    is_traced: Condition,
    /// That a pass has compared the row.
    is_compared: Condition,
    /// That the row can no longer be compared, and is neither listed nor released.
    is_incomparable: Condition,
    /// Whether it can have listed events by an earlier id column.
    had_other_id: bool,
}

pub(super) struct TableRules<'a> {
    pub table: &'a TableConfig,
    pub oid: u32,
    pub heaps: Vec<Heap>,
    /// Why none of its rows may be deleted.
    pub blocks: Vec<(KeepReason, String)>,
    /// How long it took to match the entries of unpublished events with their rows.
    pub scan_time: Duration,
    is_old: Condition,
    filter: Condition,
    /// That every slot has confirmed the row.
    is_confirmed: Condition,
    standings: Standings,
    /// That an UPDATE can have made the row match a row filter that it did not match when it was
    /// inserted.
    might_match_by_update: Condition,
    /// The value of `prune.verify`.
    needs_proof: bool,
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
        let standings = Standings::read_for_pruning(client, &names, table, oid).await?;
        let scan_time = began.elapsed();
        if let Some(entries) = &standings.not_streamed {
            entries.check_ids(client, &table.name()).await?;
        }
        let present = VerifiedTable::of(client, table, oid).await?;
        let needs_proof = context.config.prune.verify;
        let oids = Vec::from_iter(heaps.iter().map(|heap| heap.oid));
        // `now` has only the row filters of the configured slot's publication.
        let root = context.now.by_oid(oid);
        let is_carried = root.is_some_and(|root| states[0].row.carries(root));

        let mut blocks = Vec::new();
        let mut slots = Vec::new();
        let mut had_updates = false;
        for (index, stream) in streams.iter().enumerate() {
            let name = &stream.state.slot;
            let mut verified = stream.verified(oid);
            // The entries of another id column match no row. Its own pass compares all rows again.
            if verified.is_some_and(|table| !table.has_id_of(&present))
                && unverified::has_entries(client, name, oid).await?
            {
                verified = None;
                let why = format!(
                    "all events, because replication slot {name} lists unverified ones by another id column"
                );
                blocks.push((KeepReason::Unverified, why));
            }
            had_updates |= verified.is_some_and(|table| table.has_updates);
            let is_traced =
                |heap: &&Heap| is_carried && heap.is_traced(&stream.state.row, context.now);
            let traced = Vec::from_iter(heaps.iter().filter(is_traced).map(|heap| heap.oid));
            let mut covered = present.clone();
            covered.inherit(verified, FullXid::MAX);
            let is_passed = Condition::precedes(stream.verified_before());
            let is_incomparable =
                incomparable::unlisted_rows(client, name, verified, &standings, index == 0).await?;
            slots.push(SlotRules {
                name: name.clone(),
                has_list: stream.verification.is_some(),
                is_traced: Condition::is_in_heaps(&traced, &oids),
                is_compared: match index == 0 && context.assumes_pass {
                    true => Condition::TRUE,
                    false => is_passed.and(&covered.is_outside_backlog(&oids)),
                },
                is_incomparable,
                had_other_id: verified.is_some_and(|table| table.had_other_id),
            });
        }
        let might_match_by_update = if !filters.has_other_columns(client, table, oid).await? {
            Condition::FALSE
        } else if had_updates || was_updated(client, oid, context.counted_at).await? {
            Condition::TRUE
        } else {
            let counted_since = statistics_since(client, &states[0].slot).await?;
            counted_since.map_or(Condition::FALSE, Condition::precedes)
        };
        Ok(Some(TableRules {
            table,
            oid,
            heaps,
            blocks,
            scan_time,
            is_old: Condition::precedes(context.watermark.xid),
            filter: Condition::new(filters.condition(oid)),
            is_confirmed: proof.map_or(Condition::FALSE, |proof| {
                Condition::precedes(proof.watermark.xid)
            }),
            standings,
            might_match_by_update,
            needs_proof,
            slots,
        }))
    }

    /// Returns the slots' released entries, which are deleted together with their rows.
    pub(super) fn released(&self) -> Option<&ReleasedRows> {
        self.standings.released.as_ref()
    }

    /// Returns the other slots that have rows which only an operator can release.
    pub(super) fn others_with_incomparable_rows(&self) -> impl Iterator<Item = &str> {
        let others = self.slots[1..].iter().filter(|_| self.needs_proof);
        others
            .filter(|slot| slot.is_incomparable != Condition::FALSE)
            .map(|slot| &*slot.name)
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
        rules.extend(self.slots.iter().flat_map(|slot| self.rules_of(slot)));
        rules.retain(|(condition, _)| *condition != Condition::FALSE);
        reasons.extend(rules.iter().map(|(keeps, reason)| when(keeps, *reason)));
        format!("coalesce({})", reasons.join(", "))
    }

    fn reason_of_standing(&self) -> String {
        let by_standing = Standing::VARIANTS.iter().filter_map(|&standing| {
            let reason = reason_sql(kept_despite_record(standing)?);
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
    fn rules_of(&self, slot: &SlotRules) -> [(Condition, KeepReason); 5] {
        let mut has_problem = self.is_listed(slot, Listed::Problem);
        if slot.had_other_id {
            has_problem = has_problem.or(&self.is_listed(slot, Listed::ProblemOfKey));
        }
        let awaits_pass = (!&slot.is_compared).or(&self.is_listed(slot, Listed::Postponed));
        let is_incomparable = slot
            .is_incomparable
            .or(&self.is_listed(slot, Listed::Incomparable));
        let is_polled = self.has_standing(|standing| standing == Standing::Polled);
        // With proof, the earlier rules have kept all other rows without a record.
        let ([awaits_pass, is_incomparable], lacks_record) = match self.needs_proof {
            true => ([awaits_pass, is_incomparable], is_polled),
            false => (
                [Condition::FALSE; 2],
                is_polled.or(&awaits_pass).or(&is_incomparable),
            ),
        };
        let is_untraced = !&slot.is_traced;
        let might_match = &self.might_match_by_update;
        [
            (has_problem, KeepReason::Unverified),
            (awaits_pass, KeepReason::AwaitingVerification),
            (is_incomparable, KeepReason::Incomparable),
            (is_untraced.and(&lacks_record), KeepReason::Partition),
            (might_match.and(&lacks_record), KeepReason::RowFilter),
        ]
    }

    /// Returns a condition on the standing that the row has once every slot has confirmed it.
    fn has_standing(&self, is_wanted: impl Fn(Standing) -> bool) -> Condition {
        Condition::new(self.standings.any(Condition::TRUE.as_str(), is_wanted))
    }

    fn is_listed(&self, slot: &SlotRules, listed: Listed) -> Condition {
        let event = &self.standings.event;
        match slot.has_list {
            true => Condition::new(listed.rows(&slot.name, self.oid, &event.id, &event.key)),
            false => Condition::FALSE,
        }
    }
}

/// Returns the reason to keep a row with this standing, although a pass has had no objection to it.
fn kept_despite_record(standing: Standing) -> Option<KeepReason> {
    let answer = Answer::There(Proof::Present);
    match judge(answer, RowFacts::confirmed(standing), Policy::default()).fate {
        Fate::Delete => None,
        Fate::Keep(reason) => Some(reason),
        Fate::Report => Some(KeepReason::Unverified),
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
