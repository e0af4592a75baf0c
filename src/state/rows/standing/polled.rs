//! Finds the rows that a poller is assumed to have delivered before `cutover --after-id`. No column marks them, so
//! they are known by their id, and by being older than the cutover.

use postgres_protocol::escape::escape_literal;

use crate::config::TableConfig;
use crate::core::member::MemberType;
use crate::core::outbox_event::ColumnName;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::xid::{CYCLE, full_xid, is_older};
use crate::state::audit::CutoverDetail;
use crate::state::milestones;

/// Returns the SQL condition for those rows `r`, or `None` if the table has none that can be identified.
pub(super) async fn condition(
    client: &impl Query,
    slot: &str,
    table: &TableConfig,
    oid: u32,
) -> Result<Option<String>> {
    let cutover = milestones::cutover_after_id(client, slot, table).await?;
    let Some((
        CutoverDetail {
            column: Some(column),
            after_id: Some(last_id),
            oldest_xid,
            ..
        },
        xid,
    )) = cutover
    else {
        return Ok(None);
    };
    let Some(sql_type) = type_of(client, table, oid, &column).await? else {
        return Ok(None);
    };
    let value = MemberSql::read(client, table).await?.value(&column);
    // After a change of the column's type, the id can be invalid. That change has rewritten all rows,
    // so it does no harm if the id is converted only for an older row. `concat` keeps the planner from
    // converting it, because it is not immutable.
    let last_id = format!("(SELECT concat({})::{sql_type})", escape_literal(&last_id));
    // A row looks new once the counter has passed its transaction id again.
    let mut existed = is_older("r", xid);
    if let Some(oldest) = oldest_xid {
        existed += &format!(" OR {} >= {}", full_xid("r.xmin"), oldest + CYCLE);
    }
    Ok(Some(format!(
        "CASE WHEN ({existed}) AND {value} IS NOT NULL THEN ({value})::{sql_type} <= {last_id} END"
    )))
}

/// Returns the type of a member or a column, without the constraints of a domain. Returns `None` if
/// the column no longer exists, or if this role cannot read it.
async fn type_of(
    client: &impl Query,
    table: &TableConfig,
    oid: u32,
    name: &str,
) -> Result<Option<String>> {
    if let Some(member) = table.member(&ColumnName::new(name)) {
        let is_number = member.kind == MemberType::Bigint;
        return Ok(Some(if is_number { "bigint" } else { "text" }.to_owned()));
    }
    let sql = "SELECT format_type(coalesce(nullif(typbasetype, 0), atttypid), -1)
               FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
               WHERE attrelid = $1 AND attname::text = $2 AND has_column_privilege(attrelid, attnum, 'SELECT')";
    let what = "read the columns of the outbox table";
    client.optional(what, sql, &[&oid, &name]).await
}
