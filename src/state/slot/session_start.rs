//! Notes what verification must know about a session that has taken the slot: which rows it is the first to
//! publish, and with which settings.

use super::mappings::Mappings;
use super::position::{PositionRow, destinations};
use crate::config::Config;
use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::Xid;
use crate::state::rows::ages::{self, RowAges};

/// Records the start of a session with this `epoch`, which streams from the LSN `from`. `row` is the position
/// row as the previous worker has left it.
///
/// Returns the ages that the session must keep current.
pub(crate) async fn note_start(
    client: &impl Query,
    config: &Config,
    row: &PositionRow,
    from: Lsn,
    epoch: i64,
) -> Result<RowAges> {
    let slot = &config.postgres.slot;
    let mut ages = RowAges::read(client, slot, row).await?;
    let next = ages::next_xid(client).await?;
    let written_by = row.written_by.as_ref().and_then(|xid| xid.parse().ok());
    // With exactly-once delivery, the previous worker can have published beyond the position row.
    let published_before = match written_by.filter(|_| from <= row.confirmed) {
        Some(xid) => Xid(xid).before(next),
        None => {
            ages.distrust_before(next);
            next
        }
    };
    destinations::note_start(client, config, published_before).await?;
    let mappings = Mappings::read(client, config, row).await?;
    mappings.store(client, slot, published_before).await?;
    ages.start(epoch, published_before);
    ages.store(client, slot).await?;
    Ok(ages)
}
