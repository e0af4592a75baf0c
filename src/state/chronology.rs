//! Determines which transaction wrote a record that can be years old.
//!
//! The 32 bits of an `xmin` repeat, so widening it against the present makes an old record seem new.
//! Each kind of record has other evidence:
//!
//! | record | evidence |
//! |---|---|
//! | an audit record | the 64-bit id in its detail: see [`Writer`] |
//! | a dead letter, or an audit record that is a copy or from an earlier release | its time, and this server's watermarks |
//! | a catalog row | a note from when a worker first saw it: see [`catalog`] |
//! | an entry of `not_streamed` | the audit record of the command that wrote it: see [`super::milestones`] |

pub(crate) mod catalog;

use std::collections::HashMap;

use super::audit::writer::Writer;
use super::rows::watermark;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::{AHEAD_MAX, CYCLE, FullXid, NEXT_XID_SQL, Xid};

/// No server is assumed to use 2^31 transaction ids in this time, which would be 25,000 a second.
const DAY_MS: i64 = 86_400_000;

/// A time in milliseconds since 1970, and the next transaction id at that time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    next: FullXid,
    at_ms: i64,
}

/// The evidence by which this server's past transaction ids get their epochs.
#[derive(Default)]
pub(crate) struct Chronology {
    present: Moment,
    /// The watermarks of all slots, oldest first.
    watermarks: Vec<Moment>,
    catalog: HashMap<Xid, FullXid>,
}

impl Chronology {
    /// Reads the evidence. There is none before `init`, or for a role without access to the watermarks.
    pub(crate) async fn read(client: &impl Query) -> Result<Self> {
        let what = "read the age of the worker's records";
        let sql = format!(
            "SELECT {NEXT_XID_SQL}, floor(extract(epoch FROM now()) * 1000)::bigint, count(*) > 0
             FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
             WHERE nspname = 'outbox_tailer' AND relname = 'watermark'
               AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')"
        );
        let (next, at_ms, is_readable): (_, _, bool) = client.one(what, &sql, &[]).await?;
        let mut chronology = Chronology {
            present: Moment { next, at_ms },
            watermarks: Vec::new(),
            catalog: HashMap::new(),
        };
        if !is_readable {
            return Ok(chronology);
        }
        // A slot has no position row while a recovery replaces it.
        let sql = "SELECT DISTINCT split_part(slot, '/', 1) FROM outbox_tailer.watermark";
        for slot in client.rows::<String>(what, sql, &[]).await? {
            for (next, at_ms) in watermark::times(client, &slot).await? {
                chronology.watermarks.push(Moment { next, at_ms });
            }
            for noted in catalog::read(client, &slot).await? {
                let known = chronology.catalog.entry(noted.xid()).or_insert(noted);
                *known = noted.min(*known);
            }
        }
        chronology.watermarks.sort();
        Ok(chronology)
    }

    /// Returns the next transaction id.
    pub(crate) fn now(&self) -> FullXid {
        self.present.next
    }

    /// Widens the id of a recent transaction, which can be the caller's own.
    pub(crate) fn recent(&self, xid: Xid) -> FullXid {
        xid.before(self.end())
    }

    /// Widens the `xmin` of a catalog row. One that no worker has seen counts as recent.
    pub(crate) fn of_catalog_row(&self, xmin: Xid) -> FullXid {
        let noted = self.catalog.get(&xmin).copied();
        noted.unwrap_or_else(|| self.recent(xmin))
    }

    /// Returns the transaction that wrote a record, or `None` if its epoch is unknown or it is a copy.
    pub(crate) fn known(&self, writer: &Writer) -> Option<FullXid> {
        let (xid, is_known) = self.date(writer);
        is_known.then_some(xid)
    }

    /// Returns the newest transaction that can have written a record.
    pub(crate) fn latest(&self, writer: &Writer) -> FullXid {
        self.date(writer).0
    }

    /// Returns [`Self::latest`], and whether no earlier transaction is possible.
    fn date(&self, writer: &Writer) -> (FullXid, bool) {
        if let Some(xid) = writer.xid {
            return (xid, true);
        }
        let is_earlier = |moment: &Moment| moment.at_ms < writer.at_ms;
        let last_earlier = self.watermarks.iter().rposition(is_earlier);
        let earlier = last_earlier.map_or(FullXid::ZERO, |at| self.watermarks[at].next);
        let later = self.watermarks.get(last_earlier.map_or(0, |at| at + 1));
        let later = later.unwrap_or(&self.present);
        // The time is that at which the record's first transaction began. An UPDATE can have followed.
        let end = self.end().min(later.next + CYCLE / 2);
        let is_known = end - earlier <= CYCLE || later.at_ms - writer.at_ms <= DAY_MS;
        (writer.xmin.before(end), is_known && !writer.is_copy)
    }

    /// Returns an id above those of all rows that the caller can see.
    fn end(&self) -> FullXid {
        self.present.next + AHEAD_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server that uses one cycle in 50 days.
    fn moment(next: i64) -> Moment {
        Moment {
            next: FullXid(next),
            at_ms: next / (CYCLE / 50_000) * (DAY_MS / 1000),
        }
    }

    fn chronology(watermarks: &[i64], next: i64) -> Chronology {
        Chronology {
            present: moment(next),
            watermarks: watermarks.iter().copied().map(moment).collect(),
            catalog: HashMap::new(),
        }
    }

    fn written_by(xid: i64) -> Writer {
        Writer {
            xmin: FullXid(xid).xid(),
            at_ms: moment(xid).at_ms,
            xid: None,
            is_copy: false,
        }
    }

    const WRITTEN: i64 = 3 * CYCLE + 700;
    const AGES: [i64; 5] = [
        1_000_000,
        CYCLE / 2 + 1,
        CYCLE - 1000,
        CYCLE + 1000,
        20 * CYCLE + 1,
    ];

    #[test]
    fn the_next_watermark_dates_a_record_at_any_age() {
        for age in AGES {
            let chronology = chronology(&[WRITTEN + 500_000], WRITTEN + age);
            let found = chronology.known(&written_by(WRITTEN));
            assert_eq!(found, Some(FullXid(WRITTEN)), "{age}");
        }
    }

    #[test]
    fn a_stored_id_needs_no_watermark() {
        let writer = Writer {
            xid: Some(FullXid(WRITTEN)),
            ..written_by(WRITTEN)
        };
        for age in AGES {
            assert_eq!(chronology(&[], WRITTEN + age).known(&writer), writer.xid);
        }
    }

    #[test]
    fn an_update_after_the_next_watermark_keeps_its_epoch() {
        let updated = WRITTEN + CYCLE / 4;
        let writer = Writer {
            xmin: FullXid(updated).xid(),
            ..written_by(WRITTEN)
        };
        let chronology = chronology(&[WRITTEN + 500_000], WRITTEN + 2 * CYCLE);
        assert_eq!(chronology.known(&writer), Some(FullXid(updated)));
    }

    #[test]
    fn distant_watermarks_date_a_record_only_if_one_epoch_fits_between_them() {
        let (writer, now) = (written_by(WRITTEN), WRITTEN + 5 * CYCLE);
        let known = |watermarks: &[i64]| chronology(watermarks, now).known(&writer);
        let (before, after) = (WRITTEN - CYCLE / 8, WRITTEN + CYCLE / 8);
        assert_eq!(known(&[before, after]), Some(FullXid(WRITTEN)));
        assert_eq!(known(&[before, after + CYCLE]), None);
        assert_eq!(known(&[after]), None);
        assert_eq!(known(&[]), None);
        let latest = chronology(&[before, after + CYCLE], now).latest(&writer);
        assert_eq!(latest, FullXid(WRITTEN + CYCLE));
    }

    #[test]
    fn a_server_in_its_first_epoch_needs_no_evidence() {
        let found = chronology(&[], CYCLE * 3 / 4).known(&written_by(700));
        assert_eq!(found, Some(FullXid(700)));
    }

    #[test]
    fn a_copy_has_no_known_age() {
        let copy = Writer {
            is_copy: true,
            ..written_by(700)
        };
        let chronology = chronology(&[800], 900);
        assert_eq!(chronology.known(&copy), None);
        assert_eq!(chronology.latest(&copy), FullXid(700));
    }

    #[test]
    fn only_a_catalog_row_without_a_note_counts_as_recent() {
        let mut chronology = chronology(&[], WRITTEN + CYCLE + 1000);
        let written = FullXid(WRITTEN);
        assert_eq!(chronology.of_catalog_row(written.xid()), written + CYCLE);
        chronology.catalog.insert(written.xid(), written);
        assert_eq!(chronology.of_catalog_row(written.xid()), written);
    }
}
