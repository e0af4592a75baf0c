//! Fetches Avro schemas for the stream, and polls the registry for new versions and deletions.
//!
//! An event waits until its schema is available, and the whole stream with it. The schemas outlive
//! the session, so an outage of the registry delays only the events that need another one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::observe::status::SharedStatus;
use super::task::{AbortOnDrop, spawn};
use crate::check::schemas::warnings;
use crate::config::Config;
use crate::core::Step;
use crate::core::schemas::{SchemaCache, SchemaName, SchemaRequest, SchemaVersion, UnfitSchema};
use crate::core::{Diagnostic, Lsn, UnpublishableEvent, quote};
use crate::error::{Error, Result, poison_error};
use crate::kafka::registry::RegistryErrorKind;
use crate::outbox::schemas::{FetchError, Purpose, SchemaFetcher};
use crate::output::{Throttle, seconds};

/// How often a schema is requested while an event waits for it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The worker is not ready if the first request for a schema takes this long.
const SLOW_AFTER: Duration = Duration::from_secs(3);

/// A key in a refusal's detail: the subject and the id of the latest schema, which the payload does not fit.
const UNFIT_SCHEMA: &str = "unfit_schema";

/// Returns the refusal for an event that does not fit its schema.
pub(crate) fn unfit_error(
    event: &UnpublishableEvent,
    UnfitSchema { name, id }: &UnfitSchema,
) -> Error {
    let part = name.part();
    let then = if name.follows_latest() {
        "and a halted worker resumes by itself".to_owned()
    } else {
        format!("set {part}_schema_version to it, and restart the worker")
    };
    let remedy = format!(
        "if the {part} is correct, register a version of subject {} that fits it, {then}",
        quote::value(&name.subject)
    );
    let mut error = poison_error(event, [Step::new(remedy)]);
    if name.follows_latest() {
        error.detail[UNFIT_SCHEMA] = serde_json::json!([name.subject, id]);
    }
    error
}

/// Returns once the subject whose latest schema has caused `refusal` has another one. Never returns
/// for any other refusal.
pub(crate) async fn new_version_registered(config: &Config, refusal: &Error) {
    let unfit = &refusal.detail[UNFIT_SCHEMA];
    let Some(subject) = unfit[0].as_str() else {
        return std::future::pending().await;
    };
    let fetcher = SchemaFetcher::new(config);
    loop {
        sleep(RETRY_INTERVAL).await;
        let latest = fetcher.fetch_version(subject, None).await;
        if latest.is_ok_and(|latest| unfit[1] != latest.id) {
            tracing::info!(
                subject,
                "the subject has a new version; trying the event again"
            );
            return;
        }
    }
}

/// A schema for the router, and the commit LSN in its request. That is `None` for a new version that
/// polling has found. Without a schema, the router must stop using the one that it has.
type FetchedSchema = (SchemaName, Option<SchemaVersion>, Option<Lsn>);

/// The session's end of the task that talks to the registry.
pub(crate) struct SchemaResolver {
    requests: mpsc::UnboundedSender<SchemaRequest>,
    results: mpsc::UnboundedReceiver<FetchedSchema>,
    /// The schema for which an event waits, and since when.
    awaited: Option<(SchemaName, Instant)>,
    /// Why the last attempt to fetch that schema has failed.
    failure: watch::Receiver<Option<Diagnostic>>,
    /// `None` if no table uses Avro.
    task: Option<AbortOnDrop<()>>,
}

impl SchemaResolver {
    pub(crate) fn start(
        config: &Config,
        cache: &Arc<Mutex<SchemaCache>>,
        status: &SharedStatus,
    ) -> Self {
        let (requests, incoming) = mpsc::unbounded_channel();
        let (outgoing, results) = mpsc::unbounded_channel();
        let (report, failure) = watch::channel(None);
        let registry = config.schema_registry.as_ref();
        let task = registry.filter(|_| config.uses_avro()).map(|registry| {
            let task = SchemaTask {
                fetcher: SchemaFetcher::new(config),
                cache: cache.clone(),
                status: status.clone(),
                results: outgoing,
                failure: report,
            };
            spawn(task.run(incoming, registry.refresh_interval))
        });
        SchemaResolver {
            requests,
            results,
            awaited: None,
            failure,
            task,
        }
    }

    /// Asks for the schema that an event waits for. The answer is also new enough for the events that
    /// the server has committed before `server_end`, so that a backlog of unfit ones needs one request.
    pub(crate) fn request(&mut self, mut request: SchemaRequest, server_end: Lsn) {
        request.commit_lsn = request.commit_lsn.max(server_end);
        self.awaited = Some((request.name.clone(), Instant::now()));
        // If the task has ended, `resolve` reports that.
        let _ = self.requests.send(request);
    }

    pub(crate) fn is_resolving(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns how long the current event has been waiting for its schema.
    pub(crate) fn waited(&self) -> Duration {
        let awaited = self.awaited.as_ref();
        awaited.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Returns why the stream is waiting for a schema, unless that is merely a request in progress.
    pub(crate) fn wait_reason(&self) -> Option<Diagnostic> {
        let (name, since) = self.awaited.as_ref()?;
        let slow =
            (since.elapsed() >= SLOW_AFTER).then(|| "the schema registry does not answer".into());
        let why: Diagnostic = self.failure.borrow().clone().or(slow)?;
        let waited = seconds(since.elapsed().as_secs_f64());
        Some(why.with_detail_after(
            "; ",
            format!("an event has been waiting for {name} for {waited}"),
        ))
    }

    /// Waits for the requested schema or for a new version of a known one, and adds it to `schemas`.
    /// Returns `None` at once if no table uses Avro. This is cancel-safe.
    pub(crate) async fn resolve(&mut self, schemas: &mut SchemaCache) -> Option<Result<()>> {
        self.task.as_ref()?;
        let Some((name, schema, requested_at)) = self.results.recv().await else {
            return Some(Err(Error::bug(
                "the task that fetches schemas ended unexpectedly",
            )));
        };
        self.awaited.take_if(|_| requested_at.is_some());
        if let Some(schema) = schema {
            schemas.add(name, schema, requested_at.unwrap_or(Lsn::from(0)));
        } else {
            schemas.remove(&name);
        }
        Some(Ok(()))
    }
}

/// Sends one request at a time, so that an older answer cannot replace a newer one.
struct SchemaTask {
    fetcher: SchemaFetcher,
    cache: Arc<Mutex<SchemaCache>>,
    status: SharedStatus,
    results: mpsc::UnboundedSender<FetchedSchema>,
    failure: watch::Sender<Option<Diagnostic>>,
}

impl SchemaTask {
    /// Answers requests, and in between checks the cached schemas for new versions and deletions.
    async fn run(self, mut requests: mpsc::UnboundedReceiver<SchemaRequest>, interval: Duration) {
        let mut due: Vec<(SchemaName, SchemaVersion)> = Vec::new();
        let mut next_round = Instant::now();
        let mut log = Throttle::default();
        loop {
            let refresh_next = async {
                let (name, schema) = due.last()?;
                Some((name.clone(), self.refresh(name, schema).await))
            };
            tokio::select! {
                biased;
                request = requests.recv() => {
                    let Some(request) = request else { return };
                    let schema = self.wait_for(&request.name).await;
                    due.retain(|(name, _)| *name != request.name);
                    self.deliver(request.name, schema, Some(request.commit_lsn));
                }
                () = sleep_until(next_round), if due.is_empty() => {
                    next_round = Instant::now() + interval;
                    due.extend(self.cache.lock().iter().map(|(name, of)| (name.clone(), of.clone())));
                }
                Some((name, refreshed)) = refresh_next => {
                    due.pop();
                    let Err(error) = refreshed else { continue };
                    if error.is(RegistryErrorKind::Unavailable) || error.is(RegistryErrorKind::Denied) {
                        due.clear();
                    }
                    let why = self.count_failure(error);
                    if log.allows("") {
                        tracing::warn!("{why}; the cached schema of {name} stays in use");
                    }
                }
            }
        }
    }

    /// Fetches a schema. No failure is the event's fault, so all are retried.
    async fn wait_for(&self, name: &SchemaName) -> SchemaVersion {
        let mut log = Throttle::default();
        loop {
            match self.fetcher.fetch_to_publish(name, Purpose::Stream).await {
                Ok(schema) => {
                    self.failure.send_replace(None);
                    if log.reset() {
                        tracing::info!(
                            ready = true,
                            "{name}, which an event was waiting for, is now available"
                        );
                    }
                    return schema;
                }
                Err(error) => {
                    let why = self.count_failure(error);
                    if log.allows(&why.to_string()) {
                        tracing::warn!(ready = false, "{why}; an event is waiting for {name}");
                    }
                    self.failure.send_replace(Some(why));
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn refresh(&self, name: &SchemaName, cached: &SchemaVersion) -> Result<(), FetchError> {
        if name.follows_latest() {
            match self.fetcher.fetch(name).await {
                Err(error) if error.is(RegistryErrorKind::NotFound) => {}
                Ok(latest) if self.fetcher.check_encryption(name, &latest).is_err() => {
                    self.withdraw(name);
                    return Ok(());
                }
                fetched => return fetched.map(|schema| self.deliver(name.clone(), schema, None)),
            }
        }
        let deletion = self.fetcher.deletion(name, cached.id).await?;
        if deletion.is_some() {
            self.status.lock().registry_errors += 1;
        }
        self.report(name, cached, deletion);
        Ok(())
    }

    /// Shows the warnings about a schema in the status, and logs those that are new.
    fn report(&self, name: &SchemaName, schema: &SchemaVersion, deletion: Option<Diagnostic>) {
        let findings = warnings(name, schema, deletion);
        let previous = (self.status.lock().schema_findings)
            .insert(name.clone(), findings.clone())
            .unwrap_or_default();
        for new in findings.iter().filter(|found| !previous.contains(found)) {
            tracing::warn!(finding = new.name, "{}; {}", new.found, new.fix());
        }
    }

    fn count_failure(&self, error: FetchError) -> Diagnostic {
        if matches!(error, FetchError::Registry(_)) {
            self.status.lock().registry_errors += 1;
        }
        error.into_error().diagnostic()
    }

    /// Makes the next event of a subject wait, because its cached schema would bypass the new rules.
    fn withdraw(&self, name: &SchemaName) {
        tracing::warn!(
            "the latest version of {name} has encryption rules; its next event will wait"
        );
        self.cache.lock().remove(name);
        let _ = self.results.send((name.clone(), None, None));
    }

    fn deliver(&self, name: SchemaName, schema: SchemaVersion, requested_at: Option<Lsn>) {
        let replaced = (self.cache.lock()).add(name.clone(), schema.clone(), Lsn::from(0));
        self.report(&name, &schema, None);
        let is_new = replaced.is_none_or(|old| old.id != schema.id);
        if is_new {
            tracing::info!(
                subject = name.subject,
                version = schema.version,
                schema_id = schema.id,
                "encoding {}s with this schema",
                name.part()
            );
        }
        if is_new || requested_at.is_some() {
            let _ = self.results.send((name, Some(schema), requested_at));
        }
    }
}
