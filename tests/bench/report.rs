//! Writes `results.json`, `targets.txt`, and copies of the manual's pages with the new figures.
//!
//! In those pages, each table stands between `<!-- NAME -->` and `<!-- end -->`. A table is
//! replaced only if the run has a result for it. `<!-- about -->` holds the commit and the machine.
//! Only a whole run with warm JVMs writes Benchmarks and the README, so that they never mix runs.

use std::path::Path;

use crate::figures::{Figure, Measure};
use crate::plan::is_extra;
use crate::ratio::Ratio;
use crate::support::servers::ROOT;
use crate::{profile, readme, targets};

type Table = fn(&Results<'_>) -> Vec<String>;

/// Tables, as (name in the page, column headings, function that returns the rows).
type Tables = &'static [(&'static str, &'static str, Table)];

const BENCHMARKS: Tables = &[
    (
        "drain",
        "backlog | contender | events/s | ratio to Debezium | CPU µs/event | peak MB",
        drain,
    ),
    (
        "latency",
        "contender | p50 ms | ratio to Debezium | ratio to the bare producer | p99 ms",
        latency,
    ),
    (
        "cluster",
        "contender | p50 ms | ratio to Debezium | ratio to the bare producer | p99 ms | Produce requests/event",
        cluster,
    ),
    (
        "costs",
        "contender | WAL bytes/event | dead rows/event | idle server CPU, % | keys reordered, %",
        costs,
    ),
    ("batch", "contender | longest delay, s | spilled MB", batch),
    (
        "interruptions",
        "after | contender | median ms | duplicates",
        interruptions,
    ),
    (
        "failures",
        "failure | contender | median stall, s | longest stall, s | duplicates",
        failures,
    ),
    ("memory", "situation | peak MB", memory),
    ("verify", "reader | seconds | peak MB", verify),
];

const ARCHITECTURE: Tables = &[
    ("profile", profile::HEADINGS, phases),
    (
        "model",
        "partitions per broker | round trip, ms | librdkafka | built-in sender | Java producer",
        model,
    ),
];

const README: Tables = &[("comparison", readme::HEADINGS, readme::rows)];

/// Writes the results so far, and removes the comparison of an earlier run.
pub fn write(folder: &Path, figures: &[Figure]) {
    std::fs::create_dir_all(folder).unwrap();
    let json = serde_json::to_string_pretty(figures).unwrap();
    let targets = targets::lines(figures).join("\n");
    let architecture = page("docs/architecture.md", ARCHITECTURE, figures);
    for (name, text) in [
        ("results.json", json + "\n"),
        ("targets.txt", targets + "\n"),
        ("architecture.md", architecture),
    ] {
        std::fs::write(folder.join(name), text).unwrap();
    }
    for name in ["benchmarks.md", "README.md"] {
        let _ = std::fs::remove_file(folder.join(name));
    }
}

/// Writes the pages that compare the worker with Debezium, or returns why the run does not allow that.
pub fn write_comparison(
    folder: &Path,
    figures: &[Figure],
    about: &str,
    was_cold: bool,
) -> Result<(), &'static str> {
    let is_cold_debezium = |it: &Figure| it.contender.starts_with("debezium") && !it.is_warm();
    if was_cold || figures.iter().any(is_cold_debezium) {
        return Err("a JVM was not warm");
    }
    if readme::rows(&Results(figures)).is_empty() {
        return Err("a figure of the README's comparison is missing");
    }
    let mut benchmarks = page("docs/benchmarks.md", BENCHMARKS, figures);
    replace(&mut benchmarks, "about", &format!("{about}\n"));
    std::fs::write(folder.join("benchmarks.md"), benchmarks).unwrap();
    std::fs::write(folder.join("README.md"), page("README.md", README, figures)).unwrap();
    Ok(())
}

/// Returns a page of the manual with the new figures in its tables.
fn page(path: &str, tables: Tables, figures: &[Figure]) -> String {
    let mut page = std::fs::read_to_string(Path::new(ROOT).join(path)).unwrap();
    for (name, headings, rows) in tables {
        replace_table(&mut page, name, headings, &rows(&Results(figures)));
    }
    page
}

fn replace(page: &mut String, name: &str, content: &str) {
    let marker = format!("<!-- {name} -->\n");
    let start = page.find(&marker).expect(&marker) + marker.len();
    let end = start + page[start..].find("<!-- end -->").expect(&marker);
    page.replace_range(start..end, content);
}

fn replace_table(page: &mut String, name: &str, headings: &str, rows: &[String]) {
    if !rows.is_empty() {
        let rule = "---|".repeat(headings.split('|').count());
        let rows = String::from_iter(rows.iter().map(|row| format!("| {row} |\n")));
        replace(page, name, &format!("| {headings} |\n|{rule}\n{rows}"));
    }
}

pub struct Results<'a>(pub &'a [Figure]);

impl Results<'_> {
    pub fn get(&self, key: &str) -> Option<&Figure> {
        self.0.iter().find(|f| f.key() == key && f.failed.is_none())
    }

    /// Compares a worker with the `other` contender that has the same delivery and the same rounds.
    fn ratio(&self, own: &Figure, other: &str, measure: Measure) -> String {
        let delivery = match own.contender.ends_with("-exactly-once") {
            true => "-exactly-once",
            false => "",
        };
        let (experiment, transport, workload) = (&own.experiment, &own.transport, &own.workload);
        let key = format!("{experiment}/{transport}/{workload}/{other}{delivery}");
        let other = self.get(&key).filter(|_| own.is_worker());
        let ratio = other.and_then(|other| Ratio::of(own, other, measure));
        ratio.map_or("–".to_owned(), Ratio::cell)
    }

    /// Returns the contender, its median latency, the ratios of that, and its 99th percentile.
    fn latency_cells(&self, own: &Figure) -> Vec<String> {
        vec![
            name(own),
            cell(own.p50_ms, 1),
            self.ratio(own, "debezium", |f| f.p50_ms),
            self.ratio(own, "bare-producer", |f| f.p50_ms),
            cell(own.p99_ms, 1),
        ]
    }

    /// Returns a row for each result of an experiment. `cells` returns `None` to omit one. The baseline
    /// is of no interest to a user; `results.json` has it.
    fn rows(
        &self,
        experiment: &str,
        cells: impl Fn(&Figure) -> Option<Vec<String>>,
    ) -> Vec<String> {
        let row = |f: &Figure| {
            let failure = f.failed.as_ref().map_or("", |_| " **failed**");
            Some(cells(f)?.join(" | ") + failure)
        };
        let figures = self.0.iter().filter(|f| f.experiment == experiment);
        figures
            .filter(|f| f.contender != "baseline")
            .filter_map(row)
            .collect()
    }

    /// Returns the rows like [`Results::rows`], but omits the extras.
    fn reported_rows(
        &self,
        experiment: &str,
        cells: impl Fn(&Figure) -> Option<Vec<String>>,
    ) -> Vec<String> {
        self.rows(experiment, |f| cells(f).filter(|_| !is_extra(&f.key(), 0)))
    }
}

/// Returns the name of a contender in the manual.
fn name(figure: &Figure) -> String {
    let name = figure.contender.replace("-exactly-once", ", exactly once");
    let name = name
        .replace("outbox-tailer-builtin", "built-in sender")
        .replace("outbox-tailer-librdkafka", "librdkafka")
        .replace("bare-producer", "bare producer")
        .replace("debezium", "Debezium");
    match figure.poll_interval_ms {
        Some(ms) => format!("{name} ({ms} ms)"),
        None => name,
    }
}

fn cluster(results: &Results<'_>) -> Vec<String> {
    results.reported_rows("cluster", |f| {
        let mut cells = results.latency_cells(f);
        cells.push(cell(f.requests_per_event, 2));
        Some(cells)
    })
}

fn phases(results: &Results<'_>) -> Vec<String> {
    let cells = |f: &Figure| {
        let load = match f.experiment.as_str() {
            "cluster" => "three brokers".to_owned(),
            _ => "one broker".to_owned(),
        };
        let times = f.phases_ms.iter().map(|ms| cell(Some(*ms), 1));
        (!f.phases_ms.is_empty()).then(|| [load].into_iter().chain(times).collect())
    };
    ["latency", "cluster"]
        .map(|experiment| results.reported_rows(experiment, cells))
        .concat()
}

fn model(results: &Results<'_>) -> Vec<String> {
    results.rows("model", |f| {
        let workload = f.workload.strip_suffix("_ms")?;
        let (partitions, round_trip_ms) = workload.split_once("_partitions_")?;
        let round_trips = |contender: &str| {
            let other = results.get(&format!("model/tls/{}/{contender}", f.workload));
            cell(other.and_then(|other| other.round_trips), 1)
        };
        (f.contender == "outbox-tailer-librdkafka").then(|| {
            vec![
                partitions.to_owned(),
                round_trip_ms.to_owned(),
                cell(f.round_trips, 1),
                round_trips("outbox-tailer-builtin"),
                round_trips("java-producer"),
            ]
        })
    })
}

fn drain(results: &Results<'_>) -> Vec<String> {
    results.reported_rows("drain", |f| {
        Some(vec![
            match f.transport.as_str() {
                "tls" => f.workload.clone(),
                _ => format!("{}, without TLS", f.workload),
            },
            name(f),
            cell(f.events_per_s, 0),
            results.ratio(f, "debezium", |f| f.events_per_s),
            cell(f.cpu_us_per_event, 1),
            cell(f.megabytes(), 1),
        ])
    })
}

fn latency(results: &Results<'_>) -> Vec<String> {
    results.reported_rows("latency", |f| Some(results.latency_cells(f)))
}

fn costs(results: &Results<'_>) -> Vec<String> {
    results.rows("costs", |f| {
        Some(vec![
            name(f),
            cell(f.wal_bytes_per_event, 0),
            cell(f.dead_rows_per_event, 2),
            cell(f.idle_server_cpu_share.map(|share| share * 100.0), 1),
            cell(f.reordered_share.map(|share| share * 100.0), 0),
        ])
    })
}

fn batch(results: &Results<'_>) -> Vec<String> {
    results.reported_rows("batch", |f| {
        Some(vec![
            name(f),
            cell(f.max_ms.map(|ms| ms / 1e3), 2),
            cell(f.spilled_bytes.map(|bytes| bytes as f64 / 1e6), 0),
        ])
    })
}

fn interruptions(results: &Results<'_>) -> Vec<String> {
    let cells = |f: &Figure| {
        let after = match f.workload.as_str() {
            "next_start" => "a kill and an immediate restart",
            "standby" => "a kill, with a worker that has stood by for 15 s",
            _ => "a start",
        };
        let duplicates = cell(f.repeats.map(|n| n as f64), 0);
        Some(vec![
            after.to_owned(),
            name(f),
            cell(f.p50_ms, 0),
            duplicates,
        ])
    };
    ["startup", "kill"]
        .map(|experiment| results.reported_rows(experiment, cells))
        .concat()
}

fn failures(results: &Results<'_>) -> Vec<String> {
    results.rows("failures", |f| {
        Some(vec![
            f.workload.replace('_', " "),
            name(f),
            cell(f.p50_ms.map(|ms| ms / 1e3), 1),
            cell(f.max_ms.map(|ms| ms / 1e3), 1),
            cell(f.repeats.map(|n| n as f64), 0),
        ])
    })
}

fn memory(results: &Results<'_>) -> Vec<String> {
    let rows = |experiment, situation: &str| {
        results.reported_rows(experiment, |f| {
            Some(vec![situation.to_owned(), cell(f.megabytes(), 1)])
        })
    };
    [
        rows(
            "outage",
            "Kafka is down in the middle of the `batched` backlog",
        ),
        rows("pool", "eight producers drain to 300 partitions, 5 ms away"),
    ]
    .concat()
}

fn verify(results: &Results<'_>) -> Vec<String> {
    results.reported_rows("stored", |f| {
        let reader = match f.contender.as_str() {
            "copy" => "`COPY` to /dev/null",
            "consumer" => "a plain consumer",
            "verify" => "`verify`",
            "locate" => "`locate --id`",
            "pass" => "a pass that finds 1,000 new rows",
            _ => return None,
        };
        Some(vec![
            reader.to_owned(),
            cell(f.seconds, 1),
            cell(f.megabytes(), 1),
        ])
    })
}

/// Formats a number with thousands separators, or a dash if it is missing. It keeps two significant
/// digits, because rounds differ by more than the third.
pub fn cell(number: Option<f64>, decimals: usize) -> String {
    let Some(number) = number else {
        return "–".to_owned();
    };
    let magnitude = number.abs().max(f64::MIN_POSITIVE).log10().floor() as i32;
    let unit = 10_f64.powi((magnitude - 1).max(-9));
    let number = (number / unit).round() * unit;
    let decimals = decimals.min((1 - magnitude).max(0) as usize);
    let text = format!("{number:.decimals$}");
    let (whole, rest) = text
        .split_once('.')
        .map_or((text.as_str(), String::new()), |(w, r)| {
            (w, format!(".{r}"))
        });
    let mut grouped = String::new();
    for (i, digit) in whole.char_indices() {
        if i > 0
            && digit.is_ascii_digit()
            && whole[..i].ends_with(|c: char| c.is_ascii_digit())
            && (whole.len() - i) % 3 == 0
        {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + &rest
}
