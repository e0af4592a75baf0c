//! Tests configurations with very long lists.

use std::time::Duration;

use super::tests::BASE;
use super::{Config, Overrides, SECTIONS_MAX, parse};
use crate::error::Result;

/// The length of a list that takes seconds in linear time, and minutes in quadratic time.
pub(crate) const WIDE: usize = 75_000;
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn repeated(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect()
}

/// Returns the result of `work`, and panics if that takes longer than [`TIMEOUT`].
pub(crate) fn in_time<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(work()).is_ok());
    receiver.recv_timeout(TIMEOUT).unwrap()
}

fn loaded(file: String) -> Result<Config> {
    in_time(move || {
        parse(
            Some(&file),
            "f".into(),
            std::iter::empty(),
            &Overrides::default(),
        )
    })
}

#[test]
fn the_maximum_number_of_sections_loads_in_time() {
    let sections = repeated(SECTIONS_MAX, |n| {
        format!("[[outbox]]\ntable = 't{n}'\non_poison = 'dead_letter'\n")
    });
    let config = loaded(format!("{BASE}{sections}")).unwrap();
    assert_eq!(config.tables.len(), SECTIONS_MAX);
}

#[test]
fn one_more_section_is_rejected() {
    // The headings are followed by invalid TOML, which shows that they are not parsed.
    let headings = " [[ outbox ]] # comment\n".repeat(SECTIONS_MAX + 1) + "=";
    let inline = format!("outbox = [{}]", "{},".repeat(SECTIONS_MAX + 1));
    for file in [headings, inline] {
        assert_eq!(
            loaded(file).unwrap_err().cause(),
            "f has 20001 [[outbox]] sections, but the limit is 20000"
        );
    }
}

#[test]
fn long_lists_of_headers_and_envelope_fields_load_in_time() {
    let fields = repeated(WIDE, |n| format!("{{name='f{n}',column='c'}},"));
    let file =
        format!("{BASE}[[outbox]]\ntable = 't'\nheaders = [{fields}]\nenvelope = [{fields}]");
    let table = loaded(file).unwrap().tables.remove(0);
    assert_eq!((table.headers.len(), table.envelope.len()), (WIDE, WIDE));
}

#[test]
fn a_long_list_of_unknown_properties_is_described_in_time() {
    let properties = repeated(WIDE, |n| format!("p{n} = 1\n"));
    let config = loaded(format!("{BASE}[kafka.properties]\n{properties}")).unwrap();
    assert_eq!(
        config.kafka.rejected_properties.unwrap().steps().len(),
        WIDE
    );
}
