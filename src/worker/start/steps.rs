//! The I/O of each startup [`Step`].

use std::time::{Duration, Instant};

use tokio_postgres::Client;

use crate::check::worker_as_owner;
use crate::config::{Config, SenderChoice, SenderKind, WitnessConfig};
use crate::core::Diagnostic;
use crate::core::quarantine::Quarantine;
use crate::core::routing::RouterOptions;
use crate::core::start_check::consistent_point::ConsistencyCheck;
use crate::core::start_check::{Checkpoint, Server, Slot, StartError};
use crate::core::startup::{Claim, Step};
use crate::core::streaming::StreamMode;
use crate::core::{Lsn, Relay};
use crate::error::{Cause, Error, ErrorKind, LIST_BOTH_NAMES, Result};
use crate::kafka::Producer;
use crate::kafka::producer::previous_prefix::PreviousPrefix;
use crate::kafka::producer::transactions::transactional_id;
use crate::kafka::witness::{self, WitnessRecord};
use crate::output::Throttle;
use crate::postgres::SqlSession;
use crate::postgres::catalog::columns::{ambiguous_lists, check_columns, unsuitable_types};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::slot::{active_pid, read_slot};
use crate::postgres::catalog::{delayed, row_filters};
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::replication::{Protocol, ReplicationSession, ReplicationStream};
use crate::setup::trigger::overwritten_delayed_values;
use crate::state::rows::ownership::{Ownership, OwnershipPhase, held_back};
use crate::state::slot::consistent_point;
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::snapshot::{self, StateSnapshot};
use crate::state::slot::{recovery, refusal, renames};
use crate::state::undelivered::parked::{ParkedStore, has_request};
use crate::state::undelivered::{quarantine, skips};
use crate::state::{audit, privileges};
use crate::worker::carry_over::CarryOver;
use crate::worker::destination::{Destination, PendingProducer, connect};
use crate::worker::observe::status::WorkerState;
use crate::worker::{parked, publication, reused_ids};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without a producer id for its transactions, the worker reports that it is blocked.
const FENCE_SLOW: Duration = Duration::from_secs(8);
const COORDINATOR_HINT: &str = "check that the brokers can create topic __transaction_state and that its replicas are in sync (transaction.state.log.replication.factor, transaction.state.log.min.isr)";

pub(super) struct Steps<'a> {
    config: &'a Config,
    sql: &'a SqlSession,
    client: &'a Client,
    slot_name: &'a str,
    carry: &'a mut CarryOver,
    sender: SenderKind,
    connecting: Option<PendingProducer>,
    /// The slot as it was last read.
    slot: Option<Slot>,
    previous_prefix: Option<PreviousPrefix>,
}

impl<'a> Steps<'a> {
    pub(super) fn begin(config: &'a Config, sql: &'a SqlSession, carry: &'a mut CarryOver) -> Self {
        carry.startup.begin();
        Steps {
            config,
            sql,
            client: &sql.client,
            slot_name: &config.postgres.slot,
            carry,
            sender: SenderKind::Librdkafka,
            connecting: None,
            slot: None,
            previous_prefix: None,
        }
    }

    /// Begins a step that the start check does not precede.
    pub(super) fn expect(&mut self, step: Step) {
        assert_eq!(self.carry.startup.next_step().ok(), Some(step));
    }

    /// Begins a step that the start check precedes, or fails with the reason why the stream cannot
    /// start. `replication` is `None` once this worker holds the slot.
    pub(super) async fn check_start(
        &mut self,
        step: Step,
        row: Option<PositionRow>,
        replication: Option<&mut ReplicationSession>,
    ) -> Result<PositionRow> {
        let why = match self.carry.startup.next_step() {
            Ok(next) => {
                assert_eq!(next, step);
                return checked(row);
            }
            Err(why) => why,
        };
        // The epoch alone proves nothing: another worker takes the slot before it claims the row.
        let holder = self.slot.as_ref().and_then(|slot| slot.active_pid);
        if matches!(why, StartError::InUse(_) | StartError::NotYet(_))
            && let Some((pid, epoch)) = self.carry.last_stream
            && holder == Some(pid)
            && row.as_ref().is_some_and(|row| row.epoch == epoch)
        {
            return Err(diagnosis::previous_connection(self.slot_name, pid));
        }
        match (&why, &row, replication) {
            (StartError::InUse(_), _, Some(replication)) => {
                if !self.carry.is_checked_standby() {
                    self.check_takeover(replication)
                        .await
                        .map_err(|e| match e.kind {
                            // Only the active worker halts and waits for an operator. A standby worker keeps
                            // retrying.
                            ErrorKind::Refusal(_) => Error::transient(format!(
                                "this standby worker would not be able to take over: {}",
                                e.line()
                            )),
                            _ => e,
                        })?;
                    self.carry.standby_checked = Some(Instant::now());
                }
                return Err(StartProblem::from(why).error());
            }
            (StartError::Gap(_) | StartError::Ahead(_), Some(row), _) => {
                self.check_reused_ids(row, false).await
            }
            (StartError::Identity(_), Some(row), _) => self.check_reused_ids(row, true).await,
            _ => {}
        }
        Err(diagnosis::classify(
            why,
            self.slot_name,
            self.server(),
            self.slot.as_ref(),
            row.as_ref(),
        )
        .error())
    }

    /// Runs the read-only startup checks of a standby worker, so that a wrong password, a missing
    /// topic or a restored database is reported before the active worker fails.
    async fn check_takeover(&mut self, replication: &mut ReplicationSession) -> Result<()> {
        let (config, client) = (self.config, self.client);
        check_columns(client, &config.tables).await?;
        row_filters::check_keys(client, config).await?;
        let kafka = self
            .connecting
            .take()
            .unwrap_or_else(|| connect(config, self.sender, None))
            .join()
            .await?
            .1;
        let snapshot = StateSnapshot::of(client, config, Some(replication))
            .await?
            .require_witness()?;
        for problem in snapshot.problems() {
            if !matches!(
                problem,
                StartProblem::PublicationAltered(_) | StartProblem::Recorded(_)
            ) {
                return Err(problem.error());
            }
        }
        checked(snapshot.row)?.placement(config, &kafka).map(drop)
    }

    fn server(&self) -> &Server {
        self.carry.startup.observed_server()
    }

    /// Searches for reused ids, once for each state of the position row.
    async fn check_reused_ids(&mut self, row: &PositionRow, is_older_copy: bool) {
        let server = self.server();
        let state = Some((server.system.timeline, row.epoch));
        // Another system identifier most often means a wrong postgres.url.
        if self.carry.ids_checked == state || row.system_identifier != server.system.identifier {
            return;
        }
        let status = self.carry.status.clone();
        match reused_ids::search(self.config, self.client, server, row, is_older_copy, status).await
        {
            Ok(search) => (self.carry.ids_checked, self.carry.id_search) = (state, search),
            Err(e) => tracing::warn!("could not check whether event ids are reused: {}", e.line()),
        }
    }

    pub(super) async fn read_decision(&mut self) -> Result<()> {
        self.expect(Step::Decision);
        let since = self.carry.startup.decision().unwrap_or(i64::MAX);
        // If the worker's own tables cannot be read, a later step reports that.
        if let Ok((newest, started_over)) =
            audit::last_decision(self.client, self.slot_name, since).await
        {
            self.carry.startup.decided(newest, started_over);
        }
        Ok(())
    }

    pub(super) async fn read_slot(&mut self) -> Result<()> {
        self.expect(Step::Slot);
        self.slot = read_slot(self.client, self.slot_name).await?;
        self.carry.slot_watch.is_in_use = self.slot.iter().any(|slot| slot.active_pid.is_some());
        self.carry
            .startup
            .slot(self.slot.clone())
            .map_err(|why| StartProblem::from(why).error())
    }

    pub(super) async fn read_row(&mut self) -> Result<Option<PositionRow>> {
        self.expect(Step::Row);
        let row = position::read(self.client, self.slot_name).await?;
        (self
            .carry
            .startup
            .row(row.as_ref().map(PositionRow::persisted)))
        .map_err(|why| StartProblem::from(why).error())?;
        Ok(row)
    }

    /// Determines the stream's sender, and starts creating the producer. That takes longest, so it overlaps
    /// with the next steps. Exceptions: a standby worker will probably not need a producer, and a
    /// transactional.id needs the server's system identifier first.
    pub(super) fn begin_connecting(&mut self, row: Option<&PositionRow>) -> SenderChoice {
        let kafka = &self.config.kafka;
        let choice = kafka.effective_sender(row.and_then(|row| row.sender));
        self.sender = choice.kind;
        self.carry.status.lock().sender = row.and(Some(choice));
        if !self.carry.is_checked_standby() && !kafka.exactly_once {
            self.connecting = Some(connect(self.config, choice.kind, None));
        }
        choice
    }

    pub(super) async fn check_allowed(
        &mut self,
        row: Option<&PositionRow>,
    ) -> Result<Option<Ownership>> {
        self.expect(Step::Allowed);
        let (config, client, slot) = (self.config, self.client, self.slot_name);
        if let Some(sealed) = row.and_then(|row| diagnosis::seal(slot, row)) {
            return Err(sealed.error());
        }
        // Starting would occupy the old slot, and fence the producer of the recovery.
        if config.recover.automatic && recovery::is_locked(client, slot).await? {
            return Err(Error::new(ErrorKind::Standby, recovery::in_progress(slot)));
        }
        privileges::require_to_stream(client).await?;
        let mut ownership = Ownership::read(client, slot).await?;
        self.carry.cutover_lsn = ownership.as_ref().and_then(|it| it.cutover_lsn);
        if let Some(ownership) = &mut ownership {
            ownership.allows_stream(client).await?;
            match ownership.phase {
                OwnershipPhase::Returning => tracing::warn!("{}", held_back()),
                OwnershipPhase::Draining => ownership.take_over(client).await?,
                _ => {}
            }
        }
        if let Some(record) = row.and_then(|row| row.refusal.as_ref())
            && let Some(refusal) = refusal::unresolved_refusal(client, slot, record).await?
        {
            return Err(refusal);
        }
        Ok(ownership)
    }

    pub(super) async fn identify_server(&mut self) -> Result<ReplicationSession> {
        self.expect(Step::Server);
        let (replication, server) = snapshot::connect(&self.config.postgres, self.sql).await?;
        self.carry.startup.server(server);
        Ok(replication)
    }

    /// Returns the publication definition to stream with.
    pub(super) async fn check_publication(&mut self, row: &PositionRow) -> Result<Descriptor> {
        let (config, client) = (self.config, self.client);
        let accepted = publication::check(client, config, row, self.carry).await?;
        let columns = check_columns(client, &config.tables).await;
        columns.map_err(|e| match e.typed_cause() {
            // The slot can have rows with either name.
            Some(Cause::MissingColumn) => e.with_hint(LIST_BOTH_NAMES),
            _ => e,
        })?;
        row_filters::check_keys(client, config).await?;
        let signs = delayed::Signs::read(client, config).await?;
        let (mut notes, mut warnings) = (Vec::from_iter(signs.notes()), signs.warnings);
        warnings.extend(overwritten_delayed_values(client, &config.tables).await?);
        warnings.extend(unsuitable_types(client, &config.tables).await?);
        let is_first_session = self.carry.status.lock().sessions == 0;
        if is_first_session {
            if let Some(note) = worker_as_owner(client, config, None).await? {
                tracing::info!("{note}");
            }
            notes.extend(ambiguous_lists(client, &config.tables).await?);
            for note in notes {
                tracing::info!("{note}");
            }
        }
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        Ok(accepted)
    }

    /// Also creates the relay, which turns the stream into records, and the converter for its text.
    pub(super) async fn connect_kafka(
        &mut self,
        row: &PositionRow,
        accepted: &Descriptor,
        ownership: Option<&Ownership>,
    ) -> Result<(Destination, Relay, Option<Utf8Converter>)> {
        self.expect(Step::Kafka);
        let config = self.config;
        let skips = skips::read(self.client, self.slot_name).await?;
        let id = (config.kafka.exactly_once).then(|| {
            transactional_id(
                &config.kafka.transactional_id_prefix,
                &self.server().system.identifier,
                self.slot_name,
            )
        });
        let connecting = self
            .connecting
            .take()
            .unwrap_or_else(|| connect(config, self.sender, id));
        let destination = Destination::new(connecting, self.client, config, row).await?;
        let mut encoding = None;
        if self.carry.uses_database_encoding {
            encoding = Utf8Converter::of(&config.postgres).await?;
        }
        let mut sources = destination.sources(self.client, config, accepted).await?;
        if let Some(ownership) = ownership {
            ownership.apply(&mut sources.tables);
        }
        let options = RouterOptions {
            skips,
            check_text: encoding.is_some(),
            apply_on_poison: true,
            former_names: renames::former_names(self.client, self.slot_name).await?,
            catalogs_checked_at: self.server().system.wal_end,
        };
        Ok((destination, Relay::with_options(sources, options), encoding))
    }

    pub(super) async fn read_witness(&mut self, is_final: bool) -> Result<()> {
        self.expect(Step::Witness);
        let system = &self.server().system.identifier;
        let witness = if is_final {
            witness::read_final(self.config, system).await?
        } else {
            witness::read(self.config, system).await?
        };
        let previous = PreviousPrefix::of(&self.config.kafka, witness.as_ref());
        if is_final && previous != self.previous_prefix {
            return Err(Error::transient(
                "a worker with another kafka.transactional_id_prefix published while this worker was starting",
            ));
        }
        self.previous_prefix = previous;
        self.carry.startup.witness(witness.map(Checkpoint::from));
        Ok(())
    }

    pub(super) async fn identify_system(
        &mut self,
        replication: &mut ReplicationSession,
    ) -> Result<()> {
        self.expect(Step::System);
        self.carry
            .startup
            .system(replication.identify_system().await?);
        Ok(())
    }

    /// Returns the stream, and the configured `wal_sender_timeout`.
    pub(super) async fn start_replication(
        &mut self,
        row: &PositionRow,
        mut replication: ReplicationSession,
        encoding: Option<&Utf8Converter>,
    ) -> Result<(ReplicationStream, Option<Duration>)> {
        let config = self.config;
        if let Some(unknown) = snapshot::missing_history(self.server()) {
            tracing::warn!("{unknown}");
        }
        let start = self.carry.startup.start().clone();
        if let Some((from, to)) = start.phantom {
            let timeline = self.server().system.timeline;
            self.carry.status.lock().lost_commits.record(timeline);
            tracing::error!(
                phantom_from = %from,
                phantom_to = %to,
                "the promoted standby server had not received all WAL that was already published: events in ({from}, {to}] are in Kafka but no longer in the database"
            );
        }
        let is_promoted = row.timeline < self.server().system.timeline;
        // Without a witness topic, a restored disk snapshot that includes the slot passes the start
        // check.
        if is_promoted || config.witness == WitnessConfig::None {
            self.check_reused_ids(row, start.phantom.is_some()).await;
        }
        let sender_timeout = replication.ensure_sender_timeout().await?;
        if let Some(encoding) = encoding {
            tracing::info!(
                encoding = encoding.name(),
                "reading text in the database's encoding, to find the value that cannot be converted to UTF-8"
            );
            Utf8Converter::disable_conversion(&mut replication).await?;
        }
        let protocol = match self.stream_mode() {
            StreamMode::On(_) => Protocol::Streaming,
            _ => Protocol::Committed,
        };
        // The stream must show the last published event even if its prefix has been removed.
        let with_messages = !config.prefixes.is_empty()
            || start
                .passing
                .is_some_and(|passing| passing.published.at.message.is_some());
        let stream = replication
            .start_with(
                protocol,
                with_messages,
                self.slot_name,
                &config.postgres.publication,
                start.from,
            )
            .await?;
        self.carry.startup.stream_started(stream.walsender);
        self.carry.last_stream = Some((stream.walsender, row.epoch));
        Ok((stream, sender_timeout))
    }

    pub(super) fn stream_mode(&self) -> StreamMode {
        let limit = self.config.worker.streaming_buffer_bytes;
        match (
            self.config.worker.streaming,
            self.carry.fallback.is_active(),
        ) {
            (false, _) => StreamMode::Off,
            (true, false) => StreamMode::On(limit),
            (true, true) => StreamMode::Fallback(limit),
        }
    }

    /// Fences earlier transactional producers, and meanwhile sends status updates to keep the
    /// replication connection alive.
    pub(super) async fn fence(
        &mut self,
        producer: &Producer,
        stream: &mut ReplicationStream,
    ) -> Result<()> {
        self.expect(Step::Fence);
        let mut fence = Box::pin(async {
            producer.fence().await?;
            match &self.previous_prefix {
                Some(previous) => {
                    previous
                        .fence(self.config, &self.server().system.identifier)
                        .await
                }
                None => Ok(()),
            }
        });
        let mut waiting_since = Some(Instant::now());
        loop {
            if let Ok(fenced) = tokio::time::timeout(KEEPALIVE_INTERVAL, &mut fence).await {
                return fenced;
            }
            stream.status(Lsn::from(0), Lsn::from(0), false).await?;
            producer.check()?;
            if waiting_since
                .take_if(|since| since.elapsed() >= FENCE_SLOW)
                .is_some()
            {
                let silent = Diagnostic::new("Kafka's transaction coordinator is not answering");
                self.report_blocked(match producer.obstacle() {
                    Some(cause) => cause.explain(silent),
                    None => silent.with_hint(COORDINATOR_HINT),
                });
            }
        }
    }

    fn report_blocked(&self, why: impl Into<Diagnostic>) {
        let why = why.into();
        tracing::warn!(ready = false, "{why}");
        self.carry.status.set_state(WorkerState::Blocked, why);
    }

    /// Returns the stream once the slot's consistent point is known to be at or before the position.
    /// This must run once no other worker can move the position, and before the row records the
    /// server's timeline.
    ///
    /// It has no time limit while the server answers, which might have to read much WAL first, or
    /// wait for a standby in `synchronized_standby_slots`.
    ///
    /// Fails with a refusal if the slot skips commits. The slot is released first, so that the refusal
    /// can be recorded.
    pub(super) async fn check_consistent_point(
        &self,
        row: &PositionRow,
        mut stream: ReplicationStream,
    ) -> Result<ReplicationStream> {
        let (config, client, from) = (self.config, self.client, self.carry.startup.start().from);
        let check = ConsistencyCheck::new(from, row.timeline, self.server().system.timeline);
        // The server can repeat a warning thousands of times.
        let mut log = Throttle::default();
        let warn = |text: &str| {
            if log.allows("") {
                self.report_blocked(format!("PostgreSQL sent a notice: {text}"));
            }
        };
        let gap = consistent_point::verify(&mut stream, client, config, check, warn).await?;
        let Some(gap) = gap else { return Ok(stream) };
        consistent_point::release(stream, client, config, self.slot_name).await?;
        Err(consistent_point::refusal(gap, self.slot_name, from))
    }

    pub(super) async fn acquire_position(
        &mut self,
        row: &PositionRow,
        walsender: i32,
    ) -> Result<Claim> {
        let (config, client, slot) = (self.config, self.client, self.slot_name);
        let timeline = self.server().system.timeline;
        let startup = &mut self.carry.startup;
        // The random suffix is needed because containers can share a host name and a process id.
        let instance = format!("{}/{:08x}", config.worker.instance, fastrand::u32(..));
        let from = startup.start().from;
        // Reading this first is safe: more events are quarantined only with a new position, which
        // makes the takeover fail.
        let kept = quarantine::last_stored_lsn(client, slot, from).await?;
        let epoch = position::acquire(
            client,
            slot,
            row,
            from,
            startup.known_epoch(),
            timeline,
            &instance,
        )
        .await?;
        let claim = startup.claimed(epoch, instance, kept);
        self.carry.last_stream = Some((walsender, epoch));
        // A changed prefix is written to the witness record before anything is published under it,
        // so that the next worker can fence this one.
        if self.previous_prefix.is_some() {
            let record = WitnessRecord {
                transactional_id_prefix: config.kafka.recorded_prefix(),
                ..WitnessRecord::new(slot, claim.record.clone(), false)
            };
            witness::write_once(config, &record).await?;
            // Only a worker that acquires the slot after this point is certain to read the record.
            if active_pid(client, slot).await? != Some(walsender) {
                return Err(Error::transient(
                    "the replication connection ended while this worker was starting",
                ));
            }
        }
        Ok(claim)
    }

    pub(super) async fn retry_parked(
        &mut self,
        destination: &Destination,
        accepted: &Descriptor,
        epoch: i64,
        stream: &mut ReplicationStream,
    ) -> Result<()> {
        self.expect(Step::Parked);
        let (config, client) = (self.config, self.client);
        if has_request(client, self.slot_name).await? {
            let sources = destination.sources(client, config, accepted).await?;
            let store = ParkedStore {
                client,
                slot: self.slot_name,
                epoch,
            };
            parked::deliver(store, config, sources, stream, &self.carry.status).await?;
        }
        Ok(())
    }

    pub(super) async fn read_quarantine(&mut self) -> Result<Quarantine> {
        self.expect(Step::SetAside);
        quarantine::read(
            self.client,
            self.slot_name,
            self.config.worker.quarantine_limit,
        )
        .await
    }
}

/// Returns the position row after the start check has passed.
fn checked(row: Option<PositionRow>) -> Result<PositionRow> {
    row.ok_or_else(|| Error::bug("the start check passed although the position row is missing"))
}
