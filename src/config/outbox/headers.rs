//! The entries of `headers` and of `envelope`, which have most keys in common.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::maps;
use super::members::Names;
use crate::config::validation::{reject_if, reject_with_hint, usage_error, within};
use crate::core::convert::Rfc3339;
use crate::core::outbox_config::Header;
use crate::error::Result;

/// A header, or a field of the envelope.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct HeaderKeys {
    name: String,
    column: Option<Names>,
    value: Option<String>,
    map: Option<BTreeMap<String, String>>,
    default: Option<String>,
    spread: bool,
    span_context: bool,
    base64: bool,
    pub json: bool,
    rfc3339: bool,
    digits: Option<u32>,
    utc: Option<Utc>,
}

#[derive(Deserialize, PartialEq)]
enum Utc {
    Z,
    #[serde(rename = "+00:00")]
    NumericOffset,
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = r#"expected a name, or { name = "data", json = true }"#
)]
pub(super) enum EnvelopePayload {
    Name(String),
    Field(PayloadKeys),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PayloadKeys {
    name: String,
    #[serde(default)]
    json: bool,
}

impl EnvelopePayload {
    pub(super) fn name_and_is_json(&self) -> (&str, bool) {
        match self {
            EnvelopePayload::Name(name) => (name, false),
            EnvelopePayload::Field(keys) => (&keys.name, keys.json),
        }
    }
}

impl HeaderKeys {
    pub(super) fn header(&self) -> Result<Header> {
        let name = &self.name;
        reject_if(
            name.contains('\0'),
            format!("header name {name:?} contains a NUL character"),
        )?;
        reject_if(
            self.json,
            format!("header {name:?}: json is only for envelope fields"),
        )?;
        self.source("header")
    }

    pub(super) fn envelope_field(&self) -> Result<Header> {
        let name = &self.name;
        for (key, is_set) in [
            ("base64", self.base64),
            ("spread", self.spread),
            ("span_context", self.span_context),
        ] {
            reject_if(
                is_set,
                format!("envelope field {name:?}: {key} is only for headers"),
            )?;
        }
        reject_with_hint(
            name.is_empty() || self.column.is_some() == self.value.is_some(),
            "each envelope entry needs a name, and either a column or a value",
            r#"write envelope = [{ name = "eventType", column = "type" }]"#,
        )?;
        let mapped = self.map.iter().flat_map(BTreeMap::values);
        let mut constants = mapped.chain(&self.default).chain(&self.value);
        let is_json = |text: &String| serde_json::from_str::<serde_json::Value>(text).is_ok();
        reject_with_hint(
            self.json && (self.rfc3339 || !constants.all(is_json)),
            format!("envelope field {name:?} has a value that is not JSON"),
            "remove json = true, so that the value is written as a string",
        )?;
        self.source("envelope field")
    }

    /// Returns where the value comes from. `kind` names the entry in errors.
    fn source(&self, kind: &str) -> Result<Header> {
        let name = self.name.clone();
        let entry = format!("{kind} {name:?}");
        let column = self.column.as_ref();
        let column = column
            .map(|names| names.column(&format!("{kind} {name}")))
            .transpose()?;
        let is_named = !name.is_empty();
        let invalid =
            |hint| usage_error(format!("{entry} has an invalid combination of keys"), hint);
        reject_if(
            self.default.is_some() && self.map.is_none(),
            format!("{entry}: default requires map"),
        )?;
        reject_if(
            (self.digits.is_some() || self.utc.is_some()) && !self.rfc3339,
            format!("{entry}: digits and utc require rfc3339 = true"),
        )?;
        let has_others = self.value.is_some() || self.spread || self.span_context || self.base64;
        if self.rfc3339 {
            let column = column
                .filter(|_| is_named && !has_others && self.map.is_none())
                .ok_or_else(|| invalid("write { name, column, rfc3339 = true }"))?;
            reject_if(
                self.digits > Some(6),
                format!("{entry}: digits must be from 0 to 6"),
            )?;
            let style = Rfc3339 {
                digits: self.digits,
                has_numeric_offset: self.utc == Some(Utc::NumericOffset),
            };
            return Ok(Header::Time(name, column, style));
        }
        if let Some(entries) = &self.map {
            let column = column
                .filter(|_| is_named && !has_others)
                .ok_or_else(|| invalid("write { name, column, map }, with an optional default"))?;
            let map = within(&entry, maps::value_map(entries, &self.default))?;
            return Ok(Header::Mapped(name, column, map));
        }
        Ok(
            match (
                column,
                self.value.clone(),
                is_named,
                self.spread,
                self.span_context,
            ) {
                (Some(column), None, true, false, false) if self.base64 => {
                    Header::Base64(name, column)
                }
                (Some(column), None, true, false, false) => Header::Column(name, column),
                (Some(column), None, false, true, false) if self.base64 => {
                    Header::SpreadBase64(column)
                }
                (Some(column), None, false, true, false) => Header::Spread(column),
                (Some(column), None, false, false, true) if !self.base64 => {
                    Header::SpanContext(column)
                }
                (None, Some(value), true, false, false) if !self.base64 => {
                    Header::Constant(name, value)
                }
                _ => {
                    let hint = if self.base64 {
                        "write { name, column, base64 = true } or { column, spread = true, base64 = true }"
                    } else {
                        "write { name, column }, { name, value }, { column, spread = true } or { column, span_context = true }"
                    };
                    return Err(invalid(hint));
                }
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::{BASE, error_of};

    #[test]
    fn invalid_fields_and_times_are_rejected() {
        for (lines, says) in [
            ("envelope = [{ name = 'e' }]", "either a column or a value"),
            (
                "envelope = [{ name = 'e', column = 'c', value = 'v' }]",
                "either a column or a value",
            ),
            (
                "envelope = [{ name = 'e', column = 'c', spread = true }]",
                "only for headers",
            ),
            (
                "envelope = [{ name = 'e', value = 'v', json = true }]",
                "not JSON",
            ),
            (
                "envelope = [{ name = 'e', column = 'c', map = { a = 'v' }, json = true }]",
                "not JSON",
            ),
            (
                "envelope = [{ name = 'e', column = 'c', rfc3339 = true, json = true }]",
                "not JSON",
            ),
            ("envelope_nulls = 'omit'", "requires envelope"),
            (
                "envelope_payload = { name = 'payload', json = true }",
                "requires envelope",
            ),
            (
                "headers = [{ name = 'h', value = 'v', rfc3339 = true }]",
                "invalid combination",
            ),
            (
                "headers = [{ name = 'h', column = 'c', digits = 3 }]",
                "require rfc3339",
            ),
            (
                "headers = [{ name = 'h', column = 'c', rfc3339 = true, digits = 9 }]",
                "from 0 to 6",
            ),
        ] {
            let error = error_of(&format!("{BASE}[[outbox]]\ntable = 'o'\n{lines}"), &[]);
            assert!(error.contains(says), "{lines}: {error}");
        }
    }
}
