//! How long `status` waits for a server.

use std::time::Duration;

/// The timeout for all queries to PostgreSQL, or to Kafka.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(4);
/// The timeout for connecting, and for each request to Kafka. It is shorter, so that the client can
/// report why it failed.
pub(super) const CONNECT_LIMIT: Duration = Duration::from_secs(3);
