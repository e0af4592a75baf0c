//! Tests PostgreSQL credentials that come from files and commands, and that rotate while the worker runs.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use crate::support::eventually;
use crate::support::pages::recipe;
use crate::support::progress::wait_until_confirmed;
use crate::support::security::server_with_passwords;
use crate::support::servers;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::worker::Worker;

/// An initialized stream on a server that requires passwords, with a group role that has the worker's privileges.
struct Leases {
    env: TestEnv,
    group: String,
    folder: PathBuf,
}

impl Leases {
    fn new() -> Self {
        let server = server_with_passwords("18", &[]);
        server.start_again();
        let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
        env.init();
        let group = env.log_in_as_tailer();
        env.settings.url = env.postgres.url(&env.database).replace("postgres@", "");
        let folder = servers::folder("leases");
        Leases { env, group, folder }
    }

    /// Creates the role `user` as Vault does, and writes its credentials to the files `user`, `password` and `url`.
    fn issue(&mut self, user: &str) {
        let password = format!("S3cr3t-{user}");
        self.env.sql(&format!(
            "CREATE ROLE {user} LOGIN REPLICATION PASSWORD '{password}' IN ROLE {}",
            self.group
        ));
        let login = format!("//{user}:{password}@");
        let url = self.env.settings.url.replace("//", &login);
        for (name, text) in [("user", user), ("password", &password), ("url", &url)] {
            let temporary = self.folder.join("new");
            std::fs::write(&temporary, format!("{text}\n")).unwrap();
            std::fs::rename(temporary, self.folder.join(name)).unwrap();
        }
    }

    fn configure(&mut self, keys: &str) {
        self.env.settings.postgres = keys.replace("DIR", self.folder.to_str().unwrap());
        write_config(&self.env);
    }

    /// Waits until every connection of the worker, including its walsender, belongs to `user`.
    fn wait_until_connected_as(&mut self, user: &str) {
        let sql = format!(
            "SELECT coalesce(bool_and(usename IS NOT DISTINCT FROM '{user}') AND bool_or(backend_type = 'walsender'), false)
             FROM pg_stat_activity WHERE application_name = 'outbox-tailer'"
        );
        eventually("the worker has only connections of the new role", || {
            self.env.value::<bool>(&sql).then_some(())
        });
    }
}

/// Writes the configuration, without `url` if it has `url_file`.
fn write_config(env: &TestEnv) {
    env.write_config();
    if env.settings.postgres.contains("url_file") {
        let text = std::fs::read_to_string(&env.config).unwrap();
        std::fs::write(&env.config, text.replacen("\nurl =", "\n# url =", 1)).unwrap();
    }
}

fn assert_worker_follows_leases(keys: &str) {
    let mut leases = Leases::new();
    leases.issue("first");
    leases.configure(keys);
    let mut worker = leases.env.start_and_deliver(10);

    // SIGHUP moves the stream to the new role before the old one is revoked.
    leases.issue("second");
    let walsender = "SELECT pid::text || ' ' || usename FROM pg_stat_activity
                     WHERE pid IN (SELECT active_pid FROM pg_replication_slots WHERE slot_name LIKE 's\\_%')";
    let before: String = leases.env.value(walsender);
    worker.signal("HUP");
    worker.wait_for_log("received SIGHUP");
    worker.wait_for_session(2);
    let after: String = leases.env.value(walsender);
    assert!(
        before.ends_with(" first") && after.ends_with(" second"),
        "{before}, {after}"
    );
    leases.env.sql("DROP ROLE first");
    leases.env.insert(1, 10);
    assert_eq!(wait_until_confirmed(&mut leases.env), 0);
    assert_eq!(worker.stream_starts().len(), 2, "{:#?}", worker.log());

    // Without a signal, the connections stay open and lose their privileges.
    leases.issue("third");
    leases.env.sql("DROP ROLE second");
    leases.env.insert(1, 10);
    wait_until_confirmed(&mut leases.env);
    leases.wait_until_connected_as("third");

    // An operator's URL replaces all of the configured credentials.
    let owner = leases.env.postgres.url(&leases.env.database);
    worker.stop();
    leases.env.sql("DROP ROLE third");
    leases.env.run_ok(&["--database-url", &owner, "init"]);
    assert!(!format!("{:?}", worker.log()).contains("S3cr3t"));
}

#[apply(test)]
#[before_release]
fn the_worker_follows_a_user_and_a_password_in_files() {
    assert_worker_follows_leases("user_file = 'DIR/user'\npassword_file = 'DIR/password'");
}

#[apply(test)]
#[before_release]
fn the_worker_follows_a_url_in_a_file() {
    assert_worker_follows_leases("url_file = 'DIR/url'");
}

#[apply(test)]
#[before_release]
fn a_url_file_can_change_the_host_but_not_the_database() {
    let mut leases = Leases::new();
    leases.issue("first");
    leases.configure("url_file = 'DIR/url'");
    let mut worker = leases.env.start_and_deliver(1);
    let file = leases.folder.join("url");
    let url = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, url.replace(&leases.env.database, "postgres")).unwrap();
    worker.signal("HUP");
    worker.wait_for_log("now names another database");
    let port = leases.env.postgres.port;
    let proxy = crate::support::proxy::Proxy::start(port);
    let address = |port: u16| format!("127.0.0.1:{port}");
    std::fs::write(&file, url.replace(&address(port), &address(proxy.port))).unwrap();
    worker.wait_for_session(2);
    assert_eq!(worker.stream_starts()[1]["host"], address(proxy.port));
    worker.stop();
}

/// A script stands in for the AWS CLI, and a password for the token.
#[apply(test)]
fn the_rds_recipe_gets_a_token_for_each_connection() {
    let mut leases = Leases::new();
    leases.issue("app");
    let folder = leases.folder.clone();
    let script = format!(
        "#!/bin/sh\ncd {folder:?}\necho \"$*\" >>calls\n[ ! -e outage ] || {{ echo 'no credentials' >&2; exit 255; }}\ncat password\n"
    );
    std::fs::write(folder.join("aws"), script).unwrap();
    std::fs::set_permissions(folder.join("aws"), PermissionsExt::from_mode(0o755)).unwrap();
    let command = recipe("docs/logins.md", "password_command", "aws rds");
    leases.configure(&format!("user_file = 'DIR/user'\n{command}"));
    let env = &mut leases.env;
    let path = format!("{}:/usr/bin:/bin", folder.display());
    let mut worker = Worker::start_in(&[("PATH", &path)], &env.config, &[]);
    worker.wait_until_streaming();

    std::fs::write(folder.join("outage"), "").unwrap();
    env.sql("ALTER ROLE app PASSWORD 'S3cr3t-later'");
    env.terminate("walsender");
    worker.wait_for_log("failed with exit status: 255");
    assert!(worker.logged("no credentials").is_empty());
    std::fs::write(folder.join("password"), "S3cr3t-later\n").unwrap();
    std::fs::remove_file(folder.join("outage")).unwrap();
    worker.wait_for_session(2);
    env.insert(1, 10);
    assert_eq!(wait_until_confirmed(env), 0);
    worker.stop();

    let calls = std::fs::read_to_string(folder.join("calls")).unwrap();
    let expected = format!(
        "rds generate-db-auth-token --hostname 127.0.0.1 --port {} --username app --region eu-central-1",
        env.postgres.port
    );
    assert!(calls.lines().all(|call| call == expected), "{calls}");
    assert!(!format!("{:?}", worker.log()).contains("S3cr3t"));
}

#[apply(test)]
#[before_release]
fn a_rotation_between_the_user_and_the_password_is_noticed() {
    let mut leases = Leases::new();
    leases.issue("second");
    std::fs::write(leases.folder.join("user"), "first").unwrap();
    leases.configure(
        "user_file = 'DIR/user'\npassword_command = ['sh', '-c', 'cd DIR; echo second >new$$; mv new$$ user; cat password']",
    );
    // A rejected login would end the worker.
    leases.env.start_and_deliver(1).stop();
    assert!(!leases.env.postgres.log().contains("\"first\""));
}

#[apply(test)]
#[before_release]
fn a_slow_password_command_does_not_look_like_an_outage() {
    let mut env = TestEnv::new();
    env.init();
    env.configure(set().postgres("password_command = ['sh', '-c', 'sleep 4.5; echo x']"));
    let mut worker = env.start_and_deliver(1);
    eventually("the worker has sampled the slot", || {
        let (_, metrics) = worker.get("/metrics");
        metrics
            .contains("\noutbox_tailer_slot_retained")
            .then_some(())
    });
    eventually("status is fine", || {
        (env.run(&["status"]).code == Some(0)).then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[before_release]
fn invalid_sources_of_credentials_are_explained() {
    let mut env = TestEnv::new();
    let folder = servers::folder("leases");
    for (name, text) in [
        ("empty", "\n"),
        ("two", "user\nS3cr3t\n"),
        ("broken", "postgres://u:S3cr3t@127.0.0.1:port/d"),
        ("short", "postgres://u:S3cr3t@127.0.0.1:1"),
    ] {
        std::fs::write(folder.join(name), text).unwrap();
    }
    let configure = |env: &mut TestEnv, keys: &str| {
        env.settings.postgres = keys.replace("DIR", folder.to_str().unwrap());
        write_config(env);
    };
    for (keys, expected) in [
        ("url_file = 'DIR/none'", "could not read postgres.url_file"),
        ("url_file = 'DIR/empty'", "the file is empty"),
        ("url_file = 'DIR/broken'", "the port must be a number"),
        ("url_file = 'DIR/short'", "does not specify a database"),
        ("user_file = 'DIR/none'", "not read postgres.user_file"),
        ("user_file = 'DIR/empty'", "does not contain a user name"),
        ("user_file = 'DIR/two'", "does not contain a user name"),
        ("password_command = []", "does not name a program"),
        ("password_command = ['DIR/none']", "could not run"),
        ("password_command = ['true']\npassword = 'x'", "together"),
    ] {
        configure(&mut env, keys);
        let output = env.assert_usage_error(&["init"], &[expected]);
        assert!(!output.stderr.contains("S3cr3t"), "{output:#?}");
    }
    env.configure(set().postgres("url_file = '/dev/null'"));
    env.assert_usage_error(&["init"], &["both set"]);
    for (command, expected) in [
        ("['false']", "false failed with exit status: 1"),
        ("['true']", "did not print a password"),
        ("['cat', 'DIR/two']", "did not print a password"),
    ] {
        configure(&mut env, &format!("password_command = {command}"));
        let output = env.run(&["init"]);
        assert!(
            output.code == Some(4) && output.line().contains(expected),
            "{output:#?}"
        );
        assert!(!output.stderr.contains("S3cr3t"), "{output:#?}");
    }
    let found = env.run(&["check", "--json"]).stdout;
    assert!(found.contains("\"postgres_credentials\""), "{found}");
}
