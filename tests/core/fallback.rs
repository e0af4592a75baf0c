//! Tests when a fallback from streamed transactions ends.

use std::time::Duration;

use outbox_tailer::core::Lsn;
use outbox_tailer::core::fallback::{
    Doubt, Fallback, FallbackReason, ReadProgress, ServerProgress,
};

const DOUBT: Doubt = Doubt {
    xid: Some(7),
    reason: FallbackReason::Memory,
};

/// Returns an idle server and a session that has read all of its WAL.
fn idle(wal_end: u64) -> (ServerProgress, ReadProgress) {
    let server = ServerProgress {
        is_running: false,
        wal_end: Lsn::from(wal_end),
        restart_lsn: Lsn::from(0),
    };
    let read = ReadProgress {
        acknowledged: Lsn::from(wal_end),
        events_end: Lsn::from(0),
        last_large: None,
    };
    (server, read)
}

/// Returns the second at which a fallback ends, given the progress at each second.
fn end(progress: impl Fn(u64, &mut ServerProgress, &mut ReadProgress)) -> Option<u64> {
    let mut fallback = Fallback::default();
    fallback.begin(DOUBT, Duration::ZERO);
    (1..1000).find(|second| {
        let (mut server, mut read) = idle(1000 + second);
        progress(*second, &mut server, &mut read);
        fallback.try_end(server, read, Duration::from_secs(*second))
    })
}

#[test]
fn a_fallback_outlasts_its_transaction_and_the_backlog() {
    assert_eq!(end(|_, _, _| {}), Some(5));
    assert_eq!(
        end(|at, server, _| server.is_running = at <= 100),
        Some(105)
    );
    let backlog = |at, _: &mut _, read: &mut ReadProgress| read.acknowledged = Lsn::from(at * 10);
    assert_eq!(end(backlog), Some(105));
}

#[test]
fn under_load_a_fallback_waits_for_restart_lsn() {
    let loaded = |at, server: &mut ServerProgress, read: &mut ReadProgress| {
        read.events_end = read.acknowledged;
        server.restart_lsn = Lsn::from(if at < 30 { 0 } else { 1010 });
    };
    assert_eq!(end(loaded), Some(30));
}

#[test]
fn a_fallback_ends_on_a_server_with_less_wal() {
    let restored = |at, server: &mut ServerProgress, read: &mut ReadProgress| {
        (*server, *read) = idle(if at == 1 { 5000 } else { 100 });
    };
    assert_eq!(end(restored), Some(5));
}

#[test]
fn a_series_of_large_transactions_causes_few_switches() {
    for (period, expected) in [(2, 1), (60, 5), (600, 8)] {
        let mut fallback = Fallback::default();
        let mut fallbacks = 0;
        for second in 0..86_400 {
            let now = Duration::from_secs(second);
            if second % period == 0 && !fallback.is_active() {
                fallback.begin(DOUBT, now);
                fallbacks += 1;
            }
            let (server, mut read) = idle(second + 1);
            read.last_large = Some(Lsn::from(second - second % period));
            fallback.try_end(server, read, now);
        }
        assert_eq!(fallbacks, expected, "every {period} s");
    }
}
