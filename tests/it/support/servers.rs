//! Real servers, started by the project's own scripts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};

use postgres::{Client, NoTls};
use tokio::net::TcpSocket;

use super::proxy::Proxy;
use super::timeouts::{fail_timed_out, run_parallel};

pub const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn script(name: &str, arguments: &[&str]) -> Output {
    script_in(&[], name, arguments)
}

fn script_in(environment: &[(&str, &str)], name: &str, arguments: &[&str]) -> Output {
    Command::new(format!("{ROOT}/scripts/{name}"))
        .args(arguments)
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|e| panic!("cannot run scripts/{name}: {e}"))
}

fn run_script(name: &str, arguments: &[&str]) -> String {
    run_script_with_env(&[], name, arguments)
}

fn run_script_with_env(environment: &[(&str, &str)], name: &str, arguments: &[&str]) -> String {
    let output = script_in(environment, name, arguments);
    let complaint = String::from_utf8_lossy(&output.stderr);
    if complaint.contains("not ready after") {
        fail_timed_out(&format!("scripts/{name} {arguments:?}: {complaint}"));
    }
    assert!(
        output.status.success(),
        "scripts/{name} {arguments:?}: {complaint}"
    );
    String::from_utf8_lossy(&output.stdout)
        .trim()
        .lines()
        .last()
        .unwrap_or_default()
        .to_owned()
}

/// Runs a command that must succeed, and returns its standard output.
pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(failure(&output), None, "{command:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns why the servers cannot run on this machine, or `None` if they can.
pub fn missing() -> Option<String> {
    unavailable("postgres.sh", &["default"]).or_else(|| unavailable("kafka.sh", &["fetch"]))
}

/// Without conda, the only PostgreSQL is the system's, and most tools are unavailable.
pub fn no_conda() -> Option<String> {
    unavailable("install/conda-forge.sh", &["available"]).map(|_| "conda is not installed".into())
}

/// The version of PostgreSQL for the tests that name none, as `scripts/postgres.sh` chooses it.
pub static DEFAULT_VERSION: LazyLock<String> =
    LazyLock::new(|| run_script("postgres.sh", &["default"]));

/// Returns whether [`DEFAULT_VERSION`] is this major version or a later one.
pub fn is_at_least(major: u32) -> bool {
    DEFAULT_VERSION.parse::<u32>().unwrap() >= major
}

pub fn no_row_filters() -> Option<String> {
    (!is_at_least(15)).then(|| "PostgreSQL 14 has no row filters".to_owned())
}

pub fn before_postgres_17() -> Option<String> {
    (!is_at_least(17)).then(|| "the test uses a feature of PostgreSQL 17".to_owned())
}

pub fn before_postgres_18() -> Option<String> {
    (!is_at_least(18)).then(|| "the test uses a feature of PostgreSQL 18".to_owned())
}

pub static JAVA_HOME: LazyLock<String> = LazyLock::new(|| run_script("install/java.sh", &["home"]));

/// Returns a command that runs a program of the JDK, such as `java` or `keytool`.
pub fn jdk(program: &str) -> Command {
    Command::new(format!("{}/bin/{program}", *JAVA_HOME))
}

/// Runs a script that installs something, and returns the reason if it fails.
pub fn unavailable(name: &str, arguments: &[&str]) -> Option<String> {
    failure(&script(name, arguments))
}

fn failure(output: &Output) -> Option<String> {
    let reason = String::from_utf8_lossy(&output.stderr);
    (!output.status.success()).then(|| reason.trim().to_owned())
}

pub fn no_postgres_19() -> Option<String> {
    unavailable("postgres.sh", &["fetch", "19"])
}

pub fn no_oldest_kafka() -> Option<String> {
    failure(&script_in(&[OLDEST], "kafka.sh", &["fetch"]))
}

pub fn no_apicurio() -> Option<String> {
    unavailable("install/apicurio.sh", &["fetch"])
}

/// Unpacks a Debian package and returns its directory, or the reason why it is unavailable.
pub fn debian_package(package: &str) -> Result<PathBuf, String> {
    let output = script("install/debian.sh", &["unpack", package]);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.code() {
        Some(0) => Ok(text(&output.stdout)
            .lines()
            .last()
            .unwrap_or_default()
            .into()),
        Some(3) => Err(text(&output.stderr)),
        _ => panic!(
            "scripts/install/debian.sh unpack {package}: {}",
            text(&output.stderr)
        ),
    }
}

/// Returns the `bin` directory of a PostgreSQL version.
pub fn programs_of(version: &str) -> PathBuf {
    PathBuf::from(run_script("postgres.sh", &["fetch", version])).join("bin")
}

/// Returns the directory under which the servers and the tests write.
pub fn scratch_root() -> PathBuf {
    std::env::var_os("OUTBOX_TESTS_FOLDER")
        .map_or_else(|| Path::new(ROOT).join(".dev/test"), PathBuf::from)
}

/// Creates a directory for this test run that an unprivileged server can use.
pub fn folder(name: &str) -> PathBuf {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let path = scratch_root().join(format!("{}-{number}-{name}", std::process::id()));
    std::fs::create_dir_all(&path).unwrap();
    path
}

/// Returns a free port that has not been returned before. It is below the ephemeral range, where a
/// client connecting to a stopped server could connect to itself or occupy the server's port.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(131);
    loop {
        let number = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = 11_000 + u16::try_from(number % 20_000).unwrap();
        // The probe does not listen: a process that another thread is starting can have a copy of
        // it for a moment, and a listener would keep the caller from binding the port.
        let probe = TcpSocket::new_v4().unwrap();
        probe.set_reuseaddr(true).unwrap();
        if probe.bind(SocketAddr::from(([127, 0, 0, 1], port))).is_ok() {
            return port;
        }
    }
}

pub struct Postgres {
    pub version: String,
    pub data: PathBuf,
    pub port: u16,
    settings: Vec<String>,
}

impl Postgres {
    pub fn start(settings: &[&str]) -> Self {
        Self::start_version(&DEFAULT_VERSION, settings)
    }

    pub fn start_version(version: &str, settings: &[&str]) -> Self {
        let server = Self::stopped(version, settings);
        server.start_again();
        server
    }

    /// Starts a server whose transaction ids have wrapped around this many times.
    pub fn start_in_epoch(epoch: u32) -> Self {
        let server = Self::stopped(&DEFAULT_VERSION, &[]);
        server.reset_wal(&["-e", &epoch.to_string()]);
        server.start_again();
        server
    }

    /// Initializes a server without starting it, so that files can be added to its data directory.
    pub fn stopped(version: &str, settings: &[&str]) -> Self {
        Self::stopped_in(folder("postgres"), version, settings)
    }

    /// Initializes a server in `folder` without starting it.
    pub fn stopped_in(folder: PathBuf, version: &str, settings: &[&str]) -> Self {
        let data = folder.join("data");
        run(Command::new("cp")
            .arg("-a")
            .args([&template(version), &data]));
        super::system_identifier::renew(&data);
        let settings = settings.iter().map(|s| (*s).to_owned()).collect();
        Postgres {
            version: version.to_owned(),
            data,
            port: free_port(),
            settings,
        }
    }

    /// A copy of a stopped server's data directory, not started.
    pub fn copy_of(server: &Postgres) -> Self {
        let data = folder("copy").join("data");
        let copied = Command::new("cp")
            .arg("-a")
            .args([&server.data, &data])
            .status()
            .unwrap();
        assert!(copied.success());
        Postgres {
            version: server.version.clone(),
            data,
            port: free_port(),
            settings: server.settings.clone(),
        }
    }

    /// Upgrades a stopped server to version 18 with `pg_upgrade`, and starts the new server on the
    /// same port.
    pub fn upgraded(old: &Postgres, settings: &[&str]) -> Self {
        let mut new = Self::stopped("18", settings);
        new.port = old.port;
        let data = new.data.to_str().unwrap();
        let old_data = old.data.to_str().unwrap();
        if old.version != "18" {
            run_script(
                "postgres.sh",
                &["run", "18", data, "pg_checksums", "--disable"],
            ); // older versions have no checksums by default
        }
        let from = programs_of(&old.version);
        let to = programs_of(&new.version);
        let from = from.to_str().unwrap();
        let to = to.to_str().unwrap();
        let upgrade = [
            "pg_upgrade",
            "-U",
            "postgres",
            "-b",
            from,
            "-B",
            to,
            "-d",
            old_data,
        ];
        let output = script(
            "postgres.sh",
            &[&["run", "18", data][..], &upgrade, &["--no-sync"]].concat(),
        );
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stdout)
        );
        new.start_again();
        new
    }

    /// Creates and starts a physical standby from a base backup. A primary whose installation has no
    /// `pg_basebackup` is stopped, copied and restarted instead, which ends its sessions.
    pub fn standby_of(primary: &Postgres, settings: &[&str]) -> Self {
        let standby = Self::stopped_standby_of(primary, settings);
        standby.start_again();
        standby
    }

    pub fn stopped_standby_of(primary: &Postgres, settings: &[&str]) -> Self {
        let program = programs_of(&primary.version).join("pg_basebackup");
        // Slot synchronization requires a database name.
        let primary_conninfo = format!(
            "host=127.0.0.1 port={} user=postgres dbname=postgres",
            primary.port
        );
        let data = folder("standby").join("data");
        if program.exists() {
            run(Command::new(program)
                .args(["-d", &primary_conninfo, "-R", "-c", "fast", "-D"])
                .arg(&data));
        } else {
            primary.stop("fast");
            run(Command::new("cp").arg("-a").args([&primary.data, &data]));
            primary.start_again();
            // A base backup has no slots.
            let slots = data.join("pg_replslot");
            std::fs::remove_dir_all(&slots).unwrap();
            std::fs::create_dir(slots).unwrap();
            std::fs::write(data.join("standby.signal"), "").unwrap();
            let conf = data.join("postgresql.auto.conf");
            let copied = std::fs::read_to_string(&conf).unwrap();
            let added = format!("{copied}primary_conninfo = '{primary_conninfo}'\n");
            std::fs::write(conf, added).unwrap();
        }
        let settings = settings.iter().map(|s| (*s).to_owned()).collect();
        Postgres {
            version: primary.version.clone(),
            data,
            port: free_port(),
            settings,
        }
    }

    /// Copies a slot's state file from the primary to this stopped standby, as Patroni does.
    pub fn copy_slot_from(&self, primary: &Postgres, slot: &str) {
        let folder = Path::new("pg_replslot").join(slot);
        std::fs::create_dir_all(self.data.join(&folder)).unwrap();
        let state = folder.join("state");
        std::fs::copy(primary.data.join(&state), self.data.join(&state)).unwrap();
    }

    pub fn start_again(&self) {
        self.start_in(&[]);
    }

    /// Starts the server with these environment variables.
    pub fn start_in(&self, environment: &[(&str, &str)]) {
        let port = self.port.to_string();
        let mut arguments = vec!["start", &self.version, self.data.to_str().unwrap(), &port];
        arguments.extend(self.settings.iter().map(String::as_str));
        run_script_with_env(environment, "postgres.sh", &arguments);
    }

    /// `mode`: fast, immediate or smart.
    pub fn stop(&self, mode: &str) {
        run_script("postgres.sh", &["stop", self.data.to_str().unwrap(), mode]);
    }

    /// Freezes all rows and restarts the server with `next` as its next transaction id. `next` must
    /// be the first id of a `pg_xact` page (32768 ids) and less than 2^31 ahead. No slot may exist.
    pub fn skip_transactions(&self, next: u64) {
        self.connect("postgres")
            .batch_execute("ALTER DATABASE template0 ALLOW_CONNECTIONS true")
            .unwrap();
        let vacuumed = Command::new(Self::programs().join("vacuumdb"))
            .args([
                "--all",
                "--freeze",
                "-h",
                "127.0.0.1",
                "-U",
                "postgres",
                "-p",
                &self.port.to_string(),
            ])
            .output()
            .unwrap();
        assert!(
            vacuumed.status.success(),
            "{}",
            String::from_utf8_lossy(&vacuumed.stderr)
        );
        self.stop("fast");
        let [epoch, xid] = [next >> 32, next % (1 << 32)].map(|part| part.to_string());
        self.reset_wal(&["-e", &epoch, "-x", &xid]);
        self.start_again();
    }

    /// Runs `pg_resetwal` on a stopped server.
    fn reset_wal(&self, options: &[&str]) {
        let data = self.data.to_str().unwrap();
        let command = ["run", &self.version, data, "pg_resetwal"];
        run_script("postgres.sh", &[&command, options].concat());
    }

    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }

    pub fn connect(&self, database: &str) -> Client {
        super::eventually("PostgreSQL accepts a connection", || {
            Client::connect(&self.url(database), NoTls).ok()
        })
    }

    /// Returns the `bin` directory of the default version.
    pub fn programs() -> PathBuf {
        programs_of(&DEFAULT_VERSION)
    }

    pub fn create_database(&self, name: &str) {
        // The default strategy writes the whole template to the WAL. Version 14 always copies files.
        let strategy = match self.version.as_str() {
            "14" => "",
            _ => "STRATEGY FILE_COPY",
        };
        let create = format!("CREATE DATABASE {name} {strategy}");
        self.connect("postgres").batch_execute(&create).unwrap();
    }

    /// Drops the databases of earlier tests, with their sessions and slots.
    fn drop_databases(&self) -> Result<(), postgres::Error> {
        let mut client = Client::connect(&self.url("postgres"), NoTls)?;
        let statements = "SELECT format('DROP DATABASE %I WITH (FORCE)', datname)
                          FROM pg_database WHERE NOT datistemplate AND datname <> 'postgres'";
        for row in client.query(statements, &[])? {
            client.batch_execute(row.get(0))?;
        }
        Ok(())
    }

    fn pid(&self) -> Option<i32> {
        let file = std::fs::read_to_string(self.data.join("postmaster.pid")).ok()?;
        file.lines().next()?.parse().ok()
    }

    pub fn log(&self) -> String {
        let mut path = self.data.clone().into_os_string();
        path.push(".log");
        std::fs::read_to_string(path).unwrap_or_default()
    }
}

/// The data directory that `initdb` has created for each version.
static TEMPLATES: Mutex<BTreeMap<String, PathBuf>> = Mutex::new(BTreeMap::new());

/// Returns a new cluster's data directory. Copying it takes a tenth of the time of `initdb`.
fn template(version: &str) -> PathBuf {
    let mut templates = TEMPLATES
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    let create = || {
        let data = folder("template").join("data");
        run_script("postgres.sh", &["init", version, data.to_str().unwrap()]);
        data
    };
    templates
        .entry(version.to_owned())
        .or_insert_with(create)
        .clone()
}

impl Drop for Postgres {
    fn drop(&mut self) {
        script(
            "postgres.sh",
            &["stop", self.data.to_str().unwrap(), "immediate"],
        );
        let _ = std::fs::remove_dir_all(self.data.parent().unwrap());
    }
}

/// A Kafka broker, either standalone or part of a cluster.
pub struct Kafka {
    pub folder: PathBuf,
    pub port: u16,
    /// The addresses of every broker of the cluster.
    cluster: String,
    properties: Vec<String>,
    environment: Vec<(&'static str, &'static str)>,
}

/// JVM options for a broker that runs for only seconds, too briefly to benefit from the optimizing
/// compiler.
const SHORT_LIVED: (&str, &str) = (
    "KAFKA_HEAP_OPTS",
    "-Xms64m -Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1",
);

/// JVM options for the broker that hundreds of tests share. With the smaller heap, it slows down
/// until requests time out.
const SHARED: (&str, &str) = (
    "KAFKA_HEAP_OPTS",
    "-Xms512m -Xmx1500m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:+ExitOnOutOfMemoryError",
);

/// A property for a broker that is never killed. With the short timeout of `scripts/kafka.sh`, a
/// stall gets the broker fenced, and its clients can then lose it for good.
pub const LONG_SESSION: &str = "broker.session.timeout.ms=60000";

/// Selects the oldest supported broker. Earlier ones cannot create a topic with the default
/// replication factor (KIP-464), which `init` requests.
const OLDEST: (&str, &str) = ("KAFKA_OLD_VERSION", "2.4.0");

/// Selects the newest broker that writes a commit or abort marker to a partition that had no leader
/// at that time. Later ones omit it (KAFKA-20734), as `faults::commit_markers` shows.
const KEEPS_MARKERS: (&str, &str) = ("KAFKA_OLD_VERSION", "4.2.2");

const CLUSTER_ID: (&str, &str) = ("KAFKA_CLUSTER_ID", "AAAAAAAAAAAAAAAAAAAAAA");

impl Kafka {
    pub fn start(properties: &[&str]) -> Self {
        Self::start_in(vec![SHORT_LIVED], properties)
    }

    /// Starts the oldest supported broker, with its own ZooKeeper.
    pub fn start_oldest() -> Self {
        Self::start_in(vec![SHORT_LIVED, OLDEST], &[])
    }

    /// Starts a node with a fixed cluster id, so that it can form a cluster with others started
    /// this way.
    pub fn start_in_cluster(properties: &[&str]) -> Self {
        Self::start_in(vec![SHORT_LIVED, CLUSTER_ID], properties)
    }

    /// Starts a node on which `exactly_once` survives an outage of all replicas. It has the fixed
    /// cluster id.
    pub fn start_keeping_markers(properties: &[&str]) -> Self {
        Self::start_in(vec![SHORT_LIVED, CLUSTER_ID, KEEPS_MARKERS], properties)
    }

    /// Starts a broker with the optimizing compiler enabled, for load tests.
    pub fn start_for_load(properties: &[&str]) -> Self {
        Self::start_in(Vec::new(), properties)
    }

    fn start_in(environment: Vec<(&'static str, &'static str)>, properties: &[&str]) -> Self {
        let port = free_port();
        let properties = properties
            .iter()
            .map(|p| p.replace("{port}", &port.to_string()))
            .collect();
        let cluster = format!("127.0.0.1:{port}");
        let kafka = Kafka {
            folder: folder("kafka"),
            port,
            cluster,
            properties,
            environment,
        };
        kafka.start_again();
        kafka
    }

    /// Starts three brokers that are also controllers, so the cluster survives the loss of any one.
    /// Topics have three replicas, of which two must be in sync.
    pub fn cluster(properties: &[&str]) -> Vec<Arc<Self>> {
        Self::cluster_in(&[SHORT_LIVED, CLUSTER_ID], properties)
    }

    /// Starts a cluster with the optimizing compiler enabled, and with timeouts that a saturated
    /// machine does not reach.
    pub fn cluster_for_load() -> Vec<Arc<Self>> {
        let timeouts = [
            LONG_SESSION,
            "replica.lag.time.max.ms=30000",
            "controller.quorum.fetch.timeout.ms=10000",
        ];
        let heap = ("KAFKA_HEAP_OPTS", "-Xms1g -Xmx1g -XX:+UseSerialGC");
        Self::cluster_in(&[CLUSTER_ID, heap], &timeouts)
    }

    fn cluster_in(
        environment: &[(&'static str, &'static str)],
        properties: &[&str],
    ) -> Vec<Arc<Self>> {
        let nodes: Vec<(u16, u16)> = (0..3).map(|_| (free_port(), free_port())).collect();
        let list = |separator: &str, entry: &dyn Fn(usize) -> String| {
            (0..nodes.len())
                .map(entry)
                .collect::<Vec<_>>()
                .join(separator)
        };
        let cluster = list(",", &|n| format!("127.0.0.1:{}", nodes[n].0));
        let voters = list(",", &|n| format!("{}@127.0.0.1:{}", n + 1, nodes[n].1));
        let broker = |n: usize| {
            let mut all = vec![
                format!("node.id={}", n + 1),
                format!("controller.quorum.voters={voters}"),
                "default.replication.factor=3".to_owned(),
                "min.insync.replicas=2".to_owned(),
                "offsets.topic.replication.factor=3".to_owned(),
                "transaction.state.log.replication.factor=3".to_owned(),
                // Remove a dead follower from the in-sync replicas, and replace a dead controller,
                // within seconds (defaults: 30 s and 2 s).
                "replica.lag.time.max.ms=3000".to_owned(),
                "controller.quorum.fetch.timeout.ms=2000".to_owned(),
                "leader.imbalance.check.interval.seconds=1".to_owned(),
            ];
            all.extend(
                properties
                    .iter()
                    .map(|p| p.replace("{port}", &nodes[n].0.to_string())),
            );
            Arc::new(Kafka {
                folder: folder("kafka"),
                port: nodes[n].0,
                cluster: cluster.clone(),
                properties: all,
                environment: environment.to_vec(),
            })
        };
        let brokers: Vec<Arc<Self>> = (0..nodes.len()).map(broker).collect();
        // Start the brokers in parallel, because none is ready until there is a quorum.
        run_parallel(brokers.iter().map(|broker| || broker.start_again()));
        brokers
    }

    pub fn start_again(&self) {
        self.start_again_with(&[]);
    }

    /// The `properties` apply only to this start.
    pub fn start_again_with(&self, properties: &[&str]) {
        let port = self.port.to_string();
        let mut arguments = vec!["start", self.folder.to_str().unwrap(), &port];
        arguments.extend(self.properties.iter().map(String::as_str));
        arguments.extend(properties);
        run_script_with_env(&self.environment, "kafka.sh", &arguments);
    }

    /// `signal`: TERM or KILL.
    pub fn stop(&self, signal: &str) {
        run_script("kafka.sh", &["stop", self.folder.to_str().unwrap(), signal]);
    }

    /// Sends a signal to the broker: `STOP` freezes it, and `CONT` resumes it.
    pub fn signal(&self, signal: &str) {
        let pid = self.pid().to_string();
        assert!(
            Command::new("kill")
                .args(["-s", signal, &pid])
                .status()
                .unwrap()
                .success()
        );
    }

    /// Returns whether the broker's process has exited.
    pub fn is_gone(&self) -> bool {
        std::fs::read_to_string(format!("/proc/{}/stat", self.pid())).map_or(true, |stat| {
            stat.rsplit(')')
                .next()
                .is_some_and(|rest| rest.trim().starts_with('Z'))
        })
    }

    /// Returns the bootstrap list, which contains every broker of the cluster.
    pub fn brokers(&self) -> String {
        self.cluster.clone()
    }

    pub fn pid(&self) -> i32 {
        std::fs::read_to_string(self.folder.join("kafka.pid"))
            .unwrap()
            .trim()
            .parse()
            .unwrap()
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        script("kafka.sh", &["stop", self.folder.to_str().unwrap(), "KILL"]);
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

static KAFKA: Mutex<Option<Arc<Kafka>>> = Mutex::new(None);

/// The servers that tests lease. One is free if only this list refers to it.
static POSTGRES: Mutex<Vec<Arc<Postgres>>> = Mutex::new(Vec::new());

thread_local! {
    static LEASE: RefCell<Option<Arc<Postgres>>> = const { RefCell::new(None) };
}

/// Returns a server that this thread has to itself until its test ends, so that it neither decodes
/// the WAL of other tests nor waits for their transactions. Later tests reuse the server, so it
/// must not be stopped or reconfigured.
pub fn shared_postgres() -> Arc<Postgres> {
    LEASE.with_borrow_mut(|lease| Arc::clone(lease.get_or_insert_with(lease_postgres)))
}

pub fn end_lease() {
    LEASE.take();
}

fn lease_postgres() -> Arc<Postgres> {
    let all = || POSTGRES.lock().unwrap();
    let free = all().iter().find(|it| Arc::strong_count(it) == 1).cloned();
    if let Some(server) = free {
        if server.drop_databases().is_ok() {
            return server;
        }
        // A test has left a prepared transaction or an active slot behind.
        all().retain(|other| !Arc::ptr_eq(other, &server));
    }
    let settings = [
        "max_replication_slots=100",
        "max_wal_senders=100",
        "max_prepared_transactions=10",
        "autovacuum=off",
    ];
    let server = Arc::new(Postgres::stopped(&DEFAULT_VERSION, &settings));
    // As on an old server, no transaction id fits in 32 bits, and no new OID in a signed integer.
    server.reset_wal(&["--epoch=3", "--next-oid=3000000000"]);
    server.start_again();
    all().push(Arc::clone(&server));
    server
}

/// Returns the process ids of the shared broker, and of the servers that tests lease.
pub fn shared_pids() -> (Option<i32>, Vec<i32>) {
    let broker = KAFKA
        .lock()
        .ok()
        .and_then(|it| it.as_deref().map(Kafka::pid));
    let servers = POSTGRES.lock().unwrap();
    (broker, servers.iter().filter_map(|it| it.pid()).collect())
}

/// Returns the broker shared by all tests that do not stop it. Each test has its own topic.
pub fn shared_kafka() -> Arc<Kafka> {
    let mut shared = KAFKA
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    Arc::clone(shared.get_or_insert_with(|| Arc::new(kafka_with_proxies())))
}

/// The address of the shared broker, once it runs.
static SHARED_BROKERS: OnceLock<String> = OnceLock::new();

pub fn is_shared(brokers: &str) -> bool {
    SHARED_BROKERS.get().is_some_and(|shared| shared == brokers)
}

/// Returns the shared broker and a dedicated proxy in front of one of its listeners.
pub fn shared_kafka_through_a_proxy() -> (Arc<Kafka>, Proxy) {
    let kafka = shared_kafka();
    let proxy = PROXIES
        .lock()
        .unwrap()
        .pop()
        .expect("no proxy is left; raise LISTENERS_BEHIND_PROXIES");
    (kafka, proxy)
}

/// Each test that uses a proxy needs its own listener, because clients connect to the listener's
/// advertised address.
const LISTENERS_BEHIND_PROXIES: usize = 20;
static PROXIES: Mutex<Vec<Proxy>> = Mutex::new(Vec::new());

fn kafka_with_proxies() -> Kafka {
    let mut properties = [
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT".to_owned(),
        "listeners=PLAINTEXT://127.0.0.1:{port}".to_owned(),
        "advertised.listeners=PLAINTEXT://127.0.0.1:{port}".to_owned(),
    ];
    let mut more = vec![LONG_SESSION.to_owned()];
    for n in 0..LISTENERS_BEHIND_PROXIES {
        let listener = free_port();
        let proxy = free_port();
        properties[0].push_str(&format!(",WIRE{n}:PLAINTEXT"));
        properties[1].push_str(&format!(",WIRE{n}://127.0.0.1:{listener}"));
        properties[2].push_str(&format!(",WIRE{n}://127.0.0.1:{proxy}"));
        more.push(format!("listener.name.wire{n}.num.network.threads=1"));
        PROXIES
            .lock()
            .unwrap()
            .push(Proxy::start_on(proxy, listener));
    }
    let all: Vec<&str> = properties.iter().chain(&more).map(String::as_str).collect();
    let kafka = Kafka::start_in(vec![SHARED], &all);
    SHARED_BROKERS.get_or_init(|| kafka.brokers());
    kafka
}

/// A running Apicurio Registry.
struct Apicurio {
    process: Child,
    address: SocketAddr,
    folder: PathBuf,
}

impl Apicurio {
    fn start() -> Self {
        let (folder, port) = (folder("apicurio"), free_port());
        let log = folder.join("log");
        let output = std::fs::File::create(&log).unwrap();
        let process = Command::new(format!("{ROOT}/scripts/install/apicurio.sh"))
            .args(["run", &port.to_string()])
            .stdin(Stdio::null())
            .stderr(output.try_clone().unwrap())
            .stdout(output)
            .spawn();
        let mut apicurio = Apicurio {
            process: process.unwrap(),
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            folder,
        };
        super::eventually("Apicurio accepts a connection", || {
            let status = apicurio.process.try_wait().unwrap();
            assert_eq!(status, None, "{}", std::fs::read_to_string(&log).unwrap());
            TcpStream::connect(apicurio.address).ok()
        });
        apicurio
    }
}

impl Drop for Apicurio {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

static APICURIO: Mutex<Option<Apicurio>> = Mutex::new(None);

/// Returns the address of the schema registry that all tests share.
pub fn shared_apicurio() -> SocketAddr {
    let mut shared = APICURIO
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    shared.get_or_insert_with(Apicurio::start).address
}

pub fn stop_shared() {
    drop(APICURIO.lock().map(|mut shared| shared.take()));
    end_lease();
    POSTGRES.lock().unwrap().clear();
    drop(KAFKA.lock().map(|mut shared| shared.take()));
    let templates = TEMPLATES.lock().map(|mut all| std::mem::take(&mut *all));
    for data in templates.unwrap_or_default().values() {
        let _ = std::fs::remove_dir_all(data.parent().unwrap());
    }
}

/// Sends a signal to every process of the server.
pub fn signal_all(postgres: &Postgres, signal: &str) {
    let postmaster = std::fs::read_to_string(postgres.data.join("postmaster.pid")).unwrap();
    let postmaster = postmaster.lines().next().unwrap();
    let children = Command::new("ps")
        .args(["-o", "pid=", "--ppid", postmaster])
        .output()
        .unwrap()
        .stdout;
    let children = String::from_utf8(children).unwrap();
    // Ignore errors for processes that have exited in the meantime.
    let _ = Command::new("kill")
        .args(["-s", signal, postmaster])
        .args(children.split_whitespace())
        .output();
}
