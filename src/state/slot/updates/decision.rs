//! The rule for a publication's updates, without I/O: no stream begins without them, and none loses
//! them, unless the user has declared that every INSERT has its final values.

use crate::config::Config;
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Step, step::Role};
use crate::error::{Error, Result, declare_final_inserts};
use crate::postgres::catalog::updates::PublicationUse;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Wish {
    Updates,
    /// `postgres.updates` is false.
    Inserts,
    /// The slot was adopted from Debezium, whose consumers are used to the inserted values.
    LikeDebezium,
}

impl Wish {
    pub(super) fn of(config: &Config, is_adopted: bool) -> Self {
        match config.postgres.updates {
            Some(false) => Wish::Inserts,
            None if is_adopted => Wish::LikeDebezium,
            _ => Wish::Updates,
        }
    }
}

/// The slot's history.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Stream {
    New,
    /// It is new to the worker, but has events that PostgreSQL will decode without their updates.
    BacklogWithoutUpdates,
    WithUpdates,
    WithoutUpdates,
}

impl Stream {
    pub(super) fn new(has_backlog_without_updates: bool) -> Self {
        match has_backlog_without_updates {
            true => Stream::BacklogWithoutUpdates,
            false => Stream::New,
        }
    }
}

pub(crate) struct UpdateFacts {
    pub(super) wish: Wish,
    pub(super) stream: Stream,
    /// Whether the configuration has more than prefixes of logical decoding messages.
    pub(super) has_tables: bool,
    pub(super) has_row_filter: bool,
    /// Why an Update of an outbox table would fail, or would not identify its row.
    pub(super) unsuitable: Option<Diagnostic>,
    pub(super) publication: Option<PublicationUse>,
    /// Whether another slot of outbox-tailer uses the publication.
    pub(super) is_shared: bool,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    /// Leave the publication as it is. A new one gets no updates.
    Keep,
    /// Add updates to the publication, or create it with them.
    TurnOn,
    /// Remove them, with the reason if they do harm.
    TurnOff(Option<Diagnostic>),
    /// An existing stream continues without updates, for this reason.
    Warn(Diagnostic),
    /// Change nothing. The diagnostic has the reason, and the steps that remove it.
    Refuse(Diagnostic),
}

impl UpdateFacts {
    pub(crate) fn decide(&self) -> Decision {
        if self.wish != Wish::Updates {
            return self.decide_without_updates();
        }
        let Some(why) = self.obstacle() else {
            return match self.has_updates() {
                true => Decision::Keep,
                false => Decision::TurnOn,
            };
        };
        // Deletes or truncates show that the publication has its updates for another consumer.
        let serves_others = |it: &PublicationUse| it.has_updates && it.has_other_operations();
        match self.stream {
            _ if !self.has_tables => Decision::Keep,
            Stream::WithoutUpdates if self.has_row_filter && self.may_turn_off() => {
                Decision::TurnOff(Some(why))
            }
            Stream::WithoutUpdates => Decision::Warn(why),
            Stream::WithUpdates
                if !self.has_row_filter && self.publication.as_ref().is_some_and(serves_others) =>
            {
                Decision::Warn(why)
            }
            _ => Decision::Refuse(why),
        }
    }

    /// Returns the decision, or the error of a command that must not continue.
    pub(crate) fn require(&self) -> Result<Decision> {
        match self.decide() {
            Decision::Refuse(why) => Err(Error::usage(refusal(&why))),
            decision => Ok(decision),
        }
    }

    /// Fails if a table is unsuitable, and would join a stream that has updates or must get them.
    /// The facts must be those of the new tables alone.
    pub(crate) fn require_for_new_tables(&self) -> Result<()> {
        let has_updates = self.has_updates() || !self.has_streamed_without_updates();
        match &self.unsuitable {
            Some(why) if self.wish == Wish::Updates && has_updates && !self.has_row_filter => {
                Err(Error::usage(refusal(why)))
            }
            _ => Ok(()),
        }
    }

    /// Describes why an existing stream can lack a row's updates, although the user has not chosen that.
    pub(crate) fn warning(&self) -> Option<Diagnostic> {
        let why = match self.decide() {
            _ if !self.has_streamed() || !self.has_tables || self.wish != Wish::Updates => None,
            Decision::Warn(why) | Decision::Refuse(why) | Decision::TurnOff(Some(why)) => Some(why),
            Decision::TurnOn => Some("the publication does not include updates".into()),
            Decision::Keep | Decision::TurnOff(None) => None,
        }?;
        let mut steps = why.steps();
        let consequence = match self.stream {
            Stream::WithUpdates if !self.has_updates() => return None, // the worker halts for that
            Stream::WithUpdates => "the worker halts if a transaction inserts and updates rows",
            _ => {
                let lead = if steps.is_empty() { "run" } else { "then run" };
                steps.push(Step::with(lead, Command::tailer("init")));
                "a row is published as it was inserted, without its transaction's updates"
            }
        };
        steps.push(declare_final_inserts("restart the worker"));
        Some((Diagnostic::new(consequence).with_detail(why.message())).with_steps(steps))
    }

    /// Says how the user has chosen the inserted values, if so.
    pub(crate) fn choice(&self) -> Option<&'static str> {
        match self.wish {
            Wish::Updates => None,
            Wish::Inserts => Some("postgres.updates is false"),
            Wish::LikeDebezium => {
                Some("the replication slot was adopted from Debezium, which ignores updates too")
            }
        }
    }

    /// Returns whether a worker has been able to stream from the slot.
    pub(crate) fn has_streamed(&self) -> bool {
        matches!(self.stream, Stream::WithUpdates | Stream::WithoutUpdates)
    }

    /// Returns whether a worker has been able to stream from the slot, without updates.
    pub(crate) fn has_streamed_without_updates(&self) -> bool {
        self.stream == Stream::WithoutUpdates
    }

    fn has_updates(&self) -> bool {
        self.publication.as_ref().is_some_and(|it| it.has_updates)
    }

    fn may_turn_off(&self) -> bool {
        let is_ours = |it: &PublicationUse| it.is_owned && !it.has_other_operations();
        self.has_updates() && self.publication.as_ref().is_some_and(is_ours)
    }

    fn decide_without_updates(&self) -> Decision {
        // The publication's other tables might be there for a subscriber that needs their updates.
        let has_other_tables = (self.publication.as_ref()).is_some_and(|it| it.has_other_tables);
        match self.table_obstacle() {
            // Switching back to an adopted connector needs its publication unchanged.
            _ if self.wish == Wish::LikeDebezium || !self.may_turn_off() => Decision::Keep,
            None if self.is_shared || has_other_tables => Decision::Keep,
            harm => Decision::TurnOff(harm),
        }
    }

    fn table_obstacle(&self) -> Option<Diagnostic> {
        let filter = || {
            Diagnostic::new(
                "the publication has a row filter, which can turn a later UPDATE into an INSERT",
            )
            .with_hint("use one replication slot, whose publication has no row filter")
        };
        (self.has_row_filter.then(filter)).or_else(|| self.unsuitable.clone())
    }

    /// Says why the stream cannot have updates, and how to change that.
    fn obstacle(&self) -> Option<Diagnostic> {
        if let Some(why) = self.table_obstacle() {
            return Some(why);
        }
        if self.stream == Stream::BacklogWithoutUpdates {
            let why = "the replication slot can have events from a time when its publication did not include updates";
            let handback = Step::with(
                "during a cutover, return those events to the pollers with",
                Command::tailer("handback"),
            );
            let other = "otherwise add updates to the publication if it has only the outbox tables, and let the slot's present reader pass that change";
            return Some(Diagnostic::new(why).with_step(handback).with_hint(other));
        }
        self.publication_obstacle()
    }

    fn publication_obstacle(&self) -> Option<Diagnostic> {
        let publication = self.publication.as_ref().filter(|it| !it.has_updates)?;
        let name = quote::text(&publication.name);
        let own = Step::new(
            "give this replication slot a publication of its own, with only the outbox tables",
        );
        let by_hand = Step::run(Command::sql(&publication.add_updates())).by(Role::ObjectOwner);
        let (problem, fix) = match publication {
            it if it.has_other_tables => ("is not limited to the outbox tables", own),
            _ if self.is_shared => ("another replication slot uses it", own),
            it if it.has_other_operations() => ("publishes other changes than inserts", by_hand),
            it if !it.is_owned => ("belongs to another role", by_hand),
            _ => return None,
        };
        let why = format!("publication {name} does not include updates, and {problem}");
        Some(Diagnostic::new(why).with_step(fix))
    }
}

/// Adds the consequence to an obstacle, and the other way to continue.
fn refusal(why: &Diagnostic) -> Diagnostic {
    Diagnostic::new("rows would be published without the updates of their transactions")
        .with_detail(why.message())
        .with_steps(why.steps())
        .with_step(declare_final_inserts("run this command again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAMS: [Stream; 4] = [
        Stream::New,
        Stream::BacklogWithoutUpdates,
        Stream::WithUpdates,
        Stream::WithoutUpdates,
    ];

    /// Returns the facts in which each bit of `bits` sets one of the flags.
    fn facts(wish: Wish, stream: Stream, bits: u32) -> UpdateFacts {
        let [
            exists,
            has_updates,
            has_deletes,
            is_owned,
            has_other_tables,
            is_shared,
            has_row_filter,
            is_keyless,
        ] = std::array::from_fn(|bit| bits & (1 << bit) != 0);
        UpdateFacts {
            wish,
            stream,
            has_tables: true,
            has_row_filter,
            unsuitable: is_keyless
                .then(|| Diagnostic::new("table t has no primary key").with_hint("add one")),
            publication: exists.then(|| PublicationUse {
                name: "p".to_owned(),
                has_updates,
                has_deletes,
                has_truncates: false,
                is_owned,
                has_other_tables,
            }),
            is_shared,
        }
    }

    fn all(wish: Wish) -> impl Iterator<Item = UpdateFacts> {
        (STREAMS.into_iter())
            .flat_map(move |stream| (0..256).map(move |bits| facts(wish, stream, bits)))
    }

    #[test]
    fn without_the_setting_no_stream_begins_without_updates_or_loses_them() {
        for facts in all(Wish::Updates).filter(|it| it.stream != Stream::WithoutUpdates) {
            match facts.decide() {
                Decision::Keep => assert!(facts.has_updates() && facts.table_obstacle().is_none()),
                Decision::Warn(_) => assert!(facts.has_updates() && facts.has_streamed()),
                Decision::TurnOff(_) => panic!("{:?} loses its updates", facts.stream),
                Decision::TurnOn => assert_ne!(facts.stream, Stream::BacklogWithoutUpdates),
                Decision::Refuse(why) => assert!(!why.steps().is_empty()),
            }
        }
    }

    #[test]
    fn updates_are_turned_on_only_where_no_statement_can_fail() {
        for facts in all(Wish::Updates).filter(|it| it.decide() == Decision::TurnOn) {
            assert!(facts.unsuitable.is_none() && !facts.has_row_filter);
            assert!(
                facts
                    .publication
                    .is_none_or(|it| it.is_owned && !it.has_other_tables)
            );
        }
    }

    #[test]
    fn a_stream_without_updates_is_never_refused_but_has_a_warning() {
        for facts in all(Wish::Updates).filter(|it| it.stream == Stream::WithoutUpdates) {
            assert!(facts.require().is_ok());
            assert_eq!(facts.warning().is_none(), facts.decide() == Decision::Keep);
        }
    }

    #[test]
    fn a_user_who_has_chosen_the_inserted_values_is_neither_refused_nor_warned() {
        for facts in all(Wish::Inserts).chain(all(Wish::LikeDebezium)) {
            assert!(matches!(
                facts.decide(),
                Decision::Keep | Decision::TurnOff(_)
            ));
            assert!(facts.warning().is_none() && facts.require_for_new_tables().is_ok());
        }
        assert!(all(Wish::LikeDebezium).all(|it| it.decide() == Decision::Keep));
    }

    #[test]
    fn the_split_of_a_slot_is_refused_for_its_row_filter() {
        let split = facts(Wish::Updates, Stream::BacklogWithoutUpdates, 0b100_1001);
        let refusal = split.require().unwrap_err().line();
        assert!(
            refusal.contains("has a row filter") && !refusal.contains("add updates"),
            "{refusal}"
        );
    }

    #[test]
    fn a_refusal_has_both_ways_to_continue() {
        let of_another_role = facts(Wish::Updates, Stream::New, 1);
        assert_eq!(
            of_another_role.require().unwrap_err().line(),
            "rows would be published without the updates of their transactions: \
             publication p does not include updates, and belongs to another role; \
             run `ALTER PUBLICATION \"p\" SET (publish = 'insert, update');`; \
             or, if every INSERT has its final values, set postgres.updates = false and run this command again, \
             which publishes each row as it was inserted"
        );
    }
}
