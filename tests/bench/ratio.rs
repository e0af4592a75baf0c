//! Compares two contenders round by round, because the machine's speed changes more between rounds
//! than the contenders differ.

use std::fmt;

use crate::figures::{Figure, Measure};

/// Ratios in this range show no difference that matters.
pub const NOISE: (f64, f64) = (0.8, 1.25);

/// The geometric mean of the ratios of neighbouring rounds, with its 95 % confidence interval.
#[derive(Debug, Clone, Copy)]
pub struct Ratio {
    pub mean: f64,
    /// One round gives no interval.
    interval: Option<(f64, f64)>,
}

impl Ratio {
    /// Divides each round of `own` by the same round of `other`, if that was fair. Returns `None` if one lacks the measure.
    pub fn of(own: &Figure, other: &Figure, measure: Measure) -> Option<Self> {
        let pairs = own.each_round.iter().zip(&other.each_round);
        let pairs = pairs.filter(|(_, other)| !other.is_unfair());
        let ratios = pairs.map(|(own, other)| Some(measure(own)? / measure(other)?));
        Self::of_pairs(&ratios.collect::<Option<Vec<f64>>>()?)
    }

    pub fn of_pairs(ratios: &[f64]) -> Option<Self> {
        let degrees = ratios.len().checked_sub(1)?;
        let count = ratios.len() as f64;
        let logarithms = ratios.iter().map(|ratio| ratio.ln());
        let mean = logarithms.clone().sum::<f64>() / count;
        let squares: f64 = logarithms.map(|one| (one - mean).powi(2)).sum();
        let interval = (degrees > 0).then(|| {
            let margin = student_t(degrees) * (squares / degrees as f64 / count).sqrt();
            ((mean - margin).exp(), (mean + margin).exp())
        });
        Some(Ratio {
            mean: mean.exp(),
            interval,
        })
    }

    /// Formats the ratio for a table of the manual.
    pub fn cell(self) -> String {
        let tie = if self.is_tie() { ", a tie" } else { "" };
        format!("{self}{tie}")
    }

    /// Returns whether the difference is small, or the rounds do not establish it.
    pub fn is_tie(self) -> bool {
        let includes_one = |(low, high)| (low..=high).contains(&1.0);
        (NOISE.0..=NOISE.1).contains(&self.mean) || self.interval.is_none_or(includes_one)
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.interval {
            Some((low, high)) => write!(f, "{:.2} ({low:.2} to {high:.2})", self.mean),
            None => write!(f, "{:.2}", self.mean),
        }
    }
}

/// Returns the 97.5th percentile of Student's t distribution. The formula for more than four degrees
/// of freedom errs by under 1 %.
fn student_t(degrees: usize) -> f64 {
    match degrees {
        1 => 12.71,
        2 => 4.30,
        3 => 3.18,
        4 => 2.78,
        _ => 1.96 + 2.4 / (degrees as f64 - 1.1),
    }
}
