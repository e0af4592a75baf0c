//! A text with placeholders for columns, such as `outbox.event.{aggregatetype}`.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::core) struct Template {
    pub source: String,
    /// The constant text around the placeholders, so there is one more than there are columns.
    pub texts: Vec<String>,
    pub columns: Vec<String>,
}

impl Template {
    /// Parses a template. The error is the object of "has".
    pub(in crate::core) fn parse(source: &str) -> Result<Self, &'static str> {
        let (mut texts, mut columns, mut rest) = (Vec::new(), Vec::new(), source);
        while let Some((before, after)) = rest.split_once('{') {
            let column;
            (column, rest) = after.split_once('}').ok_or("a { without a closing }")?;
            if column.is_empty() {
                return Err("a {} without a column name");
            }
            texts.push(before.to_owned());
            columns.push(column.to_owned());
        }
        if rest.contains('}') {
            return Err("a } without an opening {");
        }
        texts.push(rest.to_owned());
        Ok(Template {
            source: source.to_owned(),
            texts,
            columns,
        })
    }

    /// Replaces `out` with the template, given a value for each column. `constant` appends each constant
    /// text. The error is the name of a column that is NULL.
    pub(in crate::core) fn write<'a>(
        &self,
        mut values: impl Iterator<Item = Option<&'a [u8]>>,
        constant: impl Fn(&str, &mut Vec<u8>),
        out: &mut Vec<u8>,
    ) -> Result<(), &str> {
        out.clear();
        constant(&self.texts[0], out);
        for (column, text) in self.columns.iter().zip(&self.texts[1..]) {
            out.extend(values.next().flatten().ok_or(column.as_str())?);
            constant(text, out);
        }
        Ok(())
    }
}
