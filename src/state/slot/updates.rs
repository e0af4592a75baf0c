//! Decides whether a slot's stream has [updates](crate::core::updates), and whether a command continues if it
//! cannot have them. Every command, `check` and `status` take their answer from [`UpdateFacts::decide`].

mod decision;
mod file;

pub(crate) use decision::{Decision, UpdateFacts};
use decision::{Stream, Wish};
use file::TemporaryFile;

use crate::config::Config;
use crate::core::updates::{WaitingOptions, WaitingRows};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::slot::{database, read_slot};
use crate::postgres::catalog::updates::{PublicationUse, unsuitable_table};
use crate::state::audit::SlotOrigin;
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::schema;
use crate::state::slot::position;

/// A command's plan for the slot.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Intent {
    /// It streams from the slot if that exists, and otherwise creates it.
    Continue,
    /// It replaces the slot, after publishing the slot's events from the tables.
    Recover,
    /// It creates a slot, whatever has existed before.
    StartAnew,
    /// It takes a Debezium connector's slot over, at a position after the publication was created.
    AdoptConnector,
}

/// Returns whether the user wants updates.
pub(crate) async fn are_wanted(client: &impl Query, config: &Config) -> Result<bool> {
    Ok(wish(client, config).await? == Wish::Updates)
}

async fn wish(client: &impl Query, config: &Config) -> Result<Wish> {
    let is_adopted = config.postgres.updates.is_none()
        && schema::exists(client).await?
        && matches!(
            SlotOrigin::of(client, &config.postgres.slot).await?,
            SlotOrigin::Debezium(_)
        );
    Ok(Wish::of(config, is_adopted))
}

impl UpdateFacts {
    /// Reads the facts for a first setup by the publication's owner. Any role can read those.
    pub(crate) async fn before_setup(client: &impl Query, config: &Config) -> Result<Self> {
        Ok(Self::of_catalogs(client, config).await?.for_owner())
    }

    /// Returns the facts that the publication's owner would have read.
    pub(crate) fn for_owner(mut self) -> Self {
        if let Some(publication) = &mut self.publication {
            publication.is_owned = true;
        }
        self
    }

    pub(crate) async fn read(client: &impl Query, config: &Config, intent: Intent) -> Result<Self> {
        let (slot, name) = (&config.postgres.slot, &config.postgres.publication);
        let mut facts = Self::of_catalogs(client, config).await?;
        facts.is_shared =
            schema::exists(client).await? && position::is_shared(client, slot, name).await?;
        match intent {
            Intent::StartAnew => {}
            Intent::AdoptConnector => facts.wish = Wish::of(config, true),
            Intent::Continue | Intent::Recover => {
                facts.wish = wish(client, config).await?;
                facts.stream = match stream(client, slot, facts.publication.as_ref()).await? {
                    Stream::BacklogWithoutUpdates if intent == Intent::Recover => Stream::New,
                    stream => stream,
                };
            }
        }
        Ok(facts)
    }

    async fn of_catalogs(client: &impl Query, config: &Config) -> Result<Self> {
        Ok(UpdateFacts {
            wish: Wish::of(config, false),
            stream: Stream::New,
            has_tables: !(config.tables.is_empty() && config.patterns.is_empty()),
            has_row_filter: config.postgres.row_filter,
            unsuitable: unsuitable_table(client, &config.tables).await?,
            publication: PublicationUse::read(client, config).await?,
            is_shared: false,
        })
    }
}

async fn stream(
    client: &impl Query,
    slot: &str,
    publication: Option<&PublicationUse>,
) -> Result<Stream> {
    let Some(row) = position::read_to_migrate(client, slot).await? else {
        // Other checks report a slot of another database, and one without its publication.
        let here = database(client).await?;
        let has_backlog = publication.is_some_and(|it| !it.has_updates)
            && (read_slot(client, slot).await?).is_some_and(|it| it.database == Some(here));
        return Ok(Stream::new(has_backlog));
    };
    let had_updates = row.descriptor.has_updates();
    Ok(match Ownership::read(client, slot).await? {
        // No worker has streamed yet. The slot has events from the cutover LSN on.
        Some(cutover) if cutover.phase == OwnershipPhase::Draining && row.instance.is_none() => {
            Stream::new(!had_updates && cutover.cutover_lsn.is_some())
        }
        _ if had_updates => Stream::WithUpdates,
        _ => Stream::WithoutUpdates,
    })
}

/// Returns the holder of the rows of these tables, which holds nothing if updates are not applied.
///
/// That does not depend on the operations in `descriptor`, because the WAL is decoded with the
/// publication of its time.
pub(crate) async fn waiting_rows(
    client: &impl Query,
    config: &Config,
    descriptor: &Descriptor,
    tables: impl IntoIterator<Item = u32>,
) -> Result<WaitingRows> {
    if descriptor.has_row_filter() || !are_wanted(client, config).await? {
        return Ok(WaitingRows::default());
    }
    let options = WaitingOptions {
        buffer_bytes: config.worker.update_buffer_bytes,
        file: Box::new(TemporaryFile::default()),
        row_bytes_max: config.worker.row_bytes_max.unwrap_or(usize::MAX),
        secret: fastrand::u128(..),
    };
    Ok(WaitingRows::new(tables, options))
}
