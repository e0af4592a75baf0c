//! Encodes JSON text in one pass, without building a tree.
//!
//! The members of an object are encoded in the order in which they arrive. If that is not the
//! order of the record's fields, as with `jsonb`, their encodings are rearranged afterwards.

use std::collections::BTreeMap;

use super::binary::{insert_count, write_bytes, write_long};
use super::failure::{EncodeFailure, Misfit};
use super::limits::{MAX_BYTES, MAX_DEPTH};
use super::node::{TypeNode, jsonb_order, rank};
use super::scalar;
use super::types::AvroType;
use crate::core::formats::json::{JsonKind, JsonScanner, JsonToken, unescaped};

type Encoded<T = ()> = Result<T, EncodeFailure>;

/// The fields of a record with more than this many count against the work limit.
const FREE_FIELDS: usize = 32;

const OBJECT: JsonToken<'_> = (JsonKind::Object, b"{");

/// A value in the text, and the type to encode it as.
#[derive(Clone, Copy)]
struct Target {
    of_type: usize,
    /// The offset of the value's first token.
    at: usize,
    /// The number of arrays and objects around the value.
    depth: usize,
}

/// The way in which an object matches a union.
#[derive(Clone, Copy)]
enum ObjectMatch {
    /// The object is a value of the branch at this position.
    Bare(usize),
    /// The object's only member names a record, and holds its value.
    Wrapped,
}

pub(super) struct Encoder<'a> {
    nodes: &'a [TypeNode],
    json: JsonScanner<'a>,
    out: &'a mut Vec<u8>,
    /// The length that `out` must not exceed.
    max_length: usize,
    /// The remaining steps, as `limits::steps_for` defines them.
    steps: &'a mut usize,
    /// Whether the text is a default from the schema, and not from an event.
    is_default: bool,
    /// The number of objects so far for which a branch had to be searched.
    searches: usize,
    /// The results of searches that contained other searches, by union and offset. An enclosing
    /// search reads the same text once for each branch, which would otherwise take exponential time.
    matches: BTreeMap<(usize, usize), Encoded<ObjectMatch>>,
    /// The searched objects that are in `out`: the union, the position of the branch, and the
    /// length of `out` after it.
    choices: Vec<(Target, usize, usize)>,
}

impl<'a> Encoder<'a> {
    /// Creates an encoder that appends to `out`, and leaves a partial value there if it fails.
    /// `text` must be within the size limit.
    pub(super) fn new(
        nodes: &'a [TypeNode],
        text: &'a [u8],
        steps: &'a mut usize,
        out: &'a mut Vec<u8>,
    ) -> Self {
        Encoder {
            nodes,
            json: JsonScanner::new(text, 0),
            max_length: out.len() + MAX_BYTES,
            out,
            steps,
            is_default: false,
            searches: 0,
            matches: BTreeMap::new(),
            choices: Vec::new(),
        }
    }

    /// Encodes the text as a JSON value. Returns the number of objects that fit several branches of a union.
    pub(super) fn json(mut self, of_type: usize) -> Encoded<u32> {
        self.value(of_type, 0)?;
        match self.json.peek() {
            Some(_) => Err(self.syntax_error()),
            None if self.is_default => Ok(0),
            None => Ok(self.count_ambiguous()),
        }
    }

    /// Tries the branches after each chosen one. This follows the encoding, so that reaching the
    /// work limit only ends the count.
    fn count_ambiguous(&mut self) -> u32 {
        let (length, mut count) = (self.out.len(), 0);
        for (union, chosen, _) in std::mem::take(&mut self.choices) {
            let candidates = self.nodes[union.of_type]
                .candidates(JsonKind::Object)
                .iter();
            for rival in candidates.skip_while(|at| **at != chosen).skip(1) {
                self.json.at = union.at + 1;
                let fits = self.branch(union, *rival, OBJECT).is_ok();
                count += u32::from(fits);
                if self.rewind(union, union.at, length).is_err() {
                    return count;
                } else if fits {
                    break;
                }
            }
        }
        count
    }

    /// Encodes the text as the default of a field. Returns whether it fits.
    pub(super) fn default(mut self, of_type: usize) -> bool {
        self.is_default = true;
        self.json(of_type).is_ok()
    }

    /// Encodes the text as one scalar that is not quoted.
    pub(super) fn plain(mut self, of_type: usize) -> Encoded {
        self.json.at = self.json.text.len();
        self.write(
            Target {
                of_type,
                at: 0,
                depth: 0,
            },
            (JsonKind::Plain, self.json.text),
        )
    }

    #[cold]
    fn failure(&self, misfit: Misfit, Target { of_type, at, .. }: Target) -> EncodeFailure {
        EncodeFailure {
            misfit,
            of_type,
            at,
            reached: self.json.at,
        }
    }

    fn syntax_error(&self) -> EncodeFailure {
        self.failure(
            Misfit::Syntax,
            Target {
                of_type: 0,
                at: self.json.at,
                depth: 0,
            },
        )
    }

    fn require(&self, condition: bool, misfit: Misfit, target: Target) -> Encoded {
        if condition {
            Ok(())
        } else {
            Err(self.failure(misfit, target))
        }
    }

    fn spend(&mut self, steps: usize, target: Target) -> Encoded {
        *self.steps = self.steps.saturating_sub(steps);
        self.require(*self.steps > 0, Misfit::TooManySteps, target)
    }

    #[inline]
    fn has_item(&mut self, close: u8, is_first: bool) -> Encoded<bool> {
        self.json
            .has_item(close, is_first)
            .ok_or_else(|| self.syntax_error())
    }

    /// Encodes the next value.
    fn value(&mut self, of_type: usize, depth: usize) -> Encoded {
        self.json.peek();
        let target = Target {
            of_type,
            at: self.json.at,
            depth,
        };
        let token = self.json.token().ok_or_else(|| self.syntax_error())?;
        self.write(target, token)?;
        self.require(self.out.len() <= self.max_length, Misfit::TooLarge, target)
    }

    /// Encodes the value whose first token has been consumed.
    #[inline(always)]
    fn write(&mut self, target: Target, token: JsonToken<'_>) -> Encoded {
        let node = &self.nodes[target.of_type];
        let written = match (&node.definition, token.0) {
            (_, JsonKind::Array | JsonKind::Object) if target.depth >= MAX_DEPTH => {
                Err(Misfit::TooDeep)
            }
            (AvroType::Union(_), _) => return self.union(target, token),
            (AvroType::Record { .. }, JsonKind::Object) => return self.record(target),
            (AvroType::Array(items), JsonKind::Array) => return self.array(target, *items),
            (AvroType::Map(values), JsonKind::Object) => return self.map(target, *values),
            _ if self.is_default => scalar::write_default(node, token, self.out),
            _ => scalar::write(node, token, self.out),
        };
        written.map_err(|misfit| self.failure(misfit, target))
    }

    fn record(&mut self, target: Target) -> Encoded {
        let node = &self.nodes[target.of_type];
        if node.children.len() > FREE_FIELDS {
            self.spend(node.children.len(), target)?;
        }
        // For each field, the range of its encoding.
        let mut ranges = vec![None; node.children.len()];
        let (mut members, mut in_place) = (0, 0);
        while self.has_item(b'}', members == 0)? {
            let name = self.json.name().ok_or_else(|| self.syntax_error())?;
            let here = Target {
                at: self.json.at,
                ..target
            };
            let field = node
                .find(&unescaped(name))
                .ok_or_else(|| self.failure(Misfit::UnknownMember, here))?;
            self.require(ranges[field].is_none(), Misfit::DuplicateMember, here)?;
            let from = self.out.len();
            self.value(node.children[field], target.depth + 1)?;
            ranges[field] = Some(from..self.out.len());
            in_place += usize::from(field == members && in_place == members);
            members += 1;
        }

        // Append the fields that are not in place yet, and move them over their first copies.
        let (end, mut moved) = (self.out.len(), 0);
        for (field, range) in ranges.into_iter().enumerate().skip(in_place) {
            match (range, &node.defaults[field]) {
                (Some(range), _) => {
                    moved += range.len();
                    self.out.extend_from_within(range);
                }
                (None, Some(default)) => {
                    self.spend(1 + default.len(), target)?;
                    self.out.extend(default);
                }
                (None, None) => return Err(self.failure(Misfit::MissingMember(field), target)),
            }
        }
        self.out.drain(end - moved..end);
        Ok(())
    }

    fn array(&mut self, target: Target, items: usize) -> Encoded {
        let (block, mut count) = (self.out.len(), 0);
        while self.has_item(b']', count == 0)? {
            self.value(items, target.depth + 1)?;
            count += 1;
        }
        self.end_block(block, count)
    }

    fn map(&mut self, target: Target, values: usize) -> Encoded {
        // For each entry, the range of its key after `block`, and the offset of its value.
        let (block, mut entries) = (self.out.len(), Vec::new());
        while self.has_item(b'}', entries.is_empty())? {
            let key = unescaped(self.json.name().ok_or_else(|| self.syntax_error())?);
            write_bytes(&key, self.out);
            let end = self.out.len() - block;
            entries.push([end - key.len(), end, self.json.at].map(|offset| offset as u32));
            self.value(values, target.depth + 1)?;
        }
        // The keys of `jsonb` are already in this order.
        let key = |[from, to, _]: &[u32; 3]| {
            jsonb_order(&self.out[block..][*from as usize..*to as usize])
        };
        entries.sort_unstable_by_key(key);
        for pair in entries.windows(2) {
            let second = Target {
                at: pair[1][2] as usize,
                ..target
            };
            self.require(
                key(&pair[0]) != key(&pair[1]),
                Misfit::DuplicateMember,
                second,
            )?;
        }
        self.end_block(block, entries.len())
    }

    /// Completes an array or a map. It is one block with all items, and then an empty block.
    fn end_block(&mut self, block: usize, count: usize) -> Encoded {
        if count > 0 {
            insert_count(block, count, self.out);
        }
        self.out.push(0);
        Ok(())
    }

    fn union(&mut self, union: Target, token: JsonToken<'_>) -> Encoded {
        let node = &self.nodes[union.of_type];
        match (node.candidates(token.0), token.0) {
            _ if self.is_default => self.first_fit(union, 0..node.children.len(), token),
            ([only], _) => self.branch(union, *only, token),
            ([_, ..], JsonKind::Object) => self.object_in_union(union),
            (candidates, _) => self.first_fit(union, candidates.iter().copied(), token),
        }
    }

    fn branch(&mut self, union: Target, position: usize, token: JsonToken<'_>) -> Encoded {
        write_long(position as i64, self.out);
        let of_type = self.nodes[union.of_type].children[position];
        self.write(Target { of_type, ..union }, token)
    }

    /// Discards the output after `length`, and returns to offset `at` of the text.
    fn rewind(&mut self, target: Target, at: usize, length: usize) -> Encoded {
        let steps = 1 + self.json.at - target.at + self.out.len() - length;
        self.json.at = at;
        self.out.truncate(length);
        while self.choices.pop_if(|(.., end)| *end > length).is_some() {}
        self.spend(steps, target)
    }

    fn first_fit(
        &mut self,
        union: Target,
        positions: impl Iterator<Item = usize>,
        token: JsonToken<'_>,
    ) -> Encoded {
        let (at, length) = (self.json.at, self.out.len());
        for position in positions {
            match self.branch(union, position, token) {
                Err(failure) if !failure.misfit.is_final() => self.rewind(union, at, length)?,
                result => return result,
            }
        }
        Err(self.failure(Misfit::Type, union))
    }

    /// Encodes an object for a union that has several records, or a record and a map.
    fn object_in_union(&mut self, union: Target) -> Encoded {
        let key = (union.of_type, union.at);
        self.searches += 1;
        if let Some(known) = self.matches.get(&key) {
            return self.object_as((*known)?, union);
        }
        let searches = self.searches;
        let result = self.search(union);
        if self.searches > searches && union.depth > 0 {
            self.matches.insert(key, result);
        }
        result.map(drop)
    }

    fn object_as(&mut self, way: ObjectMatch, union: Target) -> Encoded {
        if let ObjectMatch::Bare(position) = way {
            self.branch(union, position, OBJECT)?;
            self.choices.push((union, position, self.out.len()));
            return Ok(());
        }
        let node = &self.nodes[union.of_type];
        let Some(position) = self
            .json
            .name()
            .and_then(|name| node.find(&unescaped(name)))
        else {
            self.json.at = union.at;
            return Err(self.failure(Misfit::Type, union));
        };
        write_long(position as i64, self.out);
        self.value(node.children[position], union.depth + 1)?;
        let has_more = self.has_item(b'}', false)?;
        self.require(!has_more, Misfit::Type, union)
    }

    /// Encodes an object as the first branch that it fits: a record, a wrapped record, or a map.
    /// If it fits none, the failure is that of the branch that read the most.
    fn search(&mut self, union: Target) -> Encoded<ObjectMatch> {
        let (nodes, node) = (self.nodes, &self.nodes[union.of_type]);
        let rank_of = |at: &usize| rank(&nodes[node.children[*at]].definition, JsonKind::Object);
        let candidates = node.candidates(JsonKind::Object);
        let (records, maps) =
            candidates.split_at(candidates.partition_point(|at| rank_of(at) < Some(usize::MAX)));
        let bare = |position: &usize| ObjectMatch::Bare(*position);
        let ways = records
            .iter()
            .map(bare)
            .chain([ObjectMatch::Wrapped])
            .chain(maps.iter().map(bare));

        let (at, length) = (self.json.at, self.out.len());
        let mut closest = self.failure(Misfit::Type, union);
        for (tried, way) in ways.enumerate() {
            match self.object_as(way, union) {
                Ok(()) => {
                    if let ObjectMatch::Bare(chosen) = way {
                        let later = records.iter().skip(tried + 1);
                        for rival in later.take_while(|rival| rank_of(rival) == rank_of(&chosen)) {
                            self.reject_rival(union, chosen, *rival)?;
                        }
                    }
                    return Ok(way);
                }
                Err(failure) if failure.misfit.is_final() => return Err(failure),
                Err(failure) if failure.reached > closest.reached => closest = failure,
                Err(_) => {}
            }
            self.rewind(union, at, length)?;
        }
        Err(closest)
    }

    /// Fails if the object that was just encoded as branch `chosen` also fits branch `rival`. A guess
    /// would publish an event as the wrong type.
    fn reject_rival(&mut self, union: Target, chosen: usize, rival: usize) -> Encoded {
        let (end, length, branches) = (
            self.json.at,
            self.out.len(),
            &self.nodes[union.of_type].children,
        );
        self.json.at = union.at + 1;
        match self.branch(union, rival, OBJECT) {
            Ok(()) => {
                Err(self.failure(Misfit::Ambiguous(branches[chosen], branches[rival]), union))
            }
            Err(failure) if failure.misfit.is_final() => Err(failure),
            Err(_) => self.rewind(union, end, length),
        }
    }
}
