//! The rows of the README's two comparisons.

use crate::contenders::Contender::{
    Builtin, BuiltinOnce, Debezium, DebeziumOnce, Tailer, TailerOnce,
};
use crate::figures::Figure;
use crate::report::{Results, cell, cluster_load, megabytes};

/// Compares the worker with a rival in one workload.
pub struct Row {
    label: String,
    /// The key of both results, without the contender.
    workload: String,
    own: &'static str,
    rival: &'static str,
    format: fn(&Figure) -> String,
}

impl Row {
    /// Returns `None` if a contender has no result.
    pub fn cells(&self, results: &Results<'_>) -> Option<String> {
        let cell = |name| {
            Some((self.format)(
                results.get(&format!("{}/{name}", self.workload))?,
            ))
        };
        Some([self.label.clone(), cell(self.own)?, cell(self.rival)?].join(" | "))
    }
}

/// Returns each table's name in the page, its rival and its rows.
pub fn tables(figures: &[Figure]) -> [(&'static str, &'static str, Vec<Row>); 2] {
    [
        ("poller", "poller", poller()),
        ("debezium", "Debezium", debezium(figures)),
    ]
}

/// Returns the labels of the rows for which there is no result.
pub fn unmatched(figures: &[Figure]) -> Vec<String> {
    let rows = tables(figures).into_iter().flat_map(|(.., rows)| rows);
    let unmatched = rows.filter(|row| row.cells(&Results(figures)).is_none());
    unmatched.map(|row| row.label).collect()
}

fn row(rival: &'static str, label: &str, workload: &str, format: fn(&Figure) -> String) -> Row {
    Row {
        label: label.to_owned(),
        workload: workload.to_owned(),
        own: "outbox-tailer",
        rival,
        format,
    }
}

fn latency(figure: &Figure) -> String {
    format!("{} / {} ms", cell(figure.p50_ms, 1), cell(figure.p99_ms, 1))
}

fn poller() -> Vec<Row> {
    let costs = |label, format| row("poller", label, "costs/tls/steady", format);
    vec![
        costs("WAL per event, including the INSERT", |f| {
            cell(f.wal_bytes_per_event, 0) + " bytes"
        }),
        costs("dead rows per event", |f| cell(f.dead_rows_per_event, 2)),
        row(
            "poller",
            "latency at 1,000 events/s, p50 / p99",
            "latency/tls/1000_per_s",
            latency,
        ),
    ]
}

fn debezium(figures: &[Figure]) -> Vec<Row> {
    let drain = |label, format| row("debezium", label, "drain/tls/single", format);
    let mut rows = vec![
        drain("a backlog of small transactions, events/s", |f| {
            cell(f.events_per_s, 0)
        }),
        drain("peak memory meanwhile", |f| {
            megabytes(f.rss_peak_bytes) + " MB"
        }),
    ];
    let mut loads = Vec::from_iter(figures.iter().filter_map(cluster_load));
    // The most partitions are the worker's worst case.
    let most = loads.iter().map(|&(partitions, _)| partitions).max();
    loads.retain(|&(partitions, _)| Some(partitions) == most);
    loads.sort_unstable();
    loads.dedup();
    for (partitions, rate) in loads {
        let shown = cell(Some(rate as f64), 0);
        let workload = format!("cluster/tls/{partitions}_partitions_{rate}_per_s");
        let label = format!("latency at {shown} events/s to {partitions} partitions, p50 / p99");
        for (label, own, rival) in [
            (label.as_str(), Tailer, Debezium),
            ("the same with the built-in sender", Builtin, Debezium),
            ("the same, exactly once", TailerOnce, DebeziumOnce),
            (
                "the same, exactly once with the built-in sender",
                BuiltinOnce,
                DebeziumOnce,
            ),
        ] {
            rows.push(Row {
                own: own.name(),
                ..row(rival.name(), label, &workload, latency)
            });
        }
    }
    rows
}
