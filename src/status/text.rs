//! Renders the status as text: first the verdict, the lag and what needs attention, and then the details.

mod details;
mod overview;
mod screen;

use self::screen::Screen;
use super::facts::Facts;
use super::verdict::Verdict;
use super::verdict::headline::StatusLevel::{self, Fine, Incomplete, Lagging, Waiting};
use crate::config::manual_location;
use crate::core::Diagnostic;
use crate::output::problem::{Fix, Problem};
use crate::output::visible;

#[derive(Clone, Copy, Default)]
pub(crate) struct Style {
    /// Whether the first word has a terminal's color codes.
    pub is_colored: bool,
    /// Whether each problem stays on one line, for a program that collects the output.
    pub is_one_line: bool,
}

/// Returns the text, in which hidden characters of the data are escaped.
pub(crate) fn render(facts: &Facts<'_>, verdict: &Verdict, style: Style) -> String {
    let mut screen = Screen {
        is_one_line: style.is_one_line,
        runbook_url: facts.config.observe.runbook_url.clone(),
        ..Screen::default()
    };
    let word = first_word(verdict.level, style);
    let head = head(verdict, &mut screen);
    overview::show(facts, verdict, &mut screen);
    if let Some(advice) = &verdict.advice
        && style.is_one_line
    {
        screen.remaining_advice(advice);
    }
    if !screen.text.is_empty() {
        screen.text.push('\n');
    }
    screen.text += "Details\n";
    details::show(facts, &mut screen);
    let sections = verdict.alarms.iter().filter_map(|alarm| alarm.runbook);
    let mut sections = sections.chain(verdict.advice.as_ref().map(|advice| advice.runbook));
    if sections.any(|section| facts.config.observe.runbook_link(Some(section)).is_none()) {
        screen.line("manual", format!("docs/ is in {}", manual_location()));
    }
    format!("{word}: {head}\n{}", screen.text)
}

fn first_word(level: StatusLevel, style: Style) -> String {
    if !style.is_colored {
        return level.word();
    }
    let color = match level {
        Fine => 32,
        Incomplete | Waiting | Lagging => 33,
        _ => 31,
    };
    format!("\x1b[1;{color}m{}\x1b[0m", level.word())
}

/// Returns the headline with its steps, and records them so that `screen` does not repeat them.
fn head(verdict: &Verdict, screen: &mut Screen) -> String {
    if let Some(failure) = &verdict.failure
        && !screen.is_one_line
    {
        screen.headline = failure.diagnostic.to_string();
        let problem = Problem {
            diagnostic: failure
                .diagnostic
                .clone()
                .with_steps(failure.fallback_step()),
            effect: failure.effect.clone(),
            runbook: failure.runbook.map(|section| screen.runbook(section)),
        };
        return format!("{}{problem}", failure.lead);
    }
    screen.headline.clone_from(&verdict.line);
    let mut head = format!("{}\n", visible(&verdict.line));
    if let Some(advice) = &verdict.advice
        && !screen.is_one_line
    {
        let fix = Diagnostic::default().with_steps(advice.steps.clone());
        let runbook = screen.runbook(advice.runbook);
        head += &format!("{}  runbook {runbook}\n", Fix(&fix));
        screen.headline_steps.clone_from(&advice.steps);
    }
    head
}
