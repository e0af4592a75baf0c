//! Passwords and tokens, and the files and commands that provide them.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde::Deserialize;

use super::text;
use super::validation::reject_with_hint;
use crate::error::{Error, Result};

pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the output of a command that has exited. One of its background processes might keep the pipes open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// A string whose `Debug` output is redacted.
#[derive(Clone, Deserialize)]
#[serde(try_from = "toml::Value")]
pub struct Secret(pub(super) String);

/// serde's default error would print a password that was written as a number.
impl TryFrom<toml::Value> for Secret {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<Self, &'static str> {
        let text = value.as_str().ok_or("a password must be a quoted string")?;
        Ok(Secret(text.to_owned()))
    }
}

impl Secret {
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// Returns the content of `file` if there is one, and `value` otherwise. `key` names the file in
/// errors.
pub(super) fn read_secret(
    value: &Option<Secret>,
    file: &Option<PathBuf>,
    key: &str,
) -> Result<Option<Secret>> {
    let Some(path) = file else {
        return Ok(value.clone());
    };
    let text = text::read(path, key)?;
    // Editors and secret stores end a file with a line break.
    let line = text.strip_suffix("\r\n").or(text.strip_suffix('\n'));
    Ok(Some(Secret(line.unwrap_or(&text).to_owned())))
}

/// Returns the file if it can be read and is empty. That is valid, because a server may not ask for a password.
pub(super) fn if_empty(file: &Option<PathBuf>) -> Option<&Path> {
    let secret = read_secret(&None, file, "").ok()??;
    file.as_deref().filter(|_| secret.0.is_empty())
}

/// Returns a hint for a rejected login if the password looks like a mistake. It reveals no part of the password.
pub(crate) fn likely_mistake(password: &[u8]) -> Option<&'static str> {
    if password.last()?.is_ascii_whitespace() {
        Some("the password ends with whitespace, and only one line break is removed from a file")
    } else if password.starts_with(b"${") && password.ends_with(b"}") {
        Some(
            "the password looks like ${VARIABLE}, but variables in the configuration are not expanded",
        )
    } else {
        None
    }
}

/// A program that prints a secret, followed by its arguments.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
pub(super) struct SecretCommand(pub Vec<String>);

impl SecretCommand {
    /// Fails if the command of the configuration key `key` is empty.
    pub(super) fn validate(&self, key: &str, example: &str) -> Result<()> {
        reject_with_hint(
            self.0.first().is_none_or(String::is_empty),
            format!("{key} does not name a program"),
            format!("write a list such as {example}"),
        )
    }

    /// Runs the validated command without a shell, and returns its standard output. Blocks. `variables` are added to its environment.
    ///
    /// A program that does not exist or is not executable is a configuration error. Every other failure is transient.
    pub(super) fn output(&self, variables: &[(&str, &str)], key: &str) -> Result<Vec<u8>> {
        let program = &self.0[0];
        let failed = |e: std::io::Error| {
            let message = format!("{key}: could not run {program}");
            match e.kind() {
                ErrorKind::NotFound | ErrorKind::PermissionDenied => Error::usage(message),
                _ => Error::transient(message),
            }
            .with_source(e)
        };
        let mut child = Command::new(program)
            .args(&self.0[1..])
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let stdout = read_in_background(child.stdout.take());
        let stderr = read_in_background(child.stderr.take());
        let until = Instant::now() + COMMAND_TIMEOUT;
        let status = loop {
            if let Some(status) = child.try_wait().map_err(failed)? {
                break status;
            }
            if Instant::now() > until {
                let _ = child.kill();
                let _ = child.wait();
                let seconds = COMMAND_TIMEOUT.as_secs();
                return Err(Error::transient(format!(
                    "{key}: {program} did not exit within {seconds} s"
                )));
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        if status.success() {
            return Ok(stdout());
        }
        let stderr = String::from_utf8_lossy(&stderr()).into_owned();
        let last = stderr.trim().lines().last().unwrap_or_default();
        Err(Error::transient(format!(
            "{key}: {program} failed with {status}: {last}"
        )))
    }
}

/// Starts to read a pipe, and returns a function that waits briefly for its content.
fn read_in_background(pipe: Option<impl Read + Send + 'static>) -> impl Fn() -> Vec<u8> {
    let (done, output) = mpsc::channel();
    // Above the limit the pipe is closed, which ends the command.
    std::thread::spawn(move || done.send(text::read_to_limit(pipe?).ok()?).ok());
    move || output.recv_timeout(OUTPUT_TIMEOUT).unwrap_or_default()
}
