//! The `[postgres]` section: servers, authentication, replication slot and publication.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::connection::{self, ConnectionParameters};
use super::secret::{self, COMMAND_TIMEOUT, Secret, SecretCommand, if_empty, read_secret};
use super::text;
use super::tls::{TlsConfig, TlsMode};
use super::validation::{
    check_identifier, millis, reject_if, reject_with_hint, reject_zero, usage_error,
};
use crate::error::{Error, Result};

/// The default of `connect_timeout_ms`.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const PASSWORD_COMMAND: &str = "postgres.password_command";

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresConfig {
    /// The key `url`. Validation takes it, because `Debug` would print its password.
    #[serde(rename = "url")]
    pub(super) connection_string: Option<String>,
    pub(super) url_file: Option<PathBuf>,
    pub(super) user_file: Option<PathBuf>,
    password: Option<Secret>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) password_command: Option<SecretCommand>,
    pub(super) tls_mode: Option<TlsMode>,
    tls_ca_file: Option<PathBuf>,
    tls_certificate_file: Option<PathBuf>,
    tls_key_file: Option<PathBuf>,
    pub slot: String,
    pub publication: String,
    /// The role to which the setup commands grant the worker's privileges.
    pub worker_role: Option<String>,
    /// Whether the publication has a row filter, so that other slots stream the remaining events.
    pub row_filter: bool,
    /// Whether a row is published with the updates that its own transaction has made.
    pub updates: Option<bool>,
    /// Whether a prefix may be added although every role can emit logical decoding messages.
    pub messages_from_any_role: bool,
    /// Whether a partitioned outbox may be set up on PostgreSQL 14.
    pub accept_partitions_on_14: bool,
    pub failover: Option<bool>,
    connect_timeout_ms: Option<u64>,
    /// The time after which a connection that does not respond is closed.
    #[serde(rename = "silence_timeout_ms", deserialize_with = "millis")]
    pub silence_timeout: Duration,
    /// `SO_RCVBUF` of the replication connection. 0 keeps the kernel's default.
    pub receive_buffer_bytes: Option<usize>,

    /// The hosts, ports, user and database. It has a password only if the connection string
    /// contains one. With `url_file` or `user_file`, only [`PostgresConfig::reread`] returns the current values.
    #[serde(skip)]
    pub url: tokio_postgres::Config,
    /// The `tls_*` keys, completed with the parameters of the connection string.
    #[serde(skip)]
    pub tls: TlsConfig,
    #[serde(skip)]
    pub connect_timeout: Duration,
    #[serde(skip)]
    passfile: Option<PathBuf>,
    /// The database that the connection string named when the configuration was loaded.
    #[serde(skip)]
    first_database: Option<String>,
}

impl PostgresConfig {
    /// `has_file` says whether a configuration file was read, which affects the error for a missing URL.
    pub(super) fn validate(mut self, has_file: bool) -> Result<Self> {
        let hint = |file| {
            format!("set it in {file}, in OUTBOX_TAILER_POSTGRES_URL or with --database-url")
        };
        let given = match (self.connection_string.take(), &self.url_file) {
            (Some(url), None) => connection::parse(&url),
            (None, Some(path)) => read_url_file(path),
            (Some(_), Some(_)) => Err(usage_error(
                "postgres.url and postgres.url_file are both set",
                "remove one of them",
            )),
            _ if has_file => Err(usage_error(
                "postgres.url is missing",
                hint("the configuration file"),
            )),
            _ => Err(usage_error(
                "postgres.url is missing, and there is no outbox-tailer.toml in the current directory or in /etc/outbox-tailer",
                hint("a file passed with --config"),
            )),
        }?;
        self.check_user(&given)?;
        if let Some(command) = &self.password_command {
            command.validate(PASSWORD_COMMAND, r#"["get-password", "--for", "postgres"]"#)?;
            reject_with_hint(
                self.password.is_some() || self.password_file.is_some(),
                format!(
                    "{PASSWORD_COMMAND} is set together with postgres.password or postgres.password_file"
                ),
                "remove one of them",
            )?;
        }
        let slot = &self.slot;
        reject_if(
            !(1..=63).contains(&slot.len())
                || slot.contains(|c| !matches!(c, 'a'..='z' | '0'..='9' | '_')),
            format!(
                "postgres.slot = {slot:?}: a replication slot name must have 1 to 63 characters from a-z, 0-9 and _"
            ),
        )?;
        check_identifier(&self.publication, "postgres.publication")?;
        if let Some(role) = &self.worker_role {
            check_identifier(role, "postgres.worker_role")?;
        }
        if let (Some(mode), Some(sslmode)) = (self.tls_mode, given.tls.mode) {
            reject_with_hint(
                mode < sslmode && sslmode != TlsMode::Prefer,
                format!(
                    "postgres.tls_mode is {mode}, which is weaker than sslmode={sslmode} in postgres.url"
                ),
                format!("remove postgres.tls_mode; or, if {mode} is intended, remove sslmode"),
            )?;
        }
        self.use_connection_string(&given)?;
        for (why, names) in given.ignored {
            tracing::info!("postgres.url: ignoring {names}: {why}");
        }
        self.first_database = self.url.get_dbname().map(str::to_owned);
        let timeout = self.connect_timeout_ms.take().map(Duration::from_millis);
        self.connect_timeout = timeout.or(given.connect_timeout).unwrap_or(CONNECT_TIMEOUT);
        reject_zero(self.connect_timeout, "postgres.connect_timeout_ms")?;
        reject_zero(self.silence_timeout, "postgres.silence_timeout_ms")?;
        Ok(self)
    }

    /// Checks that some setting names the user, and that the database does not default to a user name that can change.
    fn check_user(&self, given: &ConnectionParameters) -> Result<()> {
        let key = if self.url_file.is_some() {
            "postgres.url_file"
        } else {
            "postgres.url"
        };
        reject_if(
            given.url.get_user().is_none() && self.user_file.is_none(),
            format!("{key} does not specify a user"),
        )?;
        reject_with_hint(
            given.url.get_dbname().is_none()
                && (self.url_file.is_some() || self.user_file.is_some()),
            format!("{key} does not specify a database"),
            "add it, because the default is the user's name, which can change",
        )
    }

    /// Takes the servers, the login and the TLS settings from a connection string. The `tls_*` keys take
    /// precedence, so that a URL copied from an application cannot weaken the configured TLS mode.
    fn use_connection_string(&mut self, given: &ConnectionParameters) -> Result<()> {
        let defaults = given.tls.clone();
        self.url = given.url.clone();
        self.passfile = given.passfile.clone();
        self.tls = TlsConfig {
            mode: self.tls_mode.or(defaults.mode),
            ca_file: self.tls_ca_file.clone().or(defaults.ca_file),
            certificate_file: self
                .tls_certificate_file
                .clone()
                .or(defaults.certificate_file),
            key_file: self.tls_key_file.clone().or(defaults.key_file),
        };
        reject_if(
            self.tls.certificate_file.is_some() != self.tls.key_file.is_some(),
            "postgres.tls_certificate_file and postgres.tls_key_file must be set together",
        )?;
        if self.tls.mode == Some(TlsMode::VerifyCa) && self.tls.ca_file.is_none() {
            return Err(Error::usage("postgres.tls_ca_file is missing, which the TLS mode verify-ca requires")
                .because("that mode does not verify the host name, and anyone can obtain a certificate from a public CA")
                .with_hint("set postgres.tls_ca_file to the server's CA, or postgres.tls_mode to verify-full"));
        }
        let verifies_host_name = matches!(self.tls.mode, None | Some(TlsMode::VerifyFull));
        reject_if(
            self.tls.uses_system_cas() && !verifies_host_name,
            "postgres.url: sslrootcert=system requires sslmode=verify-full, because anyone can obtain a certificate from a public CA",
        )?;
        reject_with_hint(
            given.has_host_and_address && verifies_host_name,
            "postgres.url: hostaddr together with host is not supported with sslmode=verify-full",
            "remove hostaddr, so that the host name is resolved",
        )
    }

    /// Returns the settings with the current contents of `url_file` and `user_file`. The database and the timeouts never change.
    pub fn reread(&self) -> Result<Self> {
        let mut current = self.clone();
        if let Some(path) = &self.url_file {
            let given = read_url_file(path)?;
            self.check_user(&given)?;
            reject_with_hint(
                given.url.get_dbname() != self.first_database.as_deref(),
                format!(
                    "postgres.url_file {} now names another database",
                    path.display()
                ),
                "correct the file, or restart outbox-tailer to use that database",
            )?;
            current.use_connection_string(&given)?;
            // `demo` works in a database of its own.
            current
                .url
                .dbname(self.url.get_dbname().unwrap_or_default());
        }
        if let Some(path) = &self.user_file {
            let text = text::read(path, "postgres.user_file")?;
            let user = text.trim();
            reject_with_hint(
                user.is_empty() || user.contains(char::is_control),
                format!(
                    "postgres.user_file {} does not contain a user name",
                    path.display()
                ),
                "write the name on one line, and nothing else",
            )?;
            current.url.user(user);
        }
        Ok(current)
    }

    /// Returns the password for a login at this host. Blocks while `password_command` runs.
    pub fn password_for(&self, host: &str, port: u16) -> Result<Option<Vec<u8>>> {
        let Some(command) = &self.password_command else {
            return self.password();
        };
        let user = self.url.get_user().unwrap_or_default();
        let variables = [
            ("PGHOST", host),
            ("PGPORT", &port.to_string()),
            ("PGUSER", user),
            ("PGDATABASE", self.url.get_dbname().unwrap_or(user)),
        ];
        let mut password = command.output(&variables, PASSWORD_COMMAND)?;
        password.pop_if(|last| *last == b'\n');
        password.pop_if(|last| *last == b'\r');
        if password.is_empty() || password.contains(&b'\n') || password.contains(&0) {
            return Err(
                Error::transient(format!("{PASSWORD_COMMAND} did not print a password"))
                    .with_hint("it must print the password on one line, and nothing else"),
            );
        }
        Ok(Some(password))
    }

    /// Returns how long it may take to obtain a password, which a timeout around a login must allow for.
    pub fn password_timeout(&self) -> Duration {
        self.password_command
            .as_ref()
            .map_or(Duration::ZERO, |_| COMMAND_TIMEOUT)
    }

    /// Returns the password from any source but `password_command`. Password files are reread on each call, so that a new
    /// connection picks up a rotated password.
    pub fn password(&self) -> Result<Option<Vec<u8>>> {
        let given = read_secret(
            &self.password,
            &self.password_file,
            "postgres.password_file",
        )?;
        Ok(match (given, self.url.get_password(), &self.passfile) {
            (Some(secret), ..) => Some(secret.0.into_bytes()),
            (_, Some(password), _) => Some(password.to_vec()),
            (.., Some(path)) => Some(secret::password_from_passfile(path, &self.url)?),
            _ => {
                std::env::home_dir().and_then(|home| secret::password_from_pgpass(&home, &self.url))
            }
        })
    }

    /// Returns whether any source provides a password.
    pub(crate) fn has_password(&self) -> bool {
        self.password_command.is_some() || matches!(self.password(), Ok(Some(_)))
    }

    /// Returns `password_file` if that file is empty.
    pub fn empty_password_file(&self) -> Option<&Path> {
        if_empty(&self.password_file)
    }

    /// Returns the configured file that the password comes from, for use in messages.
    pub fn password_file(&self) -> Option<&Path> {
        let is_given = self.password.is_some()
            || self.password_command.is_some()
            || self.url.get_password().is_some();
        self.password_file
            .as_deref()
            .or(self.passfile.as_deref().filter(|_| !is_given))
    }
}

fn read_url_file(path: &Path) -> Result<ConnectionParameters> {
    let text = text::read(path, "postgres.url_file")?;
    let invalid = Error::usage(format!(
        "postgres.url_file {} does not contain a valid connection string",
        path.display()
    ));
    if text.trim().is_empty() {
        return Err(invalid.because("the file is empty"));
    }
    connection::parse(&text).map_err(|e| invalid.because(e.line()))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BASE, error_of, with};
    use super::super::{Overrides, parse};
    use super::*;

    #[test]
    fn the_error_for_a_malformed_url_omits_the_password() {
        for url in [
            "postgres://u:S3cr3t%zz@h:port/db",
            "host=h user=u sslmode= password=S3cr3t",
            "host=h user=u sslmode='require\tpassword=S3cr3t",
        ] {
            let text = error_of(BASE, &[("OUTBOX_TAILER_POSTGRES_URL", url)]);
            assert!(!text.contains("S3cr3t"), "{text}");
        }
        assert!(
            !format!(
                "{:?}",
                with(BASE, &[("OUTBOX_TAILER_POSTGRES_PASSWORD", "S3cr3t")]).unwrap()
            )
            .contains("S3cr3t")
        );
    }

    #[test]
    fn verify_ca_requires_a_ca_file() {
        let url = "OUTBOX_TAILER_POSTGRES_URL";
        for mode in [
            (url, "host=h user=u sslmode=verify-ca"),
            ("OUTBOX_TAILER_POSTGRES_TLS_MODE", "verify-ca"),
        ] {
            assert!(error_of(BASE, &[mode]).contains("tls_ca_file is missing"));
            let ca_file = ("OUTBOX_TAILER_POSTGRES_TLS_CA_FILE", "/absent");
            assert!(error_of(BASE, &[mode, ca_file]).contains("could not read /absent"));
        }
    }

    #[test]
    fn tls_mode_cannot_weaken_what_the_url_requires() {
        let modes = |url, mode| {
            [
                ("OUTBOX_TAILER_POSTGRES_URL", url),
                ("OUTBOX_TAILER_POSTGRES_TLS_MODE", mode),
            ]
        };
        let require = "host=h user=u sslmode=require";
        assert!(error_of(BASE, &modes(require, "prefer")).contains("weaker than sslmode=require"));
        assert!(with(BASE, &modes(require, "verify-full")).is_ok());
        assert!(with(BASE, &modes("host=h user=u sslmode=prefer", "disable")).is_ok());
    }

    #[test]
    fn libpq_tls_parameters_are_understood_in_both_forms() {
        for url in [
            "postgres://u@h/db?application_name=x&sslmode=verify-full&sslrootcert=%2Fca%20x.pem",
            "host=h user=u  dbname=db sslmode = verify-full sslrootcert='/ca x.pem' password='it\\'s'",
        ] {
            // `parse` does not read the CA file, so the file need not exist.
            let flags = Overrides {
                url: Some(url.to_owned()),
                ..Overrides::default()
            };
            let config =
                parse(Some(BASE), "c.toml".to_owned(), std::iter::empty(), &flags).unwrap();
            assert_eq!(config.postgres.tls.mode, Some(TlsMode::VerifyFull), "{url}");
            assert_eq!(
                config.postgres.tls.ca_file.as_deref(),
                Some(Path::new("/ca x.pem")),
                "{url}"
            );
            assert_eq!(config.postgres.url.get_dbname(), Some("db"));
        }
        let text = error_of(
            BASE,
            &[(
                "OUTBOX_TAILER_POSTGRES_URL",
                "postgres://u@h/db?sslmode=verify_full",
            )],
        );
        assert!(text.contains("verify_full is not one of"), "{text}");
    }

    #[test]
    fn passwords_with_special_characters_survive_every_form() {
        let password = "p@s:s/w#o%r$d{ü}'\"\\ x";
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&file, format!("{password}\n")).unwrap();
        let encoded: String = password.bytes().map(|b| format!("%{b:02X}")).collect();
        let quoted = password.replace('\\', "\\\\").replace('\'', "\\'");
        for env in [
            vec![(
                "OUTBOX_TAILER_POSTGRES_URL",
                format!("postgres://u:{encoded}@h/db"),
            )],
            vec![(
                "OUTBOX_TAILER_POSTGRES_PASSWORD_FILE",
                file.display().to_string(),
            )],
            vec![(
                "OUTBOX_TAILER_POSTGRES_URL",
                format!("host=h user=u dbname=db password='{quoted}'"),
            )],
        ] {
            let env: Vec<(&str, &str)> = env.iter().map(|(k, v)| (*k, v.as_str())).collect();
            let config = with(BASE, &env).unwrap();
            assert_eq!(
                String::from_utf8(config.postgres.password().unwrap().unwrap()).unwrap(),
                password,
                "{env:?}"
            );
        }
    }

    fn config_with_url(url: &str) -> Result<PostgresConfig> {
        Ok(with(BASE, &[("OUTBOX_TAILER_POSTGRES_URL", url)])?.postgres)
    }

    /// Returns the hosts, ports, user, password and database of a URL on one line.
    fn parts(url: &str) -> String {
        let config = config_with_url(url)
            .unwrap_or_else(|e| panic!("{url}: {}", e.line()))
            .url;
        let hosts: Vec<String> = config
            .get_hosts()
            .iter()
            .map(|host| format!("{host:?}"))
            .collect();
        let text =
            |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
        format!(
            "{} {:?} {} {} {}",
            hosts.join(","),
            config.get_ports(),
            config.get_user().unwrap_or("-"),
            text(config.get_password()),
            config.get_dbname().unwrap_or("-")
        )
    }

    #[test]
    fn connection_strings_of_applications_are_understood() {
        let plain = "Tcp(\"h\") [5432] u p shop";
        for url in [
            "postgres://u:p@h/shop",
            "  postgres://u:p@h:5432/shop\n",
            "postgresql+asyncpg://u:p@h/shop?prepared_statement_cache_size=0",
            "postgres+psycopg2://u:p@h/shop?client_encoding=utf8&timeout=5",
            "postgis://u:p@h/shop?pool=5&encoding=unicode&prepared_statements=false",
            "postgres://u:p@h/shop?schema=public&connection_limit=5&pgbouncer=true",
            "postgres://u:p@h/shop?gssencmode=disable&sslsni=1&keepalives=1&keepalives_count=3&tcp_user_timeout=9",
            "postgres://u:p@h/shop?target_session_attrs=read-write&load_balance_hosts=random&application_name=a%40b",
            "postgres://u:p@h/shop?channel_binding=require&sslnegotiation=postgres&ssl_min_protocol_version=TLSv1.2",
            "jdbc:postgresql://h/shop?user=u&password=p&ssl=false&currentSchema=public&ApplicationName=x&prepareThreshold=0",
            "jdbc:postgresql://h:5432/shop?user=u&password=p&reWriteBatchedInserts",
            "host=h port=5432 user=u password=p dbname=shop client_encoding=UTF8",
        ] {
            assert_eq!(parts(url).replace("[] ", "[5432] "), plain, "{url}");
        }
        assert_eq!(
            parts("postgres://u@a:1,b,[::1]:3/d"),
            r#"Tcp("a"),Tcp("b"),Tcp("::1") [1, 5432, 3] u  d"#
        );
        assert_eq!(
            parts("postgres://u:p@localhost/d?host=/run/pg"),
            r#"Unix("/run/pg") [] u p d"#
        );
        assert_eq!(
            parts("postgres:///d?user=u&host=h&port=5433"),
            r#"Tcp("h") [5433] u  d"#
        );
        assert_eq!(
            parts("user=u dbname=d hostaddr=10.1.2.3"),
            r#"Tcp("10.1.2.3") [] u  d"#
        );
        assert_eq!(
            parts("jdbc:postgresql://h/d?user=u&password=a+b%2B"),
            r#"Tcp("h") [] u a b+ d"#
        );
        assert_eq!(
            config_with_url("postgres://u@h/d?connect_timeout=3")
                .unwrap()
                .connect_timeout,
            Duration::from_secs(3)
        );
        assert_eq!(
            config_with_url("postgres://u@h/d?connect_timeout=0")
                .unwrap()
                .connect_timeout,
            Duration::from_secs(10)
        );
        for (parameter, mode) in [
            ("ssl=true", TlsMode::Require),
            ("ssl=true&sslmode=require", TlsMode::Require),
            ("sslmode=VERIFY-FULL&ssl=true", TlsMode::VerifyFull),
            ("ssl=verify-full", TlsMode::VerifyFull),
            ("sslmode=no-verify", TlsMode::Require),
            ("sslmode=allow", TlsMode::Prefer),
        ] {
            assert_eq!(
                config_with_url(&format!("postgres://u@h/d?{parameter}"))
                    .unwrap()
                    .tls
                    .mode,
                Some(mode),
                "{parameter}"
            );
        }
        assert_eq!(
            config_with_url("jdbc:postgresql://h/d?user=u&ssl=true")
                .unwrap()
                .tls
                .mode,
            Some(TlsMode::VerifyFull)
        );
    }

    #[test]
    fn errors_name_the_parameter_but_not_its_value() {
        for (url, expected) in [
            (
                "postgres://u:S3cr3t@h/d?sslrotcert=V4lue",
                "unknown parameter `sslrotcert`; did you mean `sslrootcert`?",
            ),
            (
                "host=h user=u password=S3cr3t sslcrl=V4lue",
                "sslcrl is not supported",
            ),
            (
                "postgres://u:S3cr3t@h:543210/d",
                "the port must be a number from 1 to 65535",
            ),
            (
                "postgres://u:S3cr3t",
                "the port must be a number from 1 to 65535",
            ),
            (
                "postgres://u:S3cr3t@h/d?connect_timeout=V4lue",
                "connect_timeout must be a whole number of seconds",
            ),
            (
                "postgres://u:S3cr3t@h/d?service=V4lue",
                "service is not supported",
            ),
            (
                "postgres://u:S3cr3t@h/d?V4lue=1",
                "unknown parameter, not shown",
            ),
            (
                "postgres://u:S3cr3t@h/d?V4lue",
                "a query parameter has no value",
            ),
            (
                "postgres://u:S3cr3t@h/d?sslrootcert=system&sslmode=require",
                "requires sslmode=verify-full",
            ),
            (
                "postgres://u:S3cr3t@h/d?hostaddr=10.0.0.1",
                "hostaddr together with host",
            ),
            ("\"postgres://u:S3cr3t@h/d\"", "starts with a quote"),
            (
                "jdbc:postgresql:V4lue",
                "write jdbc:postgresql://host:5432/database",
            ),
            ("mysql://u:S3cr3t@h/d", "scheme is not a PostgreSQL one"),
            (
                "Host=h;Username=u;Password=S3cr3t;Database=d",
                "cannot be separated by semicolons",
            ),
            (
                "u:S3cr3t@h/d",
                "write postgres://user:password@host:5432/database",
            ),
        ] {
            let message = error_of(BASE, &[("OUTBOX_TAILER_POSTGRES_URL", url)]);
            assert!(
                message.starts_with("postgres.url: ") && message.contains(expected),
                "{url}: {message}"
            );
            assert!(
                !message.contains("S3cr3t") && !message.contains("V4lue"),
                "{message}"
            );
        }
    }

    /// A password with unescaped special characters is either parsed correctly or rejected. No part
    /// of it becomes a host or a parameter name.
    #[test]
    fn no_piece_of_a_password_becomes_a_host() {
        for password in [
            "S@cret",
            "S:c@ret",
            "S/cret",
            "S?cret",
            "S#cret",
            "S%cret",
            "S@c/ret",
            "S@c?ret",
            "S@c?r=et",
            "S@c:1/ret",
            "S?c=r&e=t",
            "S/@cret",
            "1/S@cret",
        ] {
            let url = format!("postgres://u:{password}@h/d?sslmode=prefer");
            match config_with_url(&url) {
                Ok(settings) => {
                    assert_eq!(
                        settings.password().unwrap().unwrap(),
                        password.as_bytes(),
                        "{url}"
                    );
                    assert_eq!(
                        format!("{:?}", settings.url.get_hosts()),
                        r#"[Tcp("h")]"#,
                        "{url}"
                    );
                }
                Err(e) => {
                    let message = e.line();
                    assert!(message.contains("%40 "), "{url}: {message}");
                    assert!(!message.contains("ret"), "{url}: {message}");
                }
            }
        }
        for pairs in [
            "host=h user=u password=two wor=ds",
            "host=h user=u password=two words dbname=d",
        ] {
            let message = error_of(BASE, &[("OUTBOX_TAILER_POSTGRES_URL", pairs)]);
            assert!(
                message.contains("in quotes") && !message.contains("wor="),
                "{message}"
            );
        }
    }

    #[test]
    fn a_passfile_gives_the_password_of_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(
            &file,
            "# of the team\na:5432:d:u:one\nb:*:d:u:one\nc:*:*:*:two\n",
        )
        .unwrap();
        let password = |hosts: &str| {
            let url = format!("postgres://u@{hosts}/d?passfile={}", file.display());
            config_with_url(&url)
                .unwrap()
                .password()
                .map(|secret| String::from_utf8(secret.unwrap()).unwrap())
        };
        assert_eq!(password("a,b").unwrap(), "one");
        assert_eq!(password("c").unwrap(), "two");
        assert!(
            password("a,c")
                .unwrap_err()
                .line()
                .contains("same password for all of them")
        );
        assert!(
            password("a:1")
                .unwrap_err()
                .line()
                .contains("no entry for this host")
        );
    }
}
