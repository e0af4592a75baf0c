//! `init --start-over`: drops the slot, and then deletes the position row. In this order, an interruption
//! leaves a state that `init` accepts only with `--start-over`.

use std::time::Duration;

use postgres_protocol::escape::escape_literal;

use super::guard::{self, Cleared, Undelivered, undelivered};
use super::plan::Plan;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::state::audit::{self, StartOverDetail};
use crate::state::context::Context;
use crate::state::slot::position;

pub(super) struct StartOver {
    has_slot: bool,
    position: Option<String>,
    /// The statements that write the audit record and delete the position row. That record lets a halted
    /// worker resume, so it must not be visible before the slot is gone.
    forget: String,
}

impl StartOver {
    /// Counts and prints the events that the stream has not delivered.
    pub(super) async fn announce(ctx: &Context<'_>, plan: &Plan) -> Result<Self> {
        let (name, facts) = (ctx.slot_name(), &plan.facts);
        let Undelivered { in_slot, owed } =
            undelivered(ctx.client(), ctx.config, guard::Step::Seal).await?;
        // A slot that cannot be read is a usual reason to start over.
        let in_slot = in_slot.ok();
        if let Some(count @ 1..) = in_slot {
            outln!(
                "the replication slot has {} to discard",
                counted(count, "event")
            );
        }
        if !owed.is_empty() {
            outln!("the new replication slot takes over what the old one still owes: {owed}");
        }
        let detail = StartOverDetail {
            position: facts.row.as_ref().map(|row| row.confirmed.to_string()),
            slot_confirmed: facts
                .slot
                .as_ref()
                .and_then(|slot| Some(slot.confirmed?.to_string())),
            undelivered: in_slot,
            owed: owed.into(),
        };
        Ok(StartOver {
            has_slot: facts.slot.is_some(),
            forget: format!(
                "{};\n{}",
                audit::insert_sql(name, &detail),
                position::delete_sql(name)
            ),
            position: detail.position,
        })
    }

    pub(super) async fn run(&self, ctx: &Context<'_>) -> Result<()> {
        let cleared = Cleared::check(
            ctx.client(),
            ctx.config,
            guard::Step::GiveUp,
            Duration::ZERO,
        )
        .await?
        .map_err(|_| Error::bug("abandoned events were counted"))?;
        cleared.drop_slot().await?;
        cleared
            .commit("delete the position row", &self.forget)
            .await?;
        self.print_loss();
        Ok(())
    }

    pub(super) fn print(&self, ctx: &Context<'_>) {
        if self.has_slot {
            out_sql!(
                "SELECT pg_drop_replication_slot({});",
                escape_literal(ctx.slot_name())
            );
        }
        out_sql!("{};", self.forget);
        self.print_loss();
    }

    fn print_loss(&self) {
        outln!(
            "starting over: events after {} that have not been streamed yet will never be streamed",
            self.position.as_deref().unwrap_or("the slot's start")
        );
    }
}
