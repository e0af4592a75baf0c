//! Turns the publication's updates on if they are wanted and harmless, and otherwise off.

use postgres_protocol::escape::escape_identifier;

use crate::config::Config;
use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::catalog::descriptor::{describe, publish_option};
use crate::postgres::catalog::updates::{obstacle, unsuitable_table};
use crate::postgres::{self, CouldNot, Query};
use crate::state::context::Context;
use crate::state::schema;
use crate::state::slot::{position, updates};

const CHANGE: &str = "change whether the publication includes updates";

/// Whether publication `$1` includes updates. It has no row if the role does not own it, or if it
/// has other operations, which show that it also serves another consumer.
const HAS_UPDATES: &str = "SELECT pubupdate FROM pg_publication
    WHERE pubname = $1::text AND pubinsert AND NOT pubdelete AND NOT pubtruncate AND pg_has_role(pubowner, 'USAGE')";

/// A change of the publication's `publish` option.
pub(super) enum Switch {
    On,
    Off(Option<Diagnostic>),
}

impl Switch {
    /// Returns the change that the tables of `config` call for, if this slot may make it.
    pub(super) async fn find(
        client: &impl Query,
        config: &Config,
        are_wanted: bool,
    ) -> Result<Option<Self>> {
        let (slot, name) = (&config.postgres.slot, &config.postgres.publication);
        let Some(has_updates) = client.optional(CHANGE, HAS_UPDATES, &[name]).await? else {
            return Ok(None);
        };
        let is_shared =
            schema::exists(client).await? && position::is_shared(client, slot, name).await?;
        Ok(match (has_updates, obstacle(client, config).await?) {
            (false, None) if are_wanted && !is_shared => Some(Switch::On),
            // Switching back to an adopted connector needs its publication unchanged.
            (true, _) if !are_wanted && config.postgres.updates.is_none() => None,
            (true, None) if !are_wanted && !is_shared => Some(Switch::Off(None)),
            (true, why) if config.postgres.row_filter => Some(Switch::Off(why)),
            // The publication's other tables might be there for a subscriber that needs their updates.
            (true, Some(_)) => Self::for_tables(client, config).await?,
            _ => None,
        })
    }

    /// Returns the change that keeps the UPDATE statements of these tables working. It is made in a
    /// shared publication too, whose other workers then examine it.
    pub(super) async fn for_tables(client: &impl Query, config: &Config) -> Result<Option<Self>> {
        let name = &config.postgres.publication;
        if client.optional(CHANGE, HAS_UPDATES, &[name]).await? != Some(true) {
            return Ok(None);
        }
        Ok((unsuitable_table(client, config).await?).map(|why| Switch::Off(Some(why))))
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
                (why.as_ref()).map_or("postgres.updates is not true", |why| why.message())
            ),
        }
    }
}

/// Switches the updates of an existing publication just before a new slot is created, whose position
/// row will record the result.
pub(super) async fn adjust_for_new_slot(ctx: &Context<'_>, are_wanted: bool) -> Result<()> {
    if let Some(switch) = Switch::find(ctx.client(), ctx.config, are_wanted).await? {
        ctx.execute(CHANGE, &switch.statement(ctx.config)).await?;
        if !ctx.dry_run {
            switch.announce(ctx.config);
        }
    }
    Ok(())
}

/// Turns updates off if they make UPDATE statements fail. The caller records the result.
pub(crate) async fn end_if_harmful(ctx: &Context<'_>) -> Result<()> {
    let are_wanted = updates::are_wanted(ctx.client(), ctx.config).await?;
    match Switch::find(ctx.client(), ctx.config, are_wanted).await? {
        Some(Switch::Off(Some(_))) => adjust_for_new_slot(ctx, are_wanted).await,
        _ => Ok(()),
    }
}

/// Switches the updates of a slot that has a position row, if that is called for.
pub(super) async fn adjust(ctx: &mut Context<'_>) -> Result<()> {
    let config = ctx.config;
    let are_wanted = updates::are_wanted(ctx.client(), config).await?;
    let Some(switch) = Switch::find(ctx.client(), config, are_wanted).await? else {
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
