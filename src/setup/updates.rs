//! Turns the publication's updates on or off, as [`UpdateFacts::decide`] says.

use postgres_protocol::escape::escape_identifier;

use crate::config::{Config, TableConfig};
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::catalog::descriptor::{describe, publish_option};
use crate::postgres::catalog::updates::unsuitable_table;
use crate::postgres::{self, CouldNot, Query};
use crate::setup::existing_rows::{is_matched, restricted};
use crate::state::context::Context;
use crate::state::slot::position;
use crate::state::slot::updates::{Decision, Intent, UpdateFacts};

const CHANGE: &str = "change whether the publication includes updates";

/// Returns the decision about the updates, or fails if the command must not continue. Call this
/// before changing anything.
pub(crate) async fn require(ctx: &Context<'_>, intent: Intent) -> Result<Decision> {
    (UpdateFacts::read(ctx.client(), ctx.config, intent).await?).require()
}

/// Works like [`require`] for a slot that exists, to which the tables `added` are to be added.
pub(super) async fn require_for_slot(ctx: &Context<'_>, added: &[TableConfig]) -> Result<()> {
    let client = ctx.client();
    if !added.is_empty() {
        Switch::for_new_tables(client, &restricted(ctx.config, added.to_vec())).await?;
    }
    let facts = UpdateFacts::read(client, ctx.config, Intent::Continue).await?;
    // One streamed table of a pattern must not hold up the others, so `adjust` only warns of it.
    let named = Vec::from_iter(
        ctx.config
            .tables
            .iter()
            .filter(|it| !is_matched(it))
            .cloned(),
    );
    if facts.has_streamed() && unsuitable_table(client, &named).await?.is_none() {
        return Ok(());
    }
    facts.require().map(drop)
}

/// A change of the publication's `publish` option.
pub(super) enum Switch {
    On,
    Off(Option<Diagnostic>),
}

impl Switch {
    fn of(decision: Decision) -> Option<Self> {
        match decision {
            Decision::TurnOn => Some(Switch::On),
            Decision::TurnOff(harm) => Some(Switch::Off(harm)),
            Decision::Keep | Decision::Warn(_) | Decision::Refuse(_) => None,
        }
    }

    /// Returns the change that keeps the UPDATE statements of the tables of `config` working as they
    /// join, or fails if the user has not allowed it. It applies to a shared publication too, whose
    /// other workers then examine it.
    pub(super) async fn for_new_tables(
        client: &impl Query,
        config: &Config,
    ) -> Result<Option<Self>> {
        let facts = UpdateFacts::read(client, config, Intent::Continue).await?;
        facts.require_for_new_tables()?;
        Ok(Self::of(facts.decide()).filter(|switch| matches!(switch, Switch::Off(Some(_)))))
    }

    pub(super) fn statement(&self, config: &Config) -> String {
        format!(
            "ALTER PUBLICATION {} SET ({})",
            escape_identifier(&config.postgres.publication),
            publish_option(matches!(self, Switch::On))
        )
    }

    /// Makes the change and records it in the position row, so that no worker halts at it.
    pub(super) async fn record(&self, transaction: &impl Query, config: &Config) -> Result<()> {
        let other = postgres::connect(&config.postgres).await?;
        transaction.script(CHANGE, &self.statement(config)).await?;
        let mut recorded = position::lock_descriptor(transaction, &config.postgres.slot).await?;
        // Only another session still sees the version that was replaced. If that is not the recorded
        // one, the worker must examine it.
        if describe(&other.client, config).await?.publication != recorded.publication {
            return Err(Error::transient("the publication has just been changed")
                .with_hint("run this command again"));
        }
        recorded.publication = describe(transaction, config).await?.publication;
        position::accept(transaction, &config.postgres.slot, &recorded).await
    }

    pub(super) fn announce(&self, config: &Config) {
        let name = &config.postgres.publication;
        match self {
            Switch::On => outln!(
                "turned updates on in publication {name}: a row is published as its transaction has committed it"
            ),
            Switch::Off(why) => outln!(
                "turned updates off in publication {name}: a row is published as it was inserted, because {}",
                (why.as_ref()).map_or("postgres.updates is false", |why| why.message())
            ),
        }
    }
}

/// Switches the updates of an existing publication just before a new slot is created, whose position
/// row will record the result.
pub(super) async fn adjust_for_new_slot(ctx: &Context<'_>, decision: Decision) -> Result<()> {
    if let Some(switch) = Switch::of(decision) {
        ctx.execute(CHANGE, &switch.statement(ctx.config)).await?;
        if !ctx.dry_run {
            switch.announce(ctx.config);
        }
    }
    Ok(())
}

/// Works like [`adjust_for_new_slot`], but only restores the updates that a stream has lost, or ends
/// those that do harm.
pub(crate) async fn adjust_for_recovery(ctx: &Context<'_>) -> Result<()> {
    let facts = UpdateFacts::read(ctx.client(), ctx.config, Intent::Recover).await?;
    match facts.require()? {
        Decision::TurnOn if facts.has_streamed_without_updates() => Ok(()),
        Decision::TurnOff(None) => Ok(()),
        decision => adjust_for_new_slot(ctx, decision).await,
    }
}

/// Switches the updates of a slot that has a position row, if that is called for.
pub(super) async fn adjust(ctx: &mut Context<'_>) -> Result<()> {
    let config = ctx.config;
    let facts = UpdateFacts::read(ctx.client(), config, Intent::Continue).await?;
    let Some(switch) = Switch::of(facts.decide()) else {
        if let Some(warning) = facts.warning() {
            outln!("warning: {}", warning.without_advice_to_run("init"));
        }
        return Ok(());
    };
    if ctx.dry_run {
        out_sql!("{};", switch.statement(config));
        return Ok(());
    }
    let transaction = ctx.sql.client.transaction().await.could_not(CHANGE)?;
    switch.record(&transaction, config).await?;
    transaction.commit().await.could_not(CHANGE)?;
    switch.announce(config);
    Ok(())
}
