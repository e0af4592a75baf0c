//! The SQL that widens the `xmin` of an entry in `not_streamed` to 64 bits.

use outbox_tailer::core::full_xid::FullXid;
use outbox_tailer::internal::Landmarks;

use crate::support::servers::shared_postgres;

const CYCLE: i64 = 1 << 32;

#[apply(test)]
fn an_id_takes_the_epoch_of_the_nearest_landmark() {
    let server = shared_postgres();
    let mut client = server.connect("postgres");
    let mut assert_restored = |landmarks: &Landmarks, full: FullXid| {
        let widened = landmarks.widen_sql(&format!("'{}'::xid", full.0 % CYCLE));
        let row = client.query_one(&format!("SELECT {widened}"), &[]).unwrap();
        assert_eq!(FullXid(row.get(0)), full);
    };
    let known = [CYCLE + 5, 3 * CYCLE + CYCLE / 2, 7 * CYCLE - 2000].map(FullXid);
    let landmarks = Landmarks::new(known, FullXid(0));
    for near in known.iter().flat_map(|&xid| [xid + -900, xid, xid + 900]) {
        assert_restored(&landmarks, near);
    }
    let only = Landmarks::new([], known[0]);
    for distance in [1 - CYCLE / 2, CYCLE / 2 - 1] {
        assert_restored(&only, known[0] + distance);
    }
}
