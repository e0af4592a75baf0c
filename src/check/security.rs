//! Notes what exposes the database or a credential, although the worker can run.

use tokio_postgres::config::Host;

use super::finding::Finding;
use super::kinds::Note;
use super::owners::TABLES;
use super::{grants::Purpose, server::Server};
use crate::config::{Config, is_listed};
use crate::core::{Diagnostic, quote};
use crate::error::Result;
use crate::postgres::{Query, catalog::descriptor::table_parameters};

/// What OpenSSL's security level 2 requires, such as RSA with 2048 bits.
const SECURITY_BITS_MIN: u32 = 112;

/// `walsender` is the process that streams the slot.
pub(super) async fn check(server: &Server, purpose: Purpose, walsender: Option<i32>) -> Result<()> {
    let is_superuser = "current_setting('is_superuser')::boolean";
    if purpose == Purpose::Run && server.is_true(is_superuser).await? {
        server.report(
            Note::Superuser,
            format!(
                "role {} is a superuser: a worker would run the triggers and casts of the table's owner with those privileges",
                server.role
            ),
            "a role with only REPLICATION and the worker's privileges",
            "docs/setup.md",
        );
    }
    if purpose == Purpose::Run
        && let Some(note) = worker_as_owner(&server.sql.client, &server.config, walsender).await?
    {
        let needed = "a worker with only the privileges of postgres.worker_role";
        server.findings.explain(Note::WorkerAsOwner, &note, needed);
    }
    certificates(server);
    credentials(server);
    Ok(())
}

/// Describes a worker that has the privileges of an outbox table's owner, which `postgres.worker_role`
/// lacks. The worker's role is that of `walsender`, or else the current one.
pub(crate) async fn worker_as_owner(
    client: &impl Query,
    config: &Config,
    walsender: Option<i32>,
) -> Result<Option<Diagnostic>> {
    let Some(intended) = &config.postgres.worker_role else {
        return Ok(None);
    };
    let sql = format!(
        "SELECT actual.rolname::text FROM {TABLES}, pg_roles actual
         WHERE actual.rolname = coalesce((SELECT usename FROM pg_stat_activity WHERE pid = $4), current_user)
           AND pg_has_role(actual.oid, c.relowner, 'USAGE')
           AND NOT EXISTS (SELECT FROM pg_roles r WHERE r.rolname = $3::text AND pg_has_role(r.oid, c.relowner, 'USAGE'))
         LIMIT 1"
    );
    let (schemas, tables) = table_parameters(&config.tables);
    let actual: Option<String> = client
        .optional(
            "read the worker's role",
            &sql,
            &[&schemas, &tables, intended, &walsender],
        )
        .await?;
    let worker = walsender.map_or("a worker with these settings", |_| "the running worker");
    Ok(actual.map(|actual| {
        let (actual, intended) = (quote::text(&actual), quote::text(intended));
        Diagnostic::new(format!("{worker} connects as {actual}, which has the privileges of the table's owner"))
            .with_detail(format!("postgres.worker_role grants privileges to {intended}, but does not select the login"))
            .with_hint(format!("name {intended}, or a member of it, in the worker's postgres.url, and check that OUTBOX_TAILER_DATABASE_URL does not override that"))
    }))
}

/// Returns the notes that need no server.
pub(super) fn settings(config: &Config) -> impl Iterator<Item = Finding> {
    ignored_by_kafka(config)
        .into_iter()
        .chain(local_status_page(config))
}

/// Notes that other hosts can reach `observe.listen`, but not the status page.
fn local_status_page(config: &Config) -> Option<Finding> {
    let listen = config.observe.listen.as_ref()?;
    let is_loopback = is_listed("127.* localhost:* [::1]:*", listen);
    (config.observe.status_page.is_none() && !is_loopback).then(|| {
        Finding::new(
            Note::StatusPageLocal,
            format!("{listen} serves metrics and probes to other hosts, but the status page and its JSON only to 127.0.0.1 and ::1"),
            "nothing, unless another host reads the status page",
            "to show the ids and keys of events to anyone who can connect, set observe.status_page = true",
        )
    })
}

/// Notes a Kafka login or TLS settings that have no effect.
fn ignored_by_kafka(config: &Config) -> Option<Finding> {
    let ignored = config.kafka.ignored_security()?;
    let needed = "a security.protocol that uses these settings";
    Some(Finding::of(Note::KafkaSecurityIgnored, &ignored, needed))
}

/// Notes where the worker accepts a certificate that psql would reject.
fn certificates(server: &Server) {
    let Some(bits) = server.sql.security_bits else {
        return;
    };
    if bits < SECURITY_BITS_MIN {
        server.report(
            Note::WeakKey,
            format!(
                "a certificate of the PostgreSQL server has a key with only {bits} bits of security"
            ),
            "RSA keys of at least 2048 bits, or elliptic curves",
            "issue the certificate again with a stronger key",
        );
    }
    if server.config.postgres.tls.ca_file.is_none()
        && let Some(file) = std::env::home_dir().map(|home| home.join(".postgresql/root.crt"))
        && file.exists()
    {
        server.report(
            Note::RootCertificateIgnored,
            format!(
                "psql verifies the server against {}, but outbox-tailer does not read that file",
                file.display()
            ),
            "the same trusted CAs as psql, if you rely on them",
            "set postgres.tls_ca_file to that file",
        );
    }
}

fn credentials(server: &Server) {
    let Server { config, sql, .. } = server;
    let postgres = matches!(sql.endpoint.host, Host::Tcp(_))
        && sql.security_bits.is_none()
        && config.postgres.has_password();
    let protocol = config.kafka.properties.get("security.protocol");
    let kafka = protocol.is_some_and(|protocol| protocol.eq_ignore_ascii_case("SASL_PLAINTEXT"));
    let registry = config.schema_registry.as_ref().is_some_and(|registry| {
        registry.has_credentials() && registry.urls.iter().any(|url| !url.uses_tls)
    });
    let servers = [
        (postgres, "PostgreSQL"),
        (kafka, "Kafka"),
        (registry, "the schema registry"),
    ];
    let exposed = servers.into_iter().filter(|(is_exposed, _)| *is_exposed);
    let names = Vec::from_iter(exposed.map(|(_, name)| name));
    if !names.is_empty() {
        server.report(
            Note::CredentialsWithoutTls,
            format!(
                "credentials are sent without TLS to {}",
                names.join(" and ")
            ),
            "TLS, unless nobody else can read that network",
            "docs/configuration.md",
        );
    }
}
