//! Compares the names that users have in their scripts, configurations and alerts with the snapshot in
//! `tests/compat/surface`. With `OUTBOX_RECORD_SURFACE=1`, these tests write the snapshot.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use super::observations::{self, text};
use super::{baseline, file, stored};
use crate::support::servers::{self, ROOT};
use crate::support::test_env::TestEnv;
use crate::support::worker::{commands_in, run_in};

fn read(name: &str) -> String {
    std::fs::read_to_string(file("surface", name)).unwrap()
}

#[track_caller]
fn expect<'a>(name: &str, lines: impl IntoIterator<Item = &'a String>) {
    let (path, found) = (file("surface", name), text(lines));
    if std::env::var_os("OUTBOX_RECORD_SURFACE").is_some() {
        std::fs::write(&path, &found).unwrap();
    }
    observations::expect(&path, &found);
}

#[apply(test)]
fn the_documents_exit_codes_routes_and_metrics_match_the_snapshot() {
    let seen = baseline::continue_from(&baseline::NEWEST);
    expect("documents.txt", &seen.documents);
    expect("exit-codes.txt", &seen.codes);
    expect("routes.txt", &seen.routes);
    expect("metrics.txt", &seen.metrics);
}

#[apply(test)]
fn the_schema_matches_the_snapshot() {
    let mut env = TestEnv::new();
    env.init();
    expect("schema.sql", &stored::schema(&env));
}

#[apply(test)]
fn the_warnings_that_check_accepts_match_the_snapshot() {
    let env = TestEnv::new();
    let error = env.run(&["check", "--accept", "?"]).stderr;
    let (_, listed) = error.rsplit_once("names: ").expect(&error);
    let names = Vec::from_iter(listed.trim().split(", ").map(str::to_owned));
    expect("warnings.txt", &names);

    let output = env.run_retrying_timeouts(&["check", "--json", "--accept", &names.join(",")]);
    assert_eq!(output.code, Some(3), "{output:#?}"); // `not_set_up`
    let report: Value = output.stdout.parse().unwrap();
    let mut findings = report["findings"].as_array().unwrap().iter();
    assert!(
        findings.any(|finding| finding["accepted"] == true),
        "{report:#}"
    );
}

/// Returns a connection string for a directory without a socket. A command that accepts its
/// arguments and its configuration then fails with exit code 4, and otherwise with 2.
fn absent_server(folder: &Path) -> String {
    format!("host={} user=tailer dbname=shop", folder.display())
}

/// Returns `command --option <>` for each option of every command, and its default.
fn flags() -> BTreeSet<String> {
    let help = |arguments: &[&str]| run_in(&[], arguments).stdout;
    let overview = help(&["--help"]);
    let mut all = BTreeSet::new();
    for command in commands_in(&overview) {
        let text = help(&[command, "--help"]);
        // An option's description follows after two spaces or on the next line, and can span
        // several lines.
        let mut options: Vec<(String, String)> = Vec::new();
        for line in text.lines().map(str::trim) {
            if line.starts_with("-") && !line.starts_with("- ") || line.starts_with('<') {
                let (typed, meaning) = line.split_once("  ").unwrap_or((line, ""));
                let given = typed
                    .split('<')
                    .map(|part| part.split_once('>').map_or(part, |(_, rest)| rest));
                let option = format!("{command} {}", given.collect::<Vec<_>>().join("<>"));
                options.push((option, meaning.to_owned()));
            } else if let Some((_, meaning)) = options.last_mut() {
                *meaning += &format!(" {line}");
            }
        }
        for (option, meaning) in options {
            let defaults = meaning
                .split("[default: ")
                .skip(1)
                .filter_map(|rest| rest.split(']').next());
            all.extend(defaults.map(|default| format!("{option} [default: {default}]")));
            all.insert(option);
        }
    }
    all
}

#[apply(test)]
fn the_flags_match_the_snapshot() {
    let mut flags = flags();
    // A default of several words is a description, which may be reworded.
    flags.retain(|flag| {
        flag.split_once("[default: ")
            .is_none_or(|(_, default)| !default.contains(' '))
    });
    expect("flags.txt", &flags);
}

#[apply(test)]
fn the_arguments_give_the_exit_codes_of_the_snapshot() {
    let url = absent_server(&servers::folder("compat"));
    let brokers = format!("127.0.0.1:{}", servers::free_port());
    let run = |line: &str| {
        let (_, line) = line.split_once(' ').unwrap();
        let (variables, arguments): (Vec<_>, Vec<_>) = line
            .split(' ')
            .partition(|word| word.starts_with("OUTBOX_TAILER_"));
        let mut environment = vec![
            ("OUTBOX_TAILER_DATABASE_URL", &*url),
            ("OUTBOX_TAILER_BROKERS", &brokers),
        ];
        environment.extend(
            variables
                .iter()
                .map(|variable| variable.split_once('=').unwrap()),
        );
        format!("{} {line}", run_in(&environment, &arguments).code.unwrap())
    };
    let codes = Vec::from_iter(read("arguments.txt").lines().map(run));
    expect("arguments.txt", &codes);
}

#[apply(test)]
fn the_configurations_load_from_a_file_and_from_variables() {
    let folder = servers::folder("compat");
    let url = absent_server(&folder);
    std::fs::write(folder.join("url"), &url).unwrap();
    std::fs::write(folder.join("secret"), "secret").unwrap();
    crate::support::security::certify("tailer", None).write(&folder, "tls");
    let all = read("configurations.toml")
        .replace("{url}", &url)
        .replace("{folder}", folder.to_str().unwrap())
        .replace("{address}", &format!("127.0.0.1:{}", servers::free_port()));
    for text in all.split("\n# ---\n") {
        let path = folder.join("outbox-tailer.toml");
        std::fs::write(&path, text).unwrap();
        let output = run_in(&[], &["--config", path.to_str().unwrap(), "skip", "1"]);
        assert_eq!(output.code, Some(4), "{text}\n{output:#?}");

        let mut variables = Vec::new();
        let mut set = |name: &str, value: &toml::Value| {
            let text = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            variables.push((format!("OUTBOX_TAILER_{}", name.to_uppercase()), text));
        };
        for (section, value) in &text.parse::<toml::Table>().unwrap() {
            match value.as_table() {
                Some(keys) => keys
                    .iter()
                    .for_each(|(key, value)| set(&format!("{section}_{key}"), value)),
                None => set(section, value),
            }
        }
        let variables = Vec::from_iter(variables.iter().map(|(name, value)| (&**name, &**value)));
        let output = run_in(&variables, &["skip", "1"]);
        assert_eq!(output.code, Some(4), "{variables:#?}\n{output:#?}");
    }
}

/// No single setup provokes every fault and note, so this test reads the reference, which is generated
/// from the table of findings.
#[apply(test)]
fn the_findings_match_the_snapshot() {
    let reference = std::fs::read_to_string(format!("{ROOT}/docs/reference.md")).unwrap();
    let (findings, _) = reference.split_once("\n## Metrics\n").unwrap();
    let name = |row: &str| Some(row.strip_prefix("| `")?.split_once('`')?.0.to_owned());
    let names = BTreeSet::from_iter(findings.lines().filter_map(name));
    expect("findings.txt", &names);
}
