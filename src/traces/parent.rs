//! Reads the W3C trace context in a record's headers.

use opentelemetry::trace::{SpanId, TraceFlags, TraceId};

/// A longer `tracestate` is left out of the span, which limits the memory of the queue.
const TRACESTATE_MAX_BYTES: usize = 512;

/// The application's span.
#[derive(Debug, PartialEq)]
pub(crate) struct Parent {
    pub trace_id: TraceId,
    pub span_id: SpanId,
    /// The `tracestate`, which is not yet validated. Parsed, it takes several times the memory.
    pub state: String,
}

/// Returns the context in the last `traceparent` and `tracestate`, if it is valid and sampled.
///
/// The SDK's propagator would accept truncated ids, and allocate in proportion to the header.
pub(crate) fn sampled_parent(headers: &[(&str, Option<&[u8]>)]) -> Option<Parent> {
    let header = |wanted: &str| {
        let (_, value) = *headers.iter().rfind(|(name, _)| *name == wanted)?;
        std::str::from_utf8(unquoted(value?)).ok()
    };
    let mut fields = header("traceparent")?.trim().split('-');
    let mut field = |digits: usize| fields.next().filter(|text| is_hex(text, digits));
    let version = field(2)?;
    let trace_id = TraceId::from_hex(field(32)?).ok()?;
    let span_id = SpanId::from_hex(field(16)?).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(field(2)?, 16).ok()?);
    // Only later versions may add fields.
    if version == "ff" || (version == "00" && fields.next().is_some()) || !flags.is_sampled() {
        return None;
    }
    let state = header("tracestate")
        .filter(|text| text.len() <= TRACESTATE_MAX_BYTES)
        .unwrap_or_default();
    (trace_id != TraceId::INVALID && span_id != SpanId::INVALID).then(|| Parent {
        trace_id,
        span_id,
        state: state.to_owned(),
    })
}

/// Removes the quotation marks that the JSON header formats add.
pub(crate) fn unquoted(value: &[u8]) -> &[u8] {
    match value {
        [b'"', inner @ .., b'"'] => inner,
        _ => value,
    }
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "0123456789abcdef0123456789abcdef-00000000000000a1";

    fn parent(traceparent: &str, tracestate: &str) -> Option<Parent> {
        sampled_parent(&[
            ("traceparent", Some("overridden".as_bytes())),
            ("traceparent", Some(traceparent.as_bytes())),
            ("tracestate", Some(tracestate.as_bytes())),
        ])
    }

    #[test]
    fn only_a_valid_and_sampled_context_is_a_parent() {
        for text in ["00-IDS-01", "\"00-IDS-01\"", "00-IDS-03", "01-IDS-01-more"] {
            let found = parent(&text.replace("IDS", IDS), "").expect(text);
            assert_eq!(format!("{}-{}", found.trace_id, found.span_id), IDS);
        }
        for text in [
            "",
            "\"",
            "00-IDS",
            "00-IDS-00",
            "00-IDS-+1",
            "00-IDS-0B",
            "00-IDS-01-more",
            "ff-IDS-01",
            "00-1-1-01",
            "00-00000000000000000000000000000000-00000000000000a1-01",
            "00-0123456789abcdef0123456789abcdef-0000000000000000-01",
        ] {
            assert_eq!(parent(&text.replace("IDS", IDS), ""), None, "{text}");
        }
        assert_eq!(sampled_parent(&[("traceparent", None)]), None);
    }

    #[test]
    fn a_long_tracestate_is_left_out() {
        let traceparent = format!("00-{IDS}-01");
        let state = |text: &str| parent(&traceparent, text).unwrap().state;
        assert_eq!(state("a=1,b=2"), "a=1,b=2");
        assert_eq!(state(&format!("a={0},b={0},c={0}", "x".repeat(200))), "");
    }
}
