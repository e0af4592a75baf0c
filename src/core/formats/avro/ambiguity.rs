//! Finds the branches of a union that one JSON object can fit.

use std::collections::BTreeSet;

use strum::VariantArray;

use super::failure::describe;
use super::node::{TypeNode, rank};
use super::types::AvroType::{Double, Enum, Float, Map, Record, Union};
use crate::core::formats::json::JsonKind;

/// The maximum number of pairs that are reported.
const MAX_PAIRS: usize = 5;
/// The search ends after this many comparisons.
const MAX_STEPS: usize = 1 << 20;
/// Objects that are nested more deeply are assumed to fit both types.
const MAX_LEVELS: usize = 4;

/// Describes the pairs of branches that can be confused. If `skips_root` is set, a union at the root is not examined.
pub(super) fn confusable(nodes: &[TypeNode], skips_root: bool) -> Vec<String> {
    let mut search = OverlapSearch { nodes, steps: 0 };
    let (mut pairs, mut seen, mut pending) = (BTreeSet::new(), BTreeSet::new(), vec![0]);
    while let Some(at) = pending.pop() {
        let node = &nodes[at];
        pending.extend(node.children.iter().filter(|child| seen.insert(**child)));
        let objects = if at == 0 && skips_root {
            &[]
        } else {
            node.candidates(JsonKind::Object)
        };
        for (tried, one) in objects.iter().enumerate() {
            for other in &objects[tried + 1..] {
                if search.steps > MAX_STEPS || pairs.len() == MAX_PAIRS {
                    break;
                }
                let pair = [node.children[*one], node.children[*other]];
                if search.overlap(pair[0], pair[1], 0) {
                    pairs.insert(pair.map(|at| describe(at, nodes)).join(" and "));
                }
            }
        }
    }
    Vec::from_iter(pairs)
}

struct OverlapSearch<'a> {
    nodes: &'a [TypeNode],
    steps: usize,
}

impl OverlapSearch<'_> {
    /// Returns whether some JSON value might fit both types.
    fn overlap(&mut self, one: usize, other: usize, level: usize) -> bool {
        let nodes = self.nodes;
        self.steps += 1;
        match (&nodes[one].definition, &nodes[other].definition) {
            _ if self.steps > MAX_STEPS => false,
            _ if level > MAX_LEVELS => true,
            (Union(branches), _) => branches.iter().any(|at| self.overlap(*at, other, level)),
            (_, Union(_)) | (Map(_), Record { .. }) => self.overlap(other, one, level),
            (Record { .. }, Map(_)) => self.takes_required(other, one, level),
            (Record { .. }, Record { .. }) => {
                self.takes_required(other, one, level) && self.takes_required(one, other, level)
            }
            (Enum { symbols, .. }, Enum { .. }) => {
                self.steps += symbols.len();
                (symbols.iter()).any(|symbol| nodes[other].find(symbol.as_bytes()).is_some())
            }
            // The names of non-finite numbers are not counted as strings.
            (one, other) => JsonKind::VARIANTS.iter().any(|&kind| {
                let takes = |of| {
                    rank(of, kind).is_some()
                        && !(kind == JsonKind::String && matches!(of, Float | Double))
                };
                kind != JsonKind::Plain && takes(one) && takes(other)
            }),
        }
    }

    /// Returns whether the record or map `taker` accepts every member that `record` requires.
    fn takes_required(&mut self, taker: usize, record: usize, level: usize) -> bool {
        let (taker, record) = (&self.nodes[taker], &self.nodes[record]);
        let Record { fields, .. } = &record.definition else {
            return false;
        };
        self.steps += fields.len();
        let fields = fields.iter().zip(&record.defaults);
        let mut required = fields.filter(|(_, default)| default.is_none());
        required.all(|(field, _)| {
            let mut names = std::iter::once(&field.name).chain(&field.aliases);
            let position = match taker.definition {
                Map(_) => Some(0),
                _ => names.find_map(|name| taker.find(name.as_bytes())),
            };
            position.is_some_and(|at| self.overlap(field.of_type, taker.children[at], level + 1))
        })
    }
}
