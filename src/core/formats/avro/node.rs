//! A type together with the lookup tables that the encoder needs for it.

use strum::VariantArray;

use super::types::AvroType;
use crate::core::formats::json::JsonKind;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TypeNode {
    pub definition: AvroType,
    /// See [`AvroType::children`].
    pub children: Vec<usize>,
    /// The names and aliases of a record's fields, or the symbols of an enum, each with its position.
    /// For a union, the names of its records if it has several. They are in [`jsonb_order`].
    names: Vec<(String, usize)>,
    /// For each field of a record, the encoding of the value that an absent member has.
    pub defaults: Vec<Option<Vec<u8>>>,
    /// For each [`JsonKind`], the positions of a union's branches that might accept it, in the order
    /// of preference.
    candidates: Vec<Vec<usize>>,
}

impl TypeNode {
    /// Builds the tables of `definition`, except for the defaults. Its children must be in `types`.
    pub(super) fn new(definition: &AvroType, types: &[AvroType]) -> Self {
        let (children, mut names, mut candidates) = (definition.children(), Vec::new(), Vec::new());
        match definition {
            AvroType::Enum { symbols, .. } => names.extend(symbols.iter().cloned().zip(0..)),
            AvroType::Record { fields, .. } => {
                names.extend(fields.iter().map(|field| field.name.clone()).zip(0..));
                for (at, field) in fields.iter().enumerate() {
                    names.extend(field.aliases.iter().map(|alias| (alias.clone(), at)));
                }
            }
            AvroType::Union(branches) => {
                for kind in JsonKind::VARIANTS {
                    let rank = |at: &usize| rank(&types[branches[*at]], *kind);
                    let mut fitting =
                        Vec::from_iter((0..branches.len()).filter(|at| rank(at).is_some()));
                    fitting.sort_by_key(rank);
                    candidates.push(fitting);
                }
                for (at, branch) in branches.iter().enumerate() {
                    if let AvroType::Record { name, .. } = &types[*branch] {
                        names.push((name.clone(), at));
                    }
                }
                if names.len() == 1 {
                    names.clear();
                }
            }
            _ => {}
        }
        // Of equal names, the first is kept.
        names.sort_by(|(one, _), (other, _)| jsonb_order(one).cmp(&jsonb_order(other)));
        names.dedup_by(|(one, _), (other, _)| one == other);
        TypeNode {
            definition: definition.clone(),
            defaults: vec![None; children.len()],
            children,
            names,
            candidates,
        }
    }

    /// Returns the position of the field, symbol or branch with this name.
    pub(super) fn find(&self, name: &[u8]) -> Option<usize> {
        let at = self
            .names
            .binary_search_by_key(&jsonb_order(name), |(known, _)| jsonb_order(known));
        Some(self.names[at.ok()?].1)
    }

    /// Returns the positions of the branches to try for a value. Only a union has any.
    pub(super) fn candidates(&self, kind: JsonKind) -> &[usize] {
        self.candidates
            .get(kind as usize)
            .map_or(&[], Vec::as_slice)
    }
}

/// Returns the preference for `branch` of a union for values of `kind`; the lowest rank is tried
/// first. Exact types precede those that round, and strings precede the types that are decoded from text.
pub(super) fn rank(branch: &AvroType, kind: JsonKind) -> Option<usize> {
    use AvroType as T;
    use JsonKind::{Array, Boolean, Integer, Null, Object, Plain, Real, String};
    Some(match (branch, kind) {
        (T::Null, Null) | (T::Boolean, Boolean | Plain) | (T::Array(_), Array) => 0,
        // The record with the fewest fields needs the fewest defaults.
        (T::Record { fields, .. }, Object) => fields.len(),
        (T::Map(_), Object) => usize::MAX,
        (T::String | T::Enum { .. } | T::Uuid | T::BinaryUuid(_), String | Plain) => 0,
        (T::Decimal { .. } | T::BigDecimal, Integer | Real | Plain) => 0,
        (T::Decimal { .. } | T::BigDecimal, String) => 1,
        (T::Double, Integer | Real | String | Plain) => 2,
        (T::Float, Integer | Real | String | Plain) => 3,
        (T::Bytes(_), String | Plain) => 4,
        (_, String) if branch.is_time() => 0,
        (_, Integer | Plain) if branch.is_integer() => 0,
        (_, Real) if branch.is_integer() => 4,
        _ => return None,
    })
}

/// Returns the key by which `jsonb` sorts the members of an object: shorter names come first.
#[inline]
pub(super) fn jsonb_order<T: AsRef<[u8]> + ?Sized>(name: &T) -> (usize, &[u8]) {
    (name.as_ref().len(), name.as_ref())
}
