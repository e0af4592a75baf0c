//! Writes `results.json`, `targets.txt`, and copies of `docs/benchmarks.md` and `README.md` with the new figures.
//!
//! In those pages, each table stands between `<!-- NAME -->` and `<!-- end -->`. A table is
//! replaced only if the run has a result for it. `<!-- about -->` holds the commit and the machine.

use std::path::Path;

use crate::figures::Figure;
use crate::support::servers::ROOT;
use crate::{profile, readme, targets};

type Table = fn(&Results<'_>) -> Vec<String>;

/// The tables, as (name in the page, column headings, function that returns the rows).
const TABLES: [(&str, &str, Table); 16] = [
    (
        "cluster",
        "partitions | events/s | contender | p50 ms | p99 ms | idle CPU, % | Produce requests/event",
        cluster,
    ),
    (
        "model",
        "partitions per broker | round trip, ms | outbox-tailer | outbox-tailer-builtin | Java producer",
        model,
    ),
    (
        "transactions",
        "contender | serial round trips per transaction, median/most | events committed within two transactions, %",
        transactions,
    ),
    ("profile", profile::HEADINGS, phases),
    ("pool", "workload | partitions | producers | peak MB", pool),
    (
        "drain",
        "workload | contender | events/s | × outbox-tailer over TLS | CPU µs/event | walsender µs/event | peak MB",
        drain,
    ),
    (
        "formats",
        "workload | source and format | × rows as text",
        formats,
    ),
    (
        "latency",
        "load | contender | p50 ms | p99 ms | p99 of the INSERT and COMMIT alone, ms",
        latency,
    ),
    (
        "costs",
        "contender | WAL bytes/event | dead rows/event | idle server CPU, % | keys reordered, %",
        costs,
    ),
    (
        "batch",
        "events in the job | contender | longest delay, s | spilled MB",
        batch,
    ),
    (
        "interruptions",
        "after | contender | median ms | slowest ms",
        interruptions,
    ),
    (
        "failures",
        "failure | contender | median stall, s | longest stall, s | duplicates | restarts",
        failures,
    ),
    ("outage", "backlog | peak MB | duplicates", outage),
    (
        "verify",
        "rows | reader | seconds | rows/s | peak MB",
        verify,
    ),
    ("locate", "records in the topic | seconds | peak MB", locate),
    ("continuous", "measurement | result", continuous),
];

pub fn write(folder: &Path, figures: &[Figure], about: &str) {
    std::fs::create_dir_all(folder).unwrap();
    let put = |name: &str, text: String| std::fs::write(folder.join(name), text).unwrap();
    let read = |name: &str| std::fs::read_to_string(Path::new(ROOT).join(name)).unwrap();
    let json = serde_json::to_string_pretty(figures).unwrap();
    put("results.json", json + "\n");
    put("targets.txt", targets::lines(figures).join("\n") + "\n");
    let results = Results(figures);
    let mut page = read("docs/benchmarks.md");
    replace(&mut page, "about", &format!("{about}\n"));
    for (name, headings, rows) in TABLES {
        replace_table(&mut page, name, headings, &rows(&results));
    }
    put("benchmarks.md", page);
    let mut page = read("README.md");
    for (name, rival, rows) in readme::tables(figures) {
        let rows = rows.iter().map(|row| row.cells(&results));
        let rows = rows.collect::<Option<Vec<_>>>().unwrap_or_default();
        replace_table(
            &mut page,
            name,
            &format!("measurement | outbox-tailer | {rival}"),
            &rows,
        );
    }
    put("README.md", page);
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
}

/// Returns the partitions and the rate of a result on the cluster.
pub fn cluster_load(figure: &Figure) -> Option<(u32, u64)> {
    let (partitions, rate) = figure
        .workload
        .strip_suffix("_per_s")?
        .split_once("_partitions_")?;
    Some((partitions.parse().ok()?, rate.parse().ok()?))
}

fn cluster(results: &Results<'_>) -> Vec<String> {
    let mut sorted = results.0.to_vec();
    sorted.sort_by_key(|f| cluster_load(f).map(|(partitions, rate)| (rate, partitions)));
    Results(&sorted).rows("cluster", |f| {
        let (partitions, rate) = cluster_load(f)?;
        Some(vec![
            partitions.to_string(),
            cell(Some(rate as f64), 0),
            tuned_name(f),
            cell(f.p50_ms, 1),
            cell(f.p99_ms, 1),
            cell(f.idle_share.map(|share| share * 100.0), 0),
            cell(f.requests_per_event, 2),
        ])
    })
}

fn tuned_name(figure: &Figure) -> String {
    match figure.poll_interval_ms {
        Some(ms) => format!("{}, polls after {ms} ms", figure.contender),
        None => figure.contender.clone(),
    }
}

fn phases(results: &Results<'_>) -> Vec<String> {
    let cells = |f: &Figure| {
        let load = match cluster_load(f) {
            Some((partitions, rate)) => {
                format!(
                    "{partitions} partitions, {} events/s",
                    cell(Some(rate as f64), 0)
                )
            }
            None => "one broker".to_owned(),
        };
        let times = f.phases_ms.iter().map(|ms| cell(Some(*ms), 1));
        (!f.phases_ms.is_empty()).then(|| [load].into_iter().chain(times).collect())
    };
    [
        results.rows("latency", cells),
        results.rows("cluster", cells),
    ]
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
        (f.contender == "outbox-tailer").then(|| {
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

fn pool(results: &Results<'_>) -> Vec<String> {
    results.rows("pool", |f| {
        let (partitions, producers) = match f.contender.as_str() {
            "outbox-tailer-pool" => ("300, 5 ms away", "8"),
            "outbox-tailer-one-producer" => ("6", "1"),
            _ => return None, // the table of throughput has the default
        };
        let names = [&f.workload, partitions, producers].map(str::to_owned);
        Some([&names[..], &[megabytes(f.rss_peak_bytes)]].concat())
    })
}

fn transactions(results: &Results<'_>) -> Vec<String> {
    results.rows("model", |f| {
        let serial = [f.serial_round_trips, f.serial_round_trips_max].map(|n| cell(n, 0));
        Some(vec![
            f.contender.clone(),
            serial.join("/"),
            format!("{:.1}", f.within_two_transactions_share? * 100.0),
        ])
    })
}

fn drain(results: &Results<'_>) -> Vec<String> {
    results.rows("drain", |f| {
        let worker = results.get(&format!("drain/tls/{}/outbox-tailer", f.workload));
        Some(vec![
            match f.transport.as_str() {
                "tls" => f.workload.clone(),
                other => format!("{}, {other}", f.workload),
            },
            f.contender.clone(),
            cell(f.events_per_s, 0),
            cell(worker.and_then(|worker| f.ratio_to(worker)), 2),
            cell(f.cpu_us_per_event, 1),
            cell(f.walsender_cpu_us_per_event, 1),
            megabytes(f.rss_peak_bytes),
        ])
    })
}

fn formats(results: &Results<'_>) -> Vec<String> {
    results.rows("formats", |f| {
        let name = match f.contender.as_str() {
            "outbox-tailer-messages" => "logical messages as text",
            "outbox-tailer-avro" => "rows as Avro",
            _ => return None,
        };
        Some(vec![
            f.workload.clone(),
            name.to_owned(),
            cell(format_ratio(results.0, f), 2),
        ])
    })
}

/// Returns the rate of `figure` relative to that of the same workload as rows in plain text.
pub fn format_ratio(figures: &[Figure], figure: &Figure) -> Option<f64> {
    let key = format!("formats/tls/{}/outbox-tailer", figure.workload);
    figure.ratio_to(Results(figures).get(&key)?)
}

fn latency(results: &Results<'_>) -> Vec<String> {
    results.rows("latency", |f| {
        Some(vec![
            f.workload.replace("000_per_s", ",000 events/s"),
            tuned_name(f),
            cell(f.p50_ms, 1),
            cell(f.p99_ms, 1),
            cell(f.p99_commit_ms, 1),
        ])
    })
}

fn costs(results: &Results<'_>) -> Vec<String> {
    results.rows("costs", |f| {
        Some(vec![
            f.contender.clone(),
            cell(f.wal_bytes_per_event, 0),
            cell(f.dead_rows_per_event, 2),
            cell(f.idle_server_cpu_share.map(|share| share * 100.0), 1),
            cell(f.reordered_share.map(|share| share * 100.0), 0),
        ])
    })
}

fn batch(results: &Results<'_>) -> Vec<String> {
    results.rows("batch", |f| {
        Some(vec![
            f.workload.replace("no_", "0_").replace("_events", ""),
            f.contender.clone(),
            cell(f.max_ms.map(|ms| ms / 1e3), 2),
            megabytes(f.spilled_bytes),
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
        let times = [f.p50_ms, f.max_ms].map(|ms| cell(ms, 0));
        Some([[after.to_owned(), f.contender.clone()], times].concat())
    };
    [results.rows("startup", cells), results.rows("kill", cells)].concat()
}

fn failures(results: &Results<'_>) -> Vec<String> {
    results.rows("failures", |f| {
        let names = [f.workload.replace('_', " "), f.contender.clone()];
        let stalls = [f.p50_ms, f.max_ms].map(|ms| cell(ms.map(|ms| ms / 1e3), 1));
        let counts = [f.repeats, f.restarts].map(|n| cell(n.map(|n| n as f64), 0));
        Some([names, stalls, counts].concat())
    })
}

fn outage(results: &Results<'_>) -> Vec<String> {
    results.rows("outage", |f| {
        let duplicates = cell(f.repeats.map(|n| n as f64), 0);
        Some(vec![events(f), megabytes(f.rss_peak_bytes), duplicates])
    })
}

fn verify(results: &Results<'_>) -> Vec<String> {
    results.rows("stored", |f| {
        let reader = match f.contender.as_str() {
            "copy" => "`COPY` to /dev/null",
            "consumer" => "a plain consumer",
            "verify" => "`verify`",
            _ => return None,
        };
        Some(vec![
            events(f),
            reader.to_owned(),
            cell(f.seconds, 1),
            cell(f.events_per_s, 0),
            megabytes(f.rss_peak_bytes),
        ])
    })
}

fn locate(results: &Results<'_>) -> Vec<String> {
    results.rows("stored", |f| {
        let cells = || vec![events(f), cell(f.seconds, 2), megabytes(f.rss_peak_bytes)];
        (f.contender == "locate").then(cells)
    })
}

fn continuous(results: &Results<'_>) -> Vec<String> {
    results.rows("stored", |f| {
        let (what, result) = match f.contender.as_str() {
            "pass" => (
                "a pass that finds 1,000 new rows",
                format!(
                    "{} s, and {} s of the server's CPU time",
                    cell(f.seconds, 1),
                    cell(f.server_cpu_s, 1)
                ),
            ),
            "outbox-tailer" => (
                "writing and publishing, without `[verify]`",
                cell(f.events_per_s, 0) + " events/s",
            ),
            "outbox-tailer-verifying" => {
                let without = results.get("stored/tls/stream/outbox-tailer");
                let ratio = cell(without.and_then(|without| f.ratio_to(without)), 2);
                (
                    "writing and publishing, with `interval = \"1s\"`",
                    format!(
                        "{} events/s, {ratio} times as many",
                        cell(f.events_per_s, 0)
                    ),
                )
            }
            _ => return None,
        };
        Some(vec![what.to_owned(), result])
    })
}

fn events(figure: &Figure) -> String {
    cell(Some(figure.events as f64), 0)
}

pub fn megabytes(bytes: Option<u64>) -> String {
    cell(bytes.map(|bytes| bytes as f64 / 1e6), 1)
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
