//! `make demo` and `make test` on a machine that lacks some programs. Hiding them from `PATH` is
//! not the whole proof: `make check-fresh-machine` uses a minimal system.

use std::net::TcpListener;
use std::process::{Command, Stdio};

use regex::Regex;

use crate::support::servers::{self, ROOT};
use crate::support::worker::{CommandOutput, finish};

const SERVER_TOOLS: &str = "java|mvn|micromamba|mamba|conda|python.*";

/// Runs `make` with the programs of `/usr/bin` whose names do not match `hidden`.
fn make_without(hidden: &str, arguments: &[&str]) -> CommandOutput {
    let hidden = Regex::new(&format!("^({hidden})$")).unwrap();
    let path = servers::folder("path");
    for program in std::fs::read_dir("/usr/bin").unwrap().flatten() {
        let name = program.file_name();
        if !hidden.is_match(&name.to_string_lossy()) {
            std::os::unix::fs::symlink(program.path(), path.join(name)).unwrap();
        }
    }
    let is_kept = |name: &str| name == "OUTBOX_DEV_DIR" || name.ends_with("_proxy");
    let make = Command::new("make")
        .args(arguments)
        .current_dir(ROOT)
        .env_clear()
        .envs(std::env::vars().filter(|(name, _)| is_kept(name)))
        .env("PATH", path)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    finish(make.unwrap())
}

fn no_system_postgres() -> Option<String> {
    servers::unavailable("install/system-postgres.sh", &[])
}

#[apply(test)]
#[before_release]
#[unless(no_system_postgres)]
fn the_demo_needs_no_conda_java_or_python_and_warns_of_nothing() {
    let in_use = TcpListener::bind("127.0.0.1:0").unwrap();
    let in_use = in_use.local_addr().unwrap().to_string();
    let listen = format!("OUTBOX_TAILER_OBSERVE_LISTEN={in_use}");
    let program = concat!("DEMO_PROGRAM=", env!("CARGO_BIN_EXE_outbox-tailer"));
    let output = make_without(SERVER_TOOLS, &["demo", "EVENTS=20", program, &listen]);
    assert_eq!(output.code, Some(0), "{output:#?}");
    for text in [
        "mock broker",
        "status page: http://127.0.0.1:",
        "published=20 lost=0",
    ] {
        assert!(output.stdout.contains(text), "{text}: {output:#?}");
    }
    assert!(!output.stdout.contains(&in_use), "{output:#?}");
    assert!(
        !output.stderr.to_lowercase().contains("warn"),
        "{output:#?}"
    );
}

#[apply(test)]
#[unless(no_system_postgres)]
fn everything_that_is_missing_is_named_before_the_build() {
    let hidden = format!(r"{SERVER_TOOLS}|cargo|c\+\+|pkg-config");
    let demo = make_without(
        &hidden,
        &["demo", "DATABASE_URL=postgres://shop:S3cr3t@127.0.0.1:1"],
    );
    let test = make_without(&hidden, &["test", "CI=true"]);
    for output in [&demo, &test] {
        assert_eq!(output.code, Some(2), "{output:#?}");
        for text in [
            "has built nothing",
            "rustup",
            "apt-get install g++ pkg-config",
        ] {
            assert!(output.stderr.contains(text), "{text}: {output:#?}");
        }
    }
    assert!(
        demo.stderr
            .starts_with("==> Using the server of DATABASE_URL"),
        "{demo:#?}"
    );
    assert!(!demo.stderr.contains("S3cr3t"), "{demo:#?}");
    let partial =
        Regex::new(r"^== PARTIAL RUN: it skips server tests.*install micromamba").unwrap();
    assert!(partial.is_match(&test.stdout), "{test:#?}");
    assert!(test.stderr.contains("as CI=true asks"), "{test:#?}");
}
