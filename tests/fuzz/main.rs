//! Runs the targets of `make fuzz` on the saved corpus and on messages captured from PostgreSQL. A
//! target is a function of arbitrary bytes that panics if an invariant is violated. `fuzz/` passes
//! the same functions to libFuzzer.
//!
//! `make test` replays `fuzz/corpus` and the seeds without libFuzzer. `scripts/fuzz.sh keep`
//! minimizes new inputs and adds them to the corpus.
//!
//! | target | what is checked |
//! |---|---|
//! | `decode` | a decoded message re-encodes to the same bytes, and one byte more or less is an error |
//! | `record` | for any relation, mapping and row, the relay's record matches a naive implementation, and its size matches an encoded batch |
//! | `relay` | the relay matches a simple model for WAL, keepalives, acknowledgements and failures in any order, including from servers that violate the protocol |
//! | `streaming` | interleaved streamed transactions with savepoints and DDL give the same records, positions and counts as without streaming; corrupted ones stay within the memory limit |
//! | `logical` | any content of a logical decoding message gives a record, or a dead letter or parked copy with that content; generated objects give the expected record |
//! | `convert` | value conversion to the record formats |
//! | `members` | for any text in a JSON column, its members, base64 headers, embedded JSON and canonical format match an independent parser's, or the event is unpublishable. The seeds include each limit of nesting and size |
//! | `config` | any file and environment give either a configuration or a one-line error that identifies the location and contains no password |
//! | `documents` | witness records and publication definitions round-trip, the greater witness record wins, and every definition change is detected |
//! | `stream` | the result does not depend on how the byte stream is split |
//! | `answers` | the built-in sender reads any answer from a broker without a panic |

#[cfg(feature = "worker")]
mod answers;
#[cfg(feature = "worker")]
mod avro;
#[cfg(feature = "worker")]
mod config;
mod convert;
mod decode;
#[cfg(feature = "worker")]
mod documents;
mod logical;
#[cfg(feature = "worker")]
mod members;
mod record;
mod relay;
mod seeds;
#[cfg(feature = "worker")]
mod stream;
mod streaming;
#[path = "../core/wire.rs"]
mod wire;

use std::path::Path;

type Target = (&'static str, fn(&[u8]), fn() -> Vec<Vec<u8>>);

const TARGETS: &[Target] = &[
    ("decode", decode::check, seeds::messages),
    ("record", record::check, seeds::none),
    ("relay", relay::check, seeds::none),
    ("streaming", streaming::check, seeds::random),
    ("logical", logical::check, seeds::contents),
    ("convert", convert::check, convert::seeds),
    #[cfg(feature = "worker")]
    ("avro", avro::check, avro::seeds),
    #[cfg(feature = "worker")]
    ("members", members::check, members::seeds),
    #[cfg(feature = "worker")]
    ("config", config::check, seeds::configurations),
    #[cfg(feature = "worker")]
    ("documents", documents::check, seeds::documents),
    #[cfg(feature = "worker")]
    ("stream", stream::check, seeds::streams),
    #[cfg(feature = "worker")]
    ("answers", answers::check, answers::seeds),
];

#[test]
fn every_target_passes_on_its_corpus_and_seeds() {
    for (name, check, seeds) in TARGETS {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("fuzz/corpus")
            .join(name);
        let mut paths: Vec<_> = std::fs::read_dir(&corpus)
            .expect("a corpus")
            .map(|entry| entry.unwrap().path())
            .collect();
        paths.sort();
        assert!(!paths.is_empty(), "no corpus for {name}");
        for path in paths {
            let input = std::fs::read(&path).unwrap();
            if std::panic::catch_unwind(|| check(&input)).is_err() {
                panic!("target {name} fails on {}", path.display());
            }
        }
        for (i, input) in seeds().iter().enumerate() {
            if std::panic::catch_unwind(|| check(input)).is_err() {
                panic!("target {name} fails on its seed {i}: {input:?}");
            }
        }
    }
}

/// Writes the seed inputs that the fuzzer uses in addition to the corpus.
#[test]
#[ignore = "scripts/fuzz.sh runs it, with FUZZ_SEEDS"]
fn write_seeds() {
    let folder = std::path::PathBuf::from(std::env::var_os("FUZZ_SEEDS").expect("FUZZ_SEEDS"));
    for (name, _, seeds) in TARGETS {
        std::fs::create_dir_all(folder.join(name)).unwrap();
        for (i, input) in seeds().iter().enumerate() {
            std::fs::write(folder.join(name).join(format!("seed-{i:04}")), input).unwrap();
        }
    }
}
