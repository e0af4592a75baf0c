//! A type together with the lookup tables that the encoder needs for it.

use super::json::{JsonScanner, JsonToken, QuotedName};
use super::types::{AvroField, AvroType};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TypeNode {
    pub definition: AvroType,
    /// The names and aliases of a record's fields, or the symbols of an enum. For a union, the
    /// names of its records if it has several.
    pub names: NameIndex,
    pub order: MemberOrder,
    /// For each field of a record, the encoding of the value that an absent member has.
    pub defaults: Vec<Option<Vec<u8>>>,
    /// For each class of token, the positions of a union's branches that might accept it, in the
    /// order of preference.
    pub candidates: Vec<Vec<usize>>,
}

impl TypeNode {
    /// Builds the tables of `definition`, except for the defaults. Its children must be in `types`.
    pub(super) fn new(definition: &AvroType, types: &[AvroType]) -> Self {
        let mut names: Vec<(&str, usize)> = Vec::new();
        let mut order = MemberOrder::default();
        let mut defaults = Vec::new();
        let mut candidates = Vec::new();
        match definition {
            AvroType::Enum { symbols, .. } => {
                names.extend(symbols.iter().map(String::as_str).zip(0..));
            }
            AvroType::Record { fields, .. } => {
                names.extend(fields.iter().map(|field| field.name.as_str()).zip(0..));
                for (at, field) in fields.iter().enumerate() {
                    names.extend(field.aliases.iter().map(|alias| (alias.as_str(), at)));
                }
                order = MemberOrder::new(fields);
                defaults.resize(fields.len(), None);
            }
            AvroType::Union(branches) => {
                for token in JsonToken::CLASSES {
                    let rank = |at: &usize| rank(&types[branches[*at]], token);
                    let fitting = (0..branches.len()).filter(|at| rank(at).is_some());
                    let mut fitting: Vec<usize> = fitting.collect();
                    fitting.sort_by_key(rank);
                    candidates.push(fitting);
                }
                for (at, branch) in branches.iter().enumerate() {
                    if let AvroType::Record { name, .. } = &types[*branch] {
                        names.push((name, at));
                    }
                }
                if names.len() == 1 {
                    names.clear();
                }
            }
            _ => {}
        }
        TypeNode {
            definition: definition.clone(),
            names: NameIndex::new(names),
            order,
            defaults,
            candidates,
        }
    }
}

/// Returns the preference for `branch` of a union for tokens like `token`; the lowest rank is tried
/// first. Exact types precede those that round, and strings precede the types that are decoded from text.
pub(super) fn rank(branch: &AvroType, token: JsonToken<'_>) -> Option<usize> {
    use AvroType as T;
    use JsonToken::{Array, Boolean, Integer, Null, Object, Plain, Real, String};
    let is_time = matches!(
        branch,
        T::Date | T::Time(_) | T::Timestamp(_) | T::LocalTimestamp(_)
    );
    let is_whole = is_time || matches!(branch, T::Int | T::Long);
    Some(match (branch, token) {
        (T::Null, Null) | (T::Boolean, Boolean(_) | Plain(_)) | (T::Array(_), Array) => 0,
        // The record with the fewest fields needs the fewest defaults.
        (T::Record { fields, .. }, Object) => fields.len(),
        (T::Map(_), Object) => usize::MAX,
        (T::String | T::Enum { .. } | T::Uuid | T::BinaryUuid(_), String(_) | Plain(_)) => 0,
        (T::Decimal { .. } | T::BigDecimal, Integer(_) | Real(_) | Plain(_)) => 0,
        (T::Decimal { .. } | T::BigDecimal, String(_)) => 1,
        (T::Double, Integer(_) | Real(_) | String(_) | Plain(_)) => 2,
        (T::Float, Integer(_) | Real(_) | String(_) | Plain(_)) => 3,
        (T::Bytes(_), String(_) | Plain(_)) => 4,
        (_, String(_)) if is_time => 0,
        (_, Integer(_) | Plain(_)) if is_whole => 0,
        (_, Real(_)) if is_whole => 4,
        _ => return None,
    })
}

/// Returns the key by which `jsonb` sorts the members of an object: shorter names come first.
#[inline]
pub(super) fn jsonb_order<T: AsRef<[u8]> + ?Sized>(name: &T) -> (usize, &[u8]) {
    (name.as_ref().len(), name.as_ref())
}

/// Maps names to positions. It is sorted as `jsonb` sorts members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NameIndex(Vec<(String, usize)>);

impl NameIndex {
    /// Builds the index. Of equal names, it keeps the first.
    fn new(mut names: Vec<(&str, usize)>) -> Self {
        names.sort_by_key(|(name, _)| jsonb_order(*name));
        names.dedup_by_key(|(name, _)| *name);
        let owned = names.into_iter().map(|(name, at)| (name.to_owned(), at));
        NameIndex(owned.collect())
    }

    pub(super) fn find(&self, name: &str) -> Option<usize> {
        let compare = |(known, _): &(String, usize)| jsonb_order(known).cmp(&jsonb_order(name));
        Some(self.0[self.0.binary_search_by(compare).ok()?].1)
    }
}

/// Predicts the next member of an object from the previous one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MemberOrder {
    /// The name of each field.
    names: Vec<Option<QuotedName>>,
    /// The first field in the order of `jsonb`, and then the successor of each field.
    in_jsonb: Vec<usize>,
}

impl MemberOrder {
    fn new(fields: &[AvroField]) -> Self {
        let mut sorted: Vec<usize> = (0..fields.len()).collect();
        sorted.sort_by_key(|at| jsonb_order(&fields[*at].name));
        let mut in_jsonb = vec![0; fields.len() + 1];
        let mut previous = 0;
        for field in sorted {
            in_jsonb[previous] = field;
            previous = field + 1;
        }
        let names = fields.iter().map(|field| QuotedName::new(&field.name));
        let names = names.collect();
        MemberOrder { names, in_jsonb }
    }

    /// Consumes the next name if it follows in the order of `jsonb` or of the schema, and returns
    /// its field. `after` is the position of the previous member's field plus one, or else zero.
    #[inline]
    pub(super) fn accept(&self, json: &mut JsonScanner<'_>, after: usize) -> Option<usize> {
        json.peek();
        let is_next = |field: &usize| match self.names.get(*field) {
            Some(Some(name)) => json.accept_name(name),
            _ => false,
        };
        [self.in_jsonb[after], after].into_iter().find(is_next)
    }
}
