//! The torture test's counts and measurements, and the summary line that prints them.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::time::Duration;

use serde_json::Value;

use crate::environment::FaultKind;
use crate::support::oracle::{self, Committed, Findings, Message};
use crate::support::test_env::TestEnv;

#[derive(Default)]
pub struct Results {
    pub events: usize,
    /// How many of the events were logical messages, and how many were encoded as Avro.
    pub messages: usize,
    pub avro: usize,
    /// Logical messages that were lost in a gap, which an operator had to accept.
    pub accepted_losses: usize,
    pub lost: usize,
    pub inverted: usize,
    pub invented: usize,
    /// Published events that the database lost in a failover to a lagging standby, and how many of
    /// them no worker reported.
    pub phantoms: usize,
    pub unnamed: usize,
    /// The total duration of all rounds.
    pub seconds: f64,
    /// How often `parked --retry` was run.
    pub retries: usize,
    /// Failovers with a copied slot, and how many of them needed `recover`.
    pub copied_slots: usize,
    pub gaps: usize,
    /// How often the positions were sampled.
    pub samples: usize,
    /// The runs of `verify` that overlapped with faults and reached a result.
    pub verifications: usize,
    /// Descriptions of all other violations.
    pub broken: Vec<String>,
    pub by_kind: BTreeMap<FaultKind, FaultResults>,
}

#[derive(Default)]
pub struct FaultResults {
    pub faults: usize,
    /// The number of duplicates that each fault caused.
    pub repeats: Vec<usize>,
    /// The time from each restart to the first new message.
    pub recoveries: Vec<Duration>,
}

/// Runs `verify` at the end of a round, and returns its report whatever it has found.
pub fn final_report(env: &TestEnv) -> Value {
    let output = env.run_retrying_timeouts(&["verify", "--json", "--wait", "120"]);
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:#?}"))
}

/// Returns the ids of the committed logical messages.
pub fn emitted(env: &mut TestEnv) -> HashSet<String> {
    let rows = env.client.query("SELECT event_id::text FROM emitted", &[]);
    rows.unwrap().iter().map(|row| row.get(0)).collect()
}

impl Results {
    /// Checks that the `report` of `verify` agrees with the findings about the `rows` of a round.
    /// Logical messages are not stored, so it cannot compare them.
    fn check_report(&mut self, rows: usize, found: &Findings, report: &Value) {
        let verdicts = &report["verdicts"];
        let is_intact = found.lost.is_empty() && found.inverted.is_empty();
        let agrees = report["compared"] == rows
            && report["duplicates"] == found.duplicates
            && verdicts["missing"] == found.lost.len()
            && (verdicts["present"] == rows) == is_intact;
        if !agrees {
            self.broken.push(format!(
                "verify disagrees with {rows} rows, {} lost, {} inverted and {} duplicates: {report}",
                found.lost.len(), found.inverted.len(), found.duplicates
            ));
        }
    }

    /// Compares the records of a round with its events, and adds the findings. `emitted` has the ids
    /// of the logical messages.
    pub fn add(
        &mut self,
        committed: &Committed,
        records: &[Message],
        emitted: &HashSet<String>,
        report: &Value,
    ) -> Findings {
        let mut rows = committed.clone();
        rows.events.retain(|event| !emitted.contains(&event.id));
        let mut of_rows = records.to_vec();
        of_rows.retain(|record| !emitted.contains(&record.id()));
        self.check_report(rows.events.len(), &oracle::compare(&rows, &of_rows), report);
        let found = oracle::compare(committed, records);
        self.messages += emitted.len();
        self.events += committed.events.len();
        self.lost += found.lost.len();
        self.inverted += found.inverted.len();
        self.invented += found.spurious.len();
        for (what, ids) in [
            ("lost", &found.lost),
            ("inverted", &found.inverted),
            ("invented", &found.spurious),
        ] {
            if !ids.is_empty() {
                self.broken.push(format!(
                    "{what}: {} events, such as {:?}",
                    ids.len(),
                    &ids[..ids.len().min(3)]
                ));
            }
        }
        found
    }

    pub fn has_passed(&self) -> bool {
        self.broken.is_empty() && self.lost + self.inverted + self.invented == 0
    }

    pub fn verdict(&self) -> String {
        let Results {
            events,
            lost,
            inverted,
            invented,
            samples,
            ..
        } = self;
        let broken = self.broken.len();
        format!(
            "events={events} lost={lost} inverted={inverted} invented={invented} samples={samples} broken={broken}"
        )
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.verdict())?;
        write!(
            f,
            " events_per_s={:.0}",
            self.events as f64 / self.seconds.max(1.0)
        )?;
        write!(f, " verifications={}", self.verifications)?;
        for (name, count) in [
            ("messages", self.messages),
            ("avro", self.avro),
            ("accepted_losses", self.accepted_losses),
            ("retries", self.retries),
        ] {
            if count > 0 {
                write!(f, " {name}={count}")?;
            }
        }
        if self.copied_slots > 0 {
            write!(f, " copied_slots={} gaps={}", self.copied_slots, self.gaps)?;
        }
        if self.phantoms > 0 {
            write!(f, " phantoms={} unnamed={}", self.phantoms, self.unnamed)?;
        }
        for (kind, of) in &self.by_kind {
            let name = kind.name();
            write!(f, " {name}={}", of.faults)?;
            let repeats = sorted(&of.repeats);
            if let Some(most) = repeats.last() {
                write!(f, " {name}_repeats={}/{most}", percentile(&repeats, 50))?;
            }
            let ms = sorted(
                &of.recoveries
                    .iter()
                    .map(Duration::as_millis)
                    .collect::<Vec<_>>(),
            );
            if let Some(most) = ms.last() {
                write!(
                    f,
                    " {name}_recovery_ms={}/{}/{most}",
                    percentile(&ms, 50),
                    percentile(&ms, 95)
                )?;
            }
        }
        Ok(())
    }
}

fn sorted<T: Ord + Copy>(values: &[T]) -> Vec<T> {
    let mut values = values.to_vec();
    values.sort_unstable();
    values
}

/// Returns a percentile of sorted values.
fn percentile<T: Copy>(sorted: &[T], per_cent: usize) -> T {
    sorted[(sorted.len() * per_cent).div_ceil(100).max(1) - 1]
}
