//! Tests ACLs and credentials that change while the worker runs.

use std::sync::Arc;

use crate::support::progress::wait_until_confirmed;
use crate::support::security::{TestCa, server_with_tls};
use crate::support::settings::set;
use crate::support::test_env::TestEnv;
use crate::support::users::SecuredKafka;
use crate::support::{eventually, servers};

#[apply(test)]
#[before_release]
fn the_worker_retries_while_its_topic_acl_is_revoked() {
    let broker = SecuredKafka::start(&["tailer"], &["allow.everyone.if.no.acl.found=true"]);
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&broker.kafka));
    env.init();
    broker.log_in(&mut env, "tailer");
    let mut worker = env.start_and_deliver(10);
    broker.deny("tailer", &env.topic.name, true);
    // The broker may apply a new ACL shortly after acknowledging it.
    eventually("the worker notices", || {
        env.insert(1, 1);
        worker
            .logged("not authorized to describe topic")
            .into_iter()
            .find(|said| said["ready"] == false)
    });
    let committed = env.committed().events;
    assert!(
        env.topic.count() < committed.len() as i64
            && env.positions().1 < committed.last().unwrap().end_lsn
    );
    broker.deny("tailer", &env.topic.name, false);
    worker.wait_for_session(2);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_rotated_certificate_and_password_are_read_at_the_next_connection() {
    let folder = servers::folder("certificates");
    let old = TestCa::new(&folder, "old");
    let new = TestCa::new(&folder, "new");
    let mut env = TestEnv::on(Arc::new(server_with_tls(&old)), servers::shared_kafka());
    let port = env.postgres.port;
    let database = env.database.clone();
    let trusted = folder.join("trusted.crt");
    let password = folder.join("password");
    std::fs::copy(&old.file, &trusted).unwrap();
    std::fs::write(&password, "before").unwrap();
    let user = format!("app_{database}");
    env.sql(&format!(
        "CREATE ROLE {user} LOGIN SUPERUSER REPLICATION PASSWORD 'before'"
    ));
    env.configure(
        set()
            .url(format!("postgres://{user}@localhost:{port}/{database}"))
            .postgres(format!(
                "tls_mode = 'verify-full'\ntls_ca_file = '{}'\npassword_file = '{}'",
                trusted.display(),
                password.display()
            )),
    );
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_delivered();
    // Rotate on the server first. The worker retries until its own files are updated too.
    let (certificate, key) = new.certify("localhost");
    std::fs::write(env.postgres.data.join("server.crt"), certificate).unwrap();
    std::fs::write(env.postgres.data.join("server.key"), key).unwrap();
    env.sql(&format!("ALTER ROLE {user} PASSWORD 'after'"));
    env.sql("SELECT pg_reload_conf()");
    env.terminate("walsender");
    assert_eq!(worker.wait_for_log("TLS")["ready"], false);
    std::fs::copy(&new.file, &trusted).unwrap();
    assert_eq!(
        worker.wait_for_log("password authentication failed")["ready"],
        false
    );
    std::fs::write(&password, "after").unwrap();
    worker.wait_for_session(2);
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    assert!(
        !format!("{:?}", worker.log()).contains("after\""),
        "a secret was printed"
    );
    worker.stop();
}
