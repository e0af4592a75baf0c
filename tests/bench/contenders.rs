//! The programs under comparison, each started as its users would start it.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::File;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use crate::backlog::{Backlog, PREFIX, PUBLICATION, SCHEMA};
use crate::connect::{self, FOR_LATENCY, POLL_INTERVALS_MS};
use crate::site::BenchEnv;
use crate::steady::KEYS;
use crate::support::kafka_proxy::JAVA_CLIENT_ID;
use crate::support::sender::Sender;
use crate::support::servers::{self, Postgres};
use crate::support::{within, worker};
use crate::{processes, profile};

/// The default headers, and the trace context.
const TRACED_HEADERS: &str = "headers = [
    { name = 'eventType', column = 'event_type' },
    { name = 'revision', column = 'revision' },
    { name = 'traceparent', column = 'traceparent' },
]";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contender {
    /// `pg_recvlogical` writing to /dev/null, which measures only the server's decoding and
    /// sending.
    Floor,
    /// A client that neither decrypts nor parses the stream; see [`crate::discard`].
    Discard,
    /// `pg_recvlogical` with streamed transactions, piped into the program `bare-producer`.
    Bare,
    /// The same with Kafka transactions.
    BareOnce,
    /// The worker with its default settings, so `init` chooses the sender.
    Tailer,
    /// The same again. Its ratio to [`Contender::Tailer`] shows the noise.
    Control,
    /// Another build of the worker, which `BASELINE` names.
    Baseline,
    /// The worker with `kafka.producers = 1`.
    TailerUnpooled,
    /// The worker with the largest pool of producers that can be configured.
    TailerPool,
    /// The worker with streamed transactions turned off.
    TailerUnstreamed,
    /// The worker with continuous verification every second.
    TailerVerifying,
    /// The worker, with its metrics scraped once a second.
    TailerScraped,
    /// The worker, with one topic for each event type.
    TailerTopics,
    /// The worker with `delivery = "exactly_once"`.
    TailerOnce,
    /// The worker with `sender = "librdkafka"`.
    Librdkafka,
    /// The worker with `sender = "librdkafka"` and `delivery = "exactly_once"`.
    LibrdkafkaOnce,
    /// The worker with `sender = "builtin"`.
    Builtin,
    /// The worker with `sender = "builtin"` and `delivery = "exactly_once"`.
    BuiltinOnce,
    /// The worker with `prefix` instead of `table`, for a backlog of logical messages.
    TailerMessages,
    /// The worker with `payload_format = "avro"`.
    TailerAvro,
    /// The worker with `observe.traces = true`.
    TailerTracing,
    Debezium,
    /// Debezium in a distributed Connect worker with `exactly.once.source.support=enabled`.
    DebeziumOnce,
    /// Debezium's Kafka producer alone. The writers send it the number of each committed event.
    JavaProducer,
    /// See [`crate::poll`].
    Poller,
}

impl Contender {
    pub fn is_exactly_once(self) -> bool {
        matches!(
            self,
            Contender::TailerOnce
                | Contender::BareOnce
                | Contender::LibrdkafkaOnce
                | Contender::BuiltinOnce
                | Contender::DebeziumOnce
        )
    }

    pub fn is_bare(self) -> bool {
        matches!(self, Contender::Bare | Contender::BareOnce)
    }

    pub fn is_debezium(self) -> bool {
        matches!(self, Contender::Debezium | Contender::DebeziumOnce)
    }

    pub fn name(self) -> &'static str {
        match self {
            Contender::Floor => "pg_recvlogical",
            Contender::Tailer => "outbox-tailer",
            Contender::TailerScraped => "outbox-tailer-scraped",
            Contender::TailerTopics => "outbox-tailer-topics",
            Contender::TailerOnce => "outbox-tailer-exactly-once",
            Contender::Control => "control",
            Contender::Librdkafka => "outbox-tailer-librdkafka",
            Contender::LibrdkafkaOnce => "outbox-tailer-librdkafka-exactly-once",
            Contender::Builtin => "outbox-tailer-builtin",
            Contender::BuiltinOnce => "outbox-tailer-builtin-exactly-once",
            Contender::TailerUnstreamed => "outbox-tailer-unstreamed",
            Contender::TailerVerifying => "outbox-tailer-verifying",
            Contender::TailerMessages => "outbox-tailer-messages",
            Contender::TailerAvro => "outbox-tailer-avro",
            Contender::TailerTracing => "outbox-tailer-tracing",
            Contender::Baseline => "baseline",
            Contender::TailerPool => "outbox-tailer-pool",
            Contender::TailerUnpooled => "outbox-tailer-one-producer",
            Contender::JavaProducer => "java-producer",
            Contender::Discard => "discarding-reader",
            Contender::Bare => "bare-producer",
            Contender::BareOnce => "bare-producer-exactly-once",
            Contender::Debezium => "debezium",
            Contender::DebeziumOnce => "debezium-exactly-once",
            Contender::Poller => "poller",
        }
    }
}

/// How the contender reaches PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    Unix,
    /// The contender runs in its own network namespace, and reaches PostgreSQL and Kafka over a
    /// veth pair.
    Veth,
    /// Loopback, with TLS to PostgreSQL.
    Tls,
    /// Loopback, with a proxy that makes the round trip to Kafka 5 ms.
    Remote,
}

impl Transport {
    pub fn name(self) -> &'static str {
        match self {
            Transport::Tcp => "tcp",
            Transport::Unix => "unix",
            Transport::Veth => "veth",
            Transport::Tls => "tls",
            Transport::Remote => "remote",
        }
    }

    fn sslmode(self) -> &'static str {
        match self {
            Transport::Tls => "require",
            _ => "disable",
        }
    }
}

/// The source slot and the destination topic of one run.
pub struct Job<'a> {
    pub site: &'a BenchEnv,
    pub backlog: &'a Backlog,
    pub transport: Transport,
    pub slot: &'a str,
    pub brokers: &'a str,
    /// The topic, or the common prefix of the topics if a column completes the name.
    pub topic: &'a str,
}

impl Job<'_> {
    /// Performs the setup that an operator would do beforehand, and returns the command to measure.
    pub fn prepare(&self, contender: Contender, folder: &Path) -> Command {
        let command = match contender {
            Contender::Floor => {
                let mut command = self.pg_recvlogical("/dev/null", &["proto_version=1"]);
                command.args(["--endpos", &self.backlog.end.to_string()]);
                command
            }
            Contender::Bare | Contender::BareOnce => {
                self.pg_recvlogical("-", &["proto_version=2", "streaming=on"])
            }
            Contender::Discard => unreachable!("it runs in this process"),
            Contender::Debezium => {
                let file = folder.join("connector.properties");
                std::fs::write(&file, self.connector(contender)).unwrap();
                connect::command(self.site, folder, self.brokers, FOR_LATENCY, &[file])
            }
            Contender::DebeziumOnce => {
                let properties = connect::exactly_once(self.topic);
                connect::command(self.site, folder, self.brokers, &properties, &[])
            }
            Contender::JavaProducer => self.java_producer(),
            Contender::Poller => crate::poll::prepare(self.backlog, self.brokers, self.topic),
            _ => {
                let config = self.configure(contender, folder);
                // Only the first call for a slot adopts it. Later calls find its position row.
                let init = program(contender, &config, &["init", "--adopt-slot", self.slot]);
                let output = self.in_namespace(init).output().unwrap();
                let stderr = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success(), "init: {stderr}");
                let log = match contender {
                    Contender::TailerOnce => profile::LOG_FILTER,
                    _ => "info",
                };
                program(
                    contender,
                    &config,
                    &["--log-format", "json", "--log", log, "run"],
                )
            }
        };
        self.in_namespace(command)
    }

    /// Returns the command that publishes the output of `pg_recvlogical`. It is from the worker's build.
    pub fn bare_producer(&self, contender: Contender, folder: &Path) -> Command {
        let config = self.configure(contender, folder);
        let worker = worker::program(&config, &[]);
        let program = Path::new(worker.get_program()).with_file_name("bare-producer");
        let mut command = Command::new(program);
        command.arg(config);
        command
    }

    fn in_namespace(&self, command: Command) -> Command {
        match (self.transport, &self.site.veth) {
            (Transport::Veth, Ok(veth)) => veth.enter(&command),
            _ => command,
        }
    }

    fn pg_recvlogical(&self, file: &str, options: &[&str]) -> Command {
        let mut command = Command::new(Postgres::programs().join("pg_recvlogical"));
        command
            .env("PGSSLMODE", self.transport.sslmode())
            .args(["--start", "--no-loop", "--fsync-interval=0", "-f", file])
            .args(["-U", "postgres", "-d", self.backlog.database()])
            .args(["-h", &self.host()])
            .args(["-p", &self.backlog.server.port.to_string()])
            .args(["--slot", self.slot])
            .arg(format!("--option=publication_names={PUBLICATION}"))
            .args(options.iter().map(|option| format!("--option={option}")));
        command
    }

    /// Writes the worker's configuration, with no tuning, and returns its path.
    pub fn configure(&self, contender: Contender, folder: &Path) -> PathBuf {
        let Job { slot, brokers, .. } = self;
        let url = format!(
            "host={} port={} user=postgres dbname={}",
            self.host(),
            self.backlog.server.port,
            self.backlog.database()
        );
        let tls_mode = self.transport.sslmode();
        let only = |wanted, text| if contender == wanted { text } else { "" };
        let streaming = only(Contender::TailerUnstreamed, "streaming = false");
        let delivery = if contender.is_exactly_once() {
            "delivery = 'exactly_once'"
        } else {
            ""
        };
        let sender = match contender {
            Contender::Builtin | Contender::BuiltinOnce => "sender = 'builtin'",
            Contender::Librdkafka | Contender::LibrdkafkaOnce => "sender = 'librdkafka'",
            Contender::TailerUnpooled => "sender = 'librdkafka'\nproducers = 1",
            Contender::TailerPool => "producers = 8",
            _ => "",
        };
        let verify = only(Contender::TailerVerifying, "[verify]\ninterval = '1s'");
        let topic = self.topic.to_owned() + only(Contender::TailerTopics, ".{event_type}");
        let source = match contender {
            Contender::TailerMessages => format!("prefix = '{PREFIX}'\npreset = 'order'"),
            _ => "table = 'public.outbox_event'".to_owned(),
        };
        let traces = only(Contender::TailerTracing, "traces = true");
        let headers = if self.backlog.workload.is_traced {
            TRACED_HEADERS
        } else {
            ""
        };
        let mut avro = String::new();
        if contender == Contender::TailerAvro {
            let registry = &self.site.registry;
            registry.register(&format!("{topic}-value"), SCHEMA);
            avro = format!("payload_format = 'avro'\n{}", registry.config());
        }
        let text = format!(
            "[postgres]
url = {url:?}
slot = {slot:?}
publication = {PUBLICATION:?}
tls_mode = {tls_mode:?}
[worker]
{streaming}
[kafka]
brokers = {brokers:?}
{delivery}
{sender}
{verify}
[observe]
listen = '127.0.0.1:0'
{traces}
[[outbox]]
{source}
{headers}
topic = {topic:?}
{avro}
"
        );
        let config = folder.join("outbox-tailer.toml");
        std::fs::write(&config, text).unwrap();
        config
    }

    /// Returns the properties of a connector with Debezium's outbox event router. It is named after
    /// the slot, so that it finds no offsets of an earlier run.
    pub fn connector(&self, contender: Contender) -> String {
        let [poll_interval_ms, _] = POLL_INTERVALS_MS;
        let delivery = match contender {
            Contender::DebeziumOnce => "exactly.once.support=required",
            _ => "",
        };
        format!(
            "name={slot}
connector.class=io.debezium.connector.postgresql.PostgresConnector
tasks.max=1
database.hostname={host}
database.port={port}
database.user=postgres
database.sslmode={sslmode}
database.dbname={database}
topic.prefix={slot}
plugin.name=pgoutput
slot.name={slot}
publication.name={PUBLICATION}
publication.autocreate.mode=disabled
snapshot.mode=no_data
table.include.list=public.outbox_event
tombstones.on.delete=false
max.batch.size=8192
max.queue.size=32768
poll.interval.ms={poll_interval_ms}
{delivery}
transforms=outbox
transforms.outbox.type=io.debezium.transforms.outbox.EventRouter
transforms.outbox.table.field.event.id=event_id
transforms.outbox.table.field.event.key=order_id
transforms.outbox.table.field.event.payload=payload
transforms.outbox.table.fields.additional.placement=event_type:header:eventType,revision:header:revision
transforms.outbox.route.by.field=event_type
transforms.outbox.route.topic.replacement={topic}
",
            host = self.host(),
            port = self.backlog.server.port,
            database = self.backlog.database(),
            sslmode = self.transport.sslmode(),
            slot = self.slot,
            topic = self.topic,
        )
    }

    fn java_producer(&self) -> Command {
        let fetched = self.site.connect.as_ref();
        let fetched = fetched.expect("it is planned only if Kafka Connect is available");
        let mut command = servers::jdk("java");
        command
            // The optimizing compiler would take CPU time from the short rounds.
            .args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp"])
            .arg(fetched.join("libs/*"))
            .arg(Path::new(servers::ROOT).join("tests/bench/Producer.java"))
            .args([self.brokers, JAVA_CLIENT_ID, self.topic, &KEYS.to_string()]);
        command
    }

    /// Returns the PostgreSQL host in a format that libpq, the worker and JDBC accept.
    fn host(&self) -> String {
        match (self.transport, &self.site.veth) {
            (Transport::Unix, _) => self.backlog.socket.to_str().unwrap().to_owned(),
            (Transport::Veth, Ok(veth)) => veth.address.clone(),
            _ => "127.0.0.1".to_owned(),
        }
    }
}

/// Returns the path of the build to compare with, if there is one.
pub fn baseline() -> Option<OsString> {
    std::env::var_os("BASELINE").filter(|path| !path.is_empty())
}

pub fn program(contender: Contender, config: &Path, arguments: &[&str]) -> Command {
    let command = Sender::Unset.run(|| worker::program(config, arguments));
    let Some(path) = baseline().filter(|_| contender == Contender::Baseline) else {
        return command;
    };
    let mut other = Command::new(path);
    let variables = command.get_envs();
    other
        .env_clear()
        .envs(variables.filter_map(|(name, value)| Some((name, value?))))
        .args(command.get_args());
    other
}

/// A child process whose output goes to a file. It is killed when dropped.
pub struct Running {
    child: Child,
    log: PathBuf,
}

impl Running {
    pub fn start(command: Command, folder: &Path) -> Self {
        Self::spawn(command, folder, Stdio::null(), Self::to_log)
    }

    /// Starts a process that reads from [`Self::input`].
    pub fn fed(command: Command, folder: &Path) -> Self {
        Self::spawn(command, folder, Stdio::piped(), Self::to_log)
    }

    pub fn input(&self) -> Option<&ChildStdin> {
        self.child.stdin.as_ref()
    }

    fn to_log(log: &File) -> Stdio {
        log.try_clone().unwrap().into()
    }

    /// Starts a process, and also returns a pipe from its standard output.
    pub fn piped(command: Command, folder: &Path) -> (Self, ChildStdout) {
        let mut running = Self::spawn(command, folder, Stdio::null(), |_| Stdio::piped());
        let output = running.child.stdout.take().unwrap();
        (running, output)
    }

    fn spawn(
        mut command: Command,
        folder: &Path,
        stdin: Stdio,
        stdout: fn(&File) -> Stdio,
    ) -> Self {
        let log = folder.join("log");
        let file = File::create(&log).unwrap();
        command.stdin(stdin).stdout(stdout(&file)).stderr(file);
        Running {
            child: command.spawn().unwrap(),
            log,
        }
    }

    /// Waits for the process to exit without reaping it, and returns its peak memory.
    pub fn watch(&self) -> Option<u64> {
        let mut rss_peak_bytes = None;
        while !self.has_ended() {
            rss_peak_bytes = processes::rss_peak_bytes(self.pid()).or(rss_peak_bytes);
            std::thread::sleep(Duration::from_millis(5)); // polls a condition
        }
        rss_peak_bytes
    }

    pub fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    /// Returns whether the process has exited, without reaping it, so that /proc keeps its CPU
    /// times.
    pub fn has_ended(&self) -> bool {
        processes::has_ended(self.pid())
    }

    /// Waits for the process to exit. Success and termination by SIGTERM are both accepted.
    pub fn wait(&mut self) -> Result<(), String> {
        let limit = Duration::from_secs(60);
        let status = within(limit, "the process ends", &mut || {
            self.child.try_wait().unwrap()
        });
        let terminated = status.signal() == Some(15) || status.code() == Some(128 + 15);
        if status.success() || terminated {
            Ok(())
        } else {
            Err(format!("{status}: {}", self.last_log_line()))
        }
    }

    pub fn stop(&mut self) -> Result<(), String> {
        if !self.has_ended() {
            processes::signal(self.pid(), "TERM");
        }
        self.wait()
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub fn folder(&self) -> &Path {
        self.log.parent().unwrap()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn last_log_line(&self) -> String {
        self.log()
            .lines()
            .rev()
            .find(|l| !l.trim().is_empty())
            .unwrap_or_default()
            .chars()
            .take(300)
            .collect()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Describes the versions of the measured programs.
pub fn versions(site: &BenchEnv) -> String {
    let first_line = |command: &mut Command| {
        let output = command.output().map(|o| o.stdout).unwrap_or_default();
        String::from_utf8_lossy(&output)
            .lines()
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    let commit = ["describe", "--always", "--dirty"];
    let commit = first_line(Command::new("git").args(commit).current_dir(servers::ROOT));
    let postgres = first_line(Command::new(Postgres::programs().join("postgres")).arg("--version"));
    let postgres = postgres.replace("postgres (PostgreSQL)", "PostgreSQL");
    let mut text = format!("commit `{commit}`, {postgres}, Kafka 4.4.0");
    if let Ok(connect) = &site.connect {
        let plugin = std::fs::read_dir(connect.join("plugins/debezium-connector-postgres"))
            .into_iter()
            .flatten();
        let names = plugin.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut versions = names.filter_map(|name| {
            Some(
                name.strip_prefix("debezium-connector-postgres-")?
                    .strip_suffix(".jar")?
                    .to_owned(),
            )
        });
        write!(text, ", Debezium {}", versions.next().unwrap_or_default()).unwrap();
    }
    text
}
