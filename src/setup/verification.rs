//! Turns continuous verification on or off in the database, as the configuration says.

use serde_json::json;

use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::output::outln;
use crate::setup::init::Init;
use crate::state::audit::AuditAction;
use crate::state::{schema, verification};

impl Init<'_> {
    /// Fails if turning verification off would let `prune` delete rows that could not be verified.
    pub(crate) async fn validate_verification(&self) -> Result<()> {
        let problem = self
            .verification()
            .await?
            .and_then(|row| row.status.problem());
        match problem {
            Some(problem) if self.config.verify.is_none() => Err(Error::usage(
                Diagnostic::new("cannot turn continuous verification off")
                    .with_detail(format!("the configuration has no verify.interval, but {}", problem.message()))
                    .with_hint("set verify.interval, or resolve the events that `outbox-tailer unverified` lists"),
            )),
            _ => Ok(()),
        }
    }

    pub(crate) async fn set_up_verification(&self) -> Result<()> {
        let slot = self.slot_name();
        let (statements, done) = match (self.config.verify, self.verification().await?) {
            (Some(_), None) => (
                verification::insert_sql(slot),
                "on; prune now deletes only verified rows",
            ),
            (None, Some(row)) => {
                let detail = json!({ "compared_events": row.status.compared_events });
                let audit = AuditAction::StopVerifying.insert_sql(slot, Some(&detail));
                (
                    format!("{};\n{audit}", verification::delete_sql(slot)),
                    "off, because the configuration has no verify.interval",
                )
            }
            _ => return Ok(()),
        };
        let what = "could not write to outbox_tailer.verification";
        self.execute(&self.sql.client, what, &statements).await?;
        if !self.args.dry_run {
            outln!("turned continuous verification {done}");
        }
        Ok(())
    }

    async fn verification(&self) -> Result<Option<verification::VerificationRow>> {
        if !schema::exists(&self.sql.client).await? {
            return Ok(None);
        }
        verification::read(&self.sql.client, self.slot_name()).await
    }
}
