//! The names and values that users of a release have in their scripts and configurations.

use std::path::Path;

use super::Release;
use crate::compat::surface::{self, expect, expect_at_least};
use crate::support::servers::{self, ROOT};
use crate::support::worker::run_in;

/// Returns a connection string for a directory without a socket. A command that accepts its
/// arguments and its configuration then fails with exit code 4, and otherwise with 2.
fn absent_server(folder: &Path) -> String {
    format!("host={} user=tailer dbname=shop", folder.display())
}

pub(super) fn compare_flags(release: &Release) {
    let mut flags = surface::flags(|arguments| run_in(&[], arguments).stdout);
    // A default of several words is a description, which may be reworded.
    flags.retain(|flag| {
        flag.split_once("[default: ")
            .is_none_or(|(_, default)| !default.contains(' '))
    });
    expect_at_least(&(release.file)("flags.txt"), &flags);
}

pub(super) fn compare_exit_codes(release: &Release) {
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
    let codes = Vec::from_iter(release.read("arguments.txt").lines().map(run));
    expect(&(release.file)("arguments.txt"), &codes);
}

pub(super) fn load_configurations(release: &Release) {
    let folder = servers::folder("compat");
    let url = absent_server(&folder);
    std::fs::write(folder.join("url"), &url).unwrap();
    std::fs::write(folder.join("secret"), "secret").unwrap();
    crate::support::security::certify("tailer", None).write(&folder, "tls");
    let all = release
        .read("configurations.toml")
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
pub(super) fn find_finding_names(release: &Release) {
    let reference = std::fs::read_to_string(format!("{ROOT}/docs/reference.md")).unwrap();
    let names = release.read("findings.txt");
    let gone = Vec::from_iter(
        names
            .lines()
            .filter(|name| !reference.contains(&format!("\n| `{name}` |"))),
    );
    assert!(gone.is_empty(), "{gone:?}");
}
