//! Parses PostgreSQL's text output of an array, such as `{a,"b c",NULL}`.

use super::format::{ConvertError, excerpt};

/// Calls `each` for every element of an array literal, with `None` for NULL.
pub(super) fn elements(
    text: &[u8],
    mut each: impl FnMut(Option<&[u8]>) -> Result<(), ConvertError>,
) -> Result<(), ConvertError> {
    let invalid =
        || ConvertError::new(format!("does not contain a valid array: {}", excerpt(text)));
    // An array whose lower bound is not 1 is printed as `[0:1]={a,b}`.
    let begin = if text.first() == Some(&b'[') {
        text.iter().position(|&byte| byte == b'=')
    } else {
        None
    };
    let text = &text[begin.map_or(0, |at| at + 1)..];
    let mut rest = text
        .strip_prefix(b"{")
        .and_then(|text| text.strip_suffix(b"}"))
        .ok_or_else(invalid)?;
    let mut unquoted = Vec::new();
    while let Some(&first) = rest.first() {
        if first == b'{' {
            return Err(ConvertError::new(
                "contains a multidimensional array, whose elements Debezium drops",
            ));
        }
        if first == b'"' {
            unquoted.clear();
            let length = unquote(&rest[1..], &mut unquoted).ok_or_else(invalid)?;
            each(Some(&unquoted))?;
            rest = &rest[length + 1..];
        } else {
            let end = rest
                .iter()
                .position(|&byte| byte == b',')
                .unwrap_or(rest.len());
            let element = &rest[..end];
            each(Some(element).filter(|element| *element != b"NULL"))?;
            rest = &rest[end..];
        }
        rest = match rest {
            [] => rest,
            [b',', after @ ..] if !after.is_empty() => after,
            _ => return Err(invalid()),
        };
    }
    Ok(())
}

/// Unescapes a quoted element into `out`. Returns the number of bytes consumed, including the
/// closing quote.
fn unquote(text: &[u8], out: &mut Vec<u8>) -> Option<usize> {
    let mut bytes = text.iter().enumerate();
    loop {
        match bytes.next()? {
            (at, b'"') => return Some(at + 1),
            (_, b'\\') => out.push(*bytes.next()?.1),
            (_, byte) => out.push(*byte),
        }
    }
}
