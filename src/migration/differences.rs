//! Refuses a takeover that consumers would notice. `cutover` and the first `init` share this.

use crate::core::{Diagnostic, Step};
use crate::error::{Error, Result};
use crate::postgres::catalog::delayed;
use crate::predecessor::TakeoverReport;
use crate::state::context::Context;

/// Returns the differences that show before a slot exists: other records, and rows that are meant
/// for later.
pub(crate) async fn before_takeover(
    ctx: &Context<'_>,
    report: &TakeoverReport,
) -> Result<Vec<Diagnostic>> {
    let mut found = Vec::from_iter(report.noticed.clone());
    found.extend(
        delayed::Signs::read(ctx.client(), ctx.config)
            .await?
            .warnings,
    );
    Ok(found)
}

/// Fails with the causes and remedies of all differences, unless the operator has accepted them.
pub(crate) fn refuse(found: &[Diagnostic], is_accepted: bool) -> Result<()> {
    if found.is_empty() || is_accepted {
        return Ok(());
    }
    let causes = Vec::from_iter(found.iter().map(Diagnostic::cause));
    let accept = "or, if consumers tolerate these differences, add --accept-differences";
    Err(Error::usage("consumers would notice the takeover")
        .because(causes.join("; "))
        .with_steps(found.iter().flat_map(Diagnostic::steps))
        .with_step(Step::new(accept).lossy()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_every_cause_and_remedy_before_the_option() {
        let found = ["a", "b"].map(|it| Diagnostic::new(it).with_hint(format!("fix {it}")));
        assert!(refuse(&[], false).is_ok() && refuse(&found, true).is_ok());
        let line = refuse(&found, false).unwrap_err().line();
        let places = ["a; b", "fix a", "fix b", "--accept-differences"].map(|it| line.find(it));
        assert!(places[0].is_some() && places.is_sorted(), "{line}");
    }
}
