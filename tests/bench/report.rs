//! Writes `results.json`, `targets.txt`, and copies of the manual's pages with the new figures.
//!
//! In those pages, each table stands between `<!-- NAME -->` and `<!-- end -->`. A table is
//! replaced only if the run has a result for it. `<!-- about -->` holds the commit and the machine.

use std::path::Path;

use crate::figures::Figure;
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
        "backlog | contender | events/s | CPU µs/event | peak MB",
        drain,
    ),
    ("latency", "contender | p50 ms | ratio", latency),
    (
        "cluster",
        "brokers | events/s | contender | p50 ms | ratio | p99 ms | Produce requests/event",
        cluster,
    ),
    (
        "partitions",
        "partitions per broker | contender | ratio",
        partitions,
    ),
    (
        "costs",
        "contender | WAL bytes/event | dead rows/event | idle server CPU, % | keys reordered, %",
        costs,
    ),
    ("batch", "contender | longest delay, s | spilled MB", batch),
    (
        "interruptions",
        "after | contender | median ms",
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

pub fn write(folder: &Path, figures: &[Figure], about: &str) {
    std::fs::create_dir_all(folder).unwrap();
    let put = |name: &str, text: String| std::fs::write(folder.join(name), text).unwrap();
    let json = serde_json::to_string_pretty(figures).unwrap();
    put("results.json", json + "\n");
    put("targets.txt", targets::lines(figures).join("\n") + "\n");
    let page = |path: &str, tables: Tables| {
        let mut page = std::fs::read_to_string(Path::new(ROOT).join(path)).unwrap();
        for (name, headings, rows) in tables {
            replace_table(&mut page, name, headings, &rows(&Results(figures)));
        }
        page
    };
    let mut benchmarks = page("docs/benchmarks.md", BENCHMARKS);
    replace(&mut benchmarks, "about", &format!("{about}\n"));
    put("benchmarks.md", benchmarks);
    put(
        "architecture.md",
        page("docs/architecture.md", ARCHITECTURE),
    );
    put("README.md", page("README.md", README));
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

    /// Compares a worker's median latency with Debezium's, and the control's with the worker's.
    fn ratio(&self, own: &Figure) -> String {
        let other = match own.contender.as_str() {
            "control" => "outbox-tailer",
            name if !name.starts_with("outbox-tailer") => return "–".to_owned(),
            name if name.ends_with("exactly-once") => "debezium-exactly-once",
            _ => "debezium",
        };
        let other = self.get(&format!("{}/tls/{}/{other}", own.experiment, own.workload));
        let ratio = other.and_then(|other| Ratio::of(own, other, |f| f.p50_ms));
        ratio.map_or("–".to_owned(), |ratio| ratio.to_string())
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

/// Returns "busy" or "saturated" for a result on the cluster.
fn cluster_load(figure: &Figure) -> Option<&str> {
    Some(figure.workload.split_once("_partitions_")?.1)
}

fn cluster(results: &Results<'_>) -> Vec<String> {
    results.reported_rows("cluster", |f| {
        Some(vec![
            f.workload.strip_prefix("72_partitions_")?.to_owned(),
            cell(f.rate_per_s, 0),
            name(f),
            cell(f.p50_ms, 1),
            results.ratio(f),
            cell(f.p99_ms, 1),
            cell(f.requests_per_event, 2),
        ])
    })
}

fn partitions(results: &Results<'_>) -> Vec<String> {
    results.rows("cluster", |f| {
        let count: u32 = f
            .workload
            .strip_suffix("_partitions_saturated")?
            .parse()
            .ok()?;
        let is_sender = f.contender.ends_with("librdkafka") || f.contender.ends_with("builtin");
        is_sender.then(|| vec![(count / 3).to_string(), name(f), results.ratio(f)])
    })
}

fn phases(results: &Results<'_>) -> Vec<String> {
    let cells = |f: &Figure| {
        let load = match cluster_load(f) {
            Some(load) => format!("three {load} brokers"),
            None => "one broker".to_owned(),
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
            cell(f.cpu_us_per_event, 1),
            cell(f.megabytes(), 1),
        ])
    })
}

fn latency(results: &Results<'_>) -> Vec<String> {
    results.reported_rows("latency", |f| {
        Some(vec![name(f), cell(f.p50_ms, 1), results.ratio(f)])
    })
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
        Some(vec![after.to_owned(), name(f), cell(f.p50_ms, 0)])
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
