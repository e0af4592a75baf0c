//! A key that is built from several columns, such as `{tenant_id}:{user_id}`.
//!
//! The template is the name of a computed column, which the router appends to the row like a member.
//! If the table has a column of that name, that column is the key instead.
//! `postgres::catalog::members` computes the same text in SQL.

use crate::core::mapping::outbox_event::ColumnName;
use crate::core::mapping::template::Template;

#[derive(Debug, Clone)]
pub struct KeyTemplate(Template);

impl KeyTemplate {
    /// Returns the template that `key` spells, unless it can only be a column's name.
    pub fn parse(key: &ColumnName) -> Option<Self> {
        let [text] = &*key.0 else {
            return None;
        };
        let template = Template::parse(text).ok()?;
        (!template.columns.is_empty()).then_some(KeyTemplate(template))
    }

    pub fn name(&self) -> &str {
        &self.0.source
    }

    /// Returns the columns or members in the placeholders, in order.
    pub fn columns(&self) -> &[String] {
        &self.0.columns
    }

    /// Returns the constant text around the placeholders, so there is one more than there are columns.
    pub fn texts(&self) -> &[String] {
        &self.0.texts
    }

    /// Returns the key, given the text of each of [`KeyTemplate::columns`]. It is NULL if any of them is.
    pub(in crate::core) fn key<'a>(
        &self,
        values: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        let constant = |text: &str, out: &mut Vec<u8>| out.extend(text.as_bytes());
        self.0.write(values, constant, &mut key).ok()?;
        Some(key)
    }
}
