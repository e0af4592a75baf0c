//! Collects labelled lines, and leaves out what the headline has already said.

use std::fmt::Display;

use crate::config::RunbookUrl;
use crate::core::{Diagnostic, Step};
use crate::output::{problem::Fix, visible};
use crate::status::verdict::{advice::Advice, alarms::Alarm};

/// The lines below the headline.
#[derive(Default)]
pub(super) struct Screen {
    pub is_one_line: bool,
    pub runbook_url: Option<RunbookUrl>,
    pub headline: String,
    /// The steps that are numbered under the headline.
    pub headline_steps: Vec<Step>,
    pub text: String,
}

impl Screen {
    /// Returns the printable address of a section of the manual, or else its path.
    pub(super) fn runbook(&self, section: &str) -> String {
        let link = self.runbook_url.as_ref().and_then(|url| url.link(section));
        visible(link.as_deref().unwrap_or(section)).into_owned()
    }

    pub(super) fn line(&mut self, label: &str, text: impl Display) {
        self.text += &format!("{label:<10}{}\n", visible(&text.to_string()));
    }

    /// Adds a problem with its steps, unless the headline has all of that.
    pub(super) fn problem(&mut self, label: &str, problem: &Diagnostic) {
        if self.headline.contains(&problem.to_string()) {
            return;
        }
        if self.is_one_line {
            return self.line(label, problem);
        }
        self.line(label, problem.cause());
        self.text += &Fix(problem).to_string();
    }

    /// Adds an alarm with its steps and its link, unless those are under the headline.
    pub(super) fn alarm(&mut self, alarm: &Alarm) {
        let found = &alarm.diagnostic;
        if self.headline.contains(&found.to_string()) {
            return;
        }
        if found.steps() == self.headline_steps {
            return self.line("attention", found.cause());
        }
        self.problem("attention", found);
        if let Some(runbook) = alarm.runbook
            && !self.is_one_line
        {
            self.text += &format!("  runbook {}\n", self.runbook(runbook));
        }
    }

    /// Adds a line for each step that is not shown yet, and one for the link.
    pub(super) fn remaining_advice(&mut self, advice: &Advice) {
        for step in &advice.steps {
            if !self.headline.contains(step.text()) && !self.text.contains(step.text()) {
                self.line("fix", step.text());
            }
        }
        self.text += &format!("runbook   {}\n", self.runbook(advice.runbook));
    }

    /// Adds a line under the previous label.
    pub(super) fn more(&mut self, text: impl Display) {
        self.line("", text);
    }
}
