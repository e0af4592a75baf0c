//! Two PostgreSQL servers under a real Patroni, with its Raft implementation as the configuration store.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use postgres::{Client, NoTls};
use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::pages::yaml_blocks;
use crate::support::servers::{self, ROOT};

/// Returns the settings of the manual's block that starts with this comment.
pub fn documented(comment: &str) -> Value {
    let blocks = yaml_blocks("docs/cluster-managers.md");
    let title = format!("# {comment}\n");
    let block = blocks.iter().find(|block| block.starts_with(&title));
    serde_saphyr::from_str(block.expect(comment)).unwrap()
}

/// Adds the keys of `from` to `into`, at every depth.
fn merge(into: &mut Value, from: Value) {
    match from {
        Value::Object(members) => {
            for (key, value) in members {
                merge(&mut into[key], value);
            }
        }
        value => *into = value,
    }
}

struct Member {
    name: &'static str,
    port: u16,
    api: u16,
}

pub struct Cluster {
    home: PathBuf,
    members: [Member; 2],
    processes: Vec<Child>,
}

impl Cluster {
    /// Starts a cluster with the manual's settings for this version of PostgreSQL.
    pub fn start(version: u32) -> Self {
        let mut fetch = Command::new(format!("{ROOT}/scripts/install/patroni.sh"));
        assert!(fetch.arg("fetch").status().unwrap().success());
        let mut cluster = Cluster {
            home: servers::folder("patroni"),
            members: ["one", "two"].map(|name| Member {
                name,
                port: servers::free_port(),
                api: servers::free_port(),
            }),
            processes: Vec::new(),
        };
        let home = cluster.home.display().to_string();
        let programs = servers::programs_of(&version.to_string());

        // The additions to the manual only make the test faster.
        let mut dynamic = json!({
            "loop_wait": 1, "primary_start_timeout": 0,
            "postgresql": { "parameters": { "fsync": "off", "wal_retrieve_retry_interval": "500ms" } },
        });
        merge(&mut dynamic, documented("Every version of PostgreSQL"));
        let mut local = json!({});
        if version >= 17 {
            merge(&mut dynamic, documented("PostgreSQL 17 and later"));
            let callback = format!("{ROOT}/packaging/patroni/drop-stale-slots");
            std::fs::copy(callback, cluster.home.join("drop-stale-slots")).unwrap();
            let settings = documented("patroni.yml, for PostgreSQL 17 and later").to_string();
            local = serde_json::from_str(&settings.replace("/usr/local/bin", &home)).unwrap();
        }

        let raft = format!("127.0.0.1:{}", servers::free_port());
        let store = json!({ "raft": { "self_addr": raft, "data_dir": format!("{home}/store") } });
        let mut store = cluster.command("store", "patroni_raft_controller", &store);
        cluster.processes.push(store.spawn().unwrap());
        for number in 0..2 {
            let Member { name, port, api } = cluster.members[number];
            let [address, api] = [port, api].map(|port| format!("127.0.0.1:{port}"));
            let mut settings = json!({
                "scope": "shop", "name": name, "watchdog": { "mode": "off" },
                "restapi": { "listen": api, "connect_address": api },
                "raft": { "partner_addrs": [raft], "data_dir": format!("{home}/{name}.raft") },
                "bootstrap": { "dcs": dynamic, "initdb": ["no-sync", { "encoding": "UTF8" }, { "locale": "C" }] },
                "postgresql": {
                    "listen": address, "connect_address": address, "bin_dir": programs,
                    "data_dir": format!("{home}/{name}"), "pgpass": format!("{home}/{name}.pgpass"),
                    "parameters": { "unix_socket_directories": "" },
                    "basebackup": ["no-sync", { "checkpoint": "fast" }],
                    "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                    "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "replicator" } },
                },
            });
            merge(&mut settings, local.clone());
            let mut patroni = cluster.command(name, "patroni", &settings);
            patroni
                .env("PATH", format!("{}:/usr/bin:/bin", programs.display()))
                .envs([("PGHOST", "127.0.0.1"), ("PGUSER", "postgres")])
                .env("PGPORT", port.to_string());
            cluster.processes.push(patroni.spawn().unwrap());
        }
        cluster.wait_until_healthy();
        cluster
    }

    fn command(&self, name: &str, program: &str, settings: &Value) -> Command {
        let file = self.home.join(format!("{name}.yml"));
        std::fs::write(&file, settings.to_string()).unwrap();
        let log = File::create(self.home.join(format!("{name}.log"))).unwrap();
        let mut command = Command::new(format!("{ROOT}/scripts/install/patroni.sh"));
        command
            .arg("run")
            .arg(&self.home)
            .arg(program)
            .arg(file)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        command
    }

    /// Returns a URL that lists both members.
    pub fn url(&self, role: &str, database: &str) -> String {
        let [one, two] = [0, 1].map(|member| self.members[member].port);
        format!("postgres://{role}@127.0.0.1:{one},127.0.0.1:{two}/{database}")
    }

    pub fn connect(&self, member: usize, database: &str) -> Client {
        let port = self.members[member].port;
        let url = format!("postgres://postgres@127.0.0.1:{port}/{database}");
        eventually("the member accepts a connection", || {
            Client::connect(&url, NoTls).ok()
        })
    }

    /// Sends a request to a member's REST API, and returns whether it succeeded.
    fn request(&self, member: usize, request: &str, body: &str) -> bool {
        let send = || -> std::io::Result<String> {
            let mut stream = TcpStream::connect(("127.0.0.1", self.members[member].api))?;
            stream.set_read_timeout(Some(Duration::from_secs(120)))?;
            let length = body.len();
            let message = format!("{request} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(message.as_bytes())?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            Ok(response)
        };
        send().is_ok_and(|response| response.split(' ').nth(1) == Some("200"))
    }

    /// Waits until one member is the primary and the other its synchronous standby. Returns the primary.
    pub fn wait_until_healthy(&self) -> usize {
        eventually("a primary has a synchronous standby", || {
            (0..2).find(|&member| {
                self.request(member, "GET /primary", "")
                    && self.request(1 - member, "GET /synchronous", "")
            })
        })
    }

    /// Changes the dynamic configuration, as `patronictl edit-config` does.
    pub fn configure(&self, change: &Value) {
        let primary = self.wait_until_healthy();
        assert!(self.request(primary, "PATCH /config", &change.to_string()));
    }

    pub fn restart(&self) {
        let primary = self.wait_until_healthy();
        // Patroni declines while it is busy with another action.
        eventually("Patroni restarts the primary", || {
            self.request(primary, "POST /restart", "{}").then_some(())
        });
    }

    pub fn switch_over(&self) {
        let old = self.wait_until_healthy();
        let [leader, candidate] = [old, 1 - old].map(|member| self.members[member].name);
        let body = json!({ "leader": leader, "candidate": candidate }).to_string();
        eventually("the standby is promoted", || {
            self.request(old, "POST /switchover", &body);
            self.request(1 - old, "GET /primary", "").then_some(())
        });
    }

    /// Stops the primary without a checkpoint, and waits until Patroni has promoted the standby.
    pub fn crash(&self) {
        let old = self.wait_until_healthy();
        eventually("the standby is promoted", || {
            // Patroni restarts the same server if it finds the standby unfit at that moment.
            if self.request(old, "GET /primary", "")
                && self.request(1 - old, "GET /synchronous", "")
            {
                self.stop_postgres(old);
            }
            self.request(1 - old, "GET /primary", "").then_some(())
        });
    }

    fn stop_postgres(&self, member: usize) {
        let _ = Command::new(format!("{ROOT}/scripts/postgres.sh"))
            .arg("stop")
            .arg(self.home.join(self.members[member].name))
            .arg("immediate")
            .status();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
        for (number, member) in self.members.iter().enumerate() {
            self.stop_postgres(number);
            if std::thread::panicking() {
                let log = std::fs::read_to_string(self.home.join(format!("{}.log", member.name)));
                let log = log.unwrap_or_default();
                let lines = Vec::from_iter(log.lines().filter(|line| !line.contains("no action")));
                let last = &lines[lines.len().saturating_sub(60)..];
                eprintln!("== member {}\n{}", member.name, last.join("\n"));
            }
        }
        let _ = std::fs::remove_dir_all(&self.home);
    }
}
