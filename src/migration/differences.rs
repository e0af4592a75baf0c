//! Refuses a takeover that consumers would notice. `cutover` and the first `init` share this.

use crate::config::accept::{Acceptable, Accepted, Difference};
use crate::core::{Diagnostic, Step};
use crate::error::{Error, Result};

/// Fails with the causes and remedies of the differences that the operator has not accepted.
pub(crate) fn refuse(found: &[Difference], accepted: &Accepted) -> Result<()> {
    let open = Vec::from_iter(found.iter().filter(|it| !accepted.includes(it.name)));
    if open.is_empty() {
        return Ok(());
    }
    let causes = Vec::from_iter(open.iter().map(|it| it.diagnostic.cause()));
    let mut steps = Vec::from_iter(open.iter().flat_map(|it| it.diagnostic.steps()));
    steps.dedup_by(|a, b| a.text() == b.text());
    let options = Acceptable::options(open.iter().map(|it| it.name));
    let accept = format!("or, if consumers tolerate these differences, add {options}");
    Err(Error::usage("consumers would notice the takeover")
        .because(causes.join("; "))
        .with_steps(steps)
        .with_step(Step::new(accept).lossy()))
}

/// Fails if the pollers will not deliver some pending rows soon. No option accepts that, because the
/// cutover would wait for those rows.
pub(crate) fn refuse_stuck_rows(stuck: &[Diagnostic]) -> Result<()> {
    if stuck.is_empty() {
        return Ok(());
    }
    let causes = Vec::from_iter(stuck.iter().map(Diagnostic::cause));
    let publish =
        "or, to publish the pending rows now, whatever their age, stop the pollers and add --drain";
    Err(
        Error::usage("the cutover would hold every new event until all pending rows are delivered")
            .because(causes.join("; "))
            .with_steps(stuck.iter().flat_map(Diagnostic::steps))
            .with_step(
                Step::new(publish).giving_up("can put them behind newer events of their keys"),
            ),
    )
}

#[cfg(test)]
mod tests {
    use super::Acceptable::{MovedKeys, Records};
    use super::*;

    fn refusal(accept: &[Acceptable], accept_differences: bool) -> Option<String> {
        let finding = |it| Diagnostic::new(it).with_hint(format!("fix {it}"));
        let found = [Records.of(finding("a")), MovedKeys.of(finding("b"))];
        let accepted = Accepted {
            accept: accept.into(),
            accept_differences,
        };
        refuse(&found, &accepted).err().map(|e| e.line())
    }

    #[test]
    fn a_refusal_names_every_cause_and_remedy_before_the_options() {
        let line = refusal(&[], false).unwrap();
        let options = "--accept records --accept moved-keys";
        let places = ["a; b", "fix a", "fix b", options].map(|it| line.find(it));
        assert!(places[0].is_some() && places.is_sorted(), "{line}");
    }

    #[test]
    fn one_name_accepts_no_other_difference() {
        let line = refusal(&[Records], false).unwrap();
        assert!(line.contains("add --accept moved-keys") && !line.contains("fix a"));
        assert_eq!(refusal(&[Records, MovedKeys], false), None);
        assert_eq!(refusal(&[], true), None);
    }
}
