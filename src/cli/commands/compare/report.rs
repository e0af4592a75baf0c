//! The result of `compare`, as text and as JSON.

use std::fmt;

use serde::Serialize;
use serde_json::{Value, json};

use crate::config::accept::Acceptable;
use crate::core::{Step, quote::visible};
use crate::migration::steps::describe;
use crate::output::Report;
use crate::output::problem::Steps;
use crate::predecessor::{Account, PollerKind, Survey};

/// The exit codes if consumers would notice a difference, and if that is not known.
const DIFFERENT: u8 = 3;
const INCOMPLETE: u8 = 6;

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Equal,
    Minor,
    Different,
    NotCompared,
}

/// A kind that the poller might be of, and the steps for it.
#[derive(Serialize)]
pub(super) struct Alternative {
    pub poller: PollerKind,
    pub steps: Vec<Step>,
}

#[derive(Serialize)]
pub(super) struct CompareReport {
    verdict: Verdict,
    topics: Vec<String>,
    records: usize,
    compared: usize,
    differences: Vec<Value>,
    rows_without_record: Value,
    pub account: Account,
    keys_move: bool,
    /// The text of a new configuration.
    pub configuration: Option<String>,
    pub written_to: Option<String>,
    /// The lines to add to an existing one.
    suggested_settings: Vec<String>,
    pub poller: Option<PollerKind>,
    pub steps: Vec<Step>,
    /// The steps that follow `steps` if `poller` is not known.
    pub alternatives: Vec<Alternative>,
    /// The decisions that the user must make.
    pub choices: Vec<String>,
    /// The lines of the comparison.
    pub messages: Vec<String>,
    /// The number of `choices` that `--accept other-rows` settles.
    #[serde(skip)]
    other_rows: usize,
    /// Whether an open setting might be the cause of a difference.
    #[serde(skip)]
    has_open_settings: bool,
    /// Whether `steps` only lead to another comparison.
    #[serde(skip)]
    withholds_takeover: bool,
}

impl CompareReport {
    pub(super) fn new(survey: &Survey) -> Self {
        let Survey {
            comparison, report, ..
        } = survey;
        let (other_rows, noticed): (Vec<_>, Vec<_>) =
            (report.differences.iter()).partition(|it| it.name == Acceptable::OtherRows);
        let other_rows = other_rows.iter().map(|it| it.diagnostic.to_string());
        let verdict = if comparison.compared() == 0 {
            Verdict::NotCompared
        } else if comparison.is_noticeable() || !noticed.is_empty() {
            Verdict::Different
        } else if comparison.differences.is_empty() {
            Verdict::Equal
        } else {
            Verdict::Minor
        };
        let differences = comparison.shown().map(|(kind, found)| {
            json!({
                "kind": <&str>::from(kind),
                "description": kind.describe(found.records),
                "minor": kind.is_minor(),
                "records": found.records,
                "before": found.example[0],
                "after": found.example[1],
                "members": found.members,
            })
        });
        let uncompared = (comparison.uncompared.iter()).map(|rows| {
            format!(
                "some kinds of rows of {} were not compared; check their records yourself",
                rows.table
            )
        });
        CompareReport {
            verdict,
            topics: comparison.topics().cloned().collect(),
            records: comparison.sampled(),
            compared: comparison.compared(),
            differences: differences.collect(),
            rows_without_record: json!(comparison.unrecorded),
            account: Account::default(),
            keys_move: report.keys_move,
            configuration: None,
            written_to: None,
            suggested_settings: report.settings.clone(),
            poller: None,
            steps: Vec::new(),
            alternatives: Vec::new(),
            choices: [
                &survey.choices[..],
                &Vec::from_iter(uncompared.chain(other_rows)),
            ]
            .concat(),
            messages: report.lines.clone(),
            other_rows: report.differences.len() - noticed.len(),
            has_open_settings: !survey.choices.is_empty(),
            withholds_takeover: false,
        }
    }

    /// Notes a difference that the takeover refuses, although the records do not show it.
    pub(super) fn add_difference(&mut self) {
        if self.verdict != Verdict::NotCompared {
            self.verdict = Verdict::Different;
        }
    }

    /// Returns whether anything is open that has no name of its own for `--accept`.
    pub(super) fn has_open_choices(&self) -> bool {
        self.verdict == Verdict::NotCompared || self.choices.len() > self.other_rows
    }

    /// Replaces the steps of the takeover with the two ways to get them. `options` accept what is open.
    pub(super) fn withhold_steps(&mut self, options: &str) {
        let resolve = match self.verdict {
            Verdict::NotCompared => "run this command again while the poller publishes events",
            _ => {
                "resolve the warnings and open choices in the configuration, and compare that file, with --config and without --table"
            }
        };
        let accept = format!(
            "or, if you have checked that consumers tolerate all of that, add {options} to print the steps"
        );
        self.steps = vec![Step::new(resolve), Step::new(accept).lossy()];
        self.withholds_takeover = true;
    }

    fn headline(&self) -> &'static str {
        match (self.exit_code(), self.verdict) {
            (0, _) => "READY: found nothing that keeps the worker from taking over",
            (DIFFERENT, _) => "DIFFERENT: consumers would notice the takeover",
            (_, Verdict::NotCompared) => "INCOMPLETE: no record was compared",
            _ => "INCOMPLETE: a choice is open",
        }
    }
}

impl Report for CompareReport {
    fn exit_code(&self) -> u8 {
        match self.verdict {
            Verdict::Different if !self.has_open_settings => DIFFERENT,
            Verdict::Equal | Verdict::Minor if self.choices.is_empty() => 0,
            _ => INCOMPLETE,
        }
    }
}

impl fmt::Display for CompareReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.headline())?;
        writeln!(f, "{}", self.account)?;
        for line in &self.messages {
            writeln!(f, "{}", visible(line))?;
        }
        for choice in &self.choices {
            writeln!(f, "open: {}", visible(choice))?;
        }
        writeln!(f)?;
        if let Some(configuration) = &self.configuration {
            writeln!(f, "{configuration}")?;
        }
        if let Some(file) = &self.written_to {
            writeln!(
                f,
                "wrote this configuration to {}, with comments on production",
                visible(file)
            )?;
        }
        let purpose = match self.withholds_takeover {
            true => "before the steps of a takeover",
            false => "to take over",
        };
        match &self.poller {
            Some(kind) => writeln!(f, "the poller {}; {purpose}:", describe(kind))?,
            None => writeln!(f, "{purpose}:")?,
        }
        write!(f, "{}", Steps(&self.steps, 1))?;
        for Alternative { poller, steps } in &self.alternatives {
            writeln!(f, "if the poller {}:", describe(poller))?;
            write!(f, "{}", Steps(steps, self.steps.len() + 1))?;
        }
        Ok(())
    }
}
