//! Kafka's error codes (`Errors.java`), and which of them the sender retries.

pub type Code = i16;

pub const UNKNOWN_SERVER_ERROR: Code = -1;
pub const NONE: Code = 0;
pub const CORRUPT_MESSAGE: Code = 2;
pub const UNKNOWN_TOPIC_OR_PARTITION: Code = 3;
pub const LEADER_NOT_AVAILABLE: Code = 5;
pub const NOT_LEADER_OR_FOLLOWER: Code = 6;
pub const REQUEST_TIMED_OUT: Code = 7;
pub const BROKER_NOT_AVAILABLE: Code = 8;
pub const REPLICA_NOT_AVAILABLE: Code = 9;
pub const MESSAGE_TOO_LARGE: Code = 10;
pub const COORDINATOR_LOAD_IN_PROGRESS: Code = 14;
pub const COORDINATOR_NOT_AVAILABLE: Code = 15;
pub const NOT_COORDINATOR: Code = 16;
pub const INVALID_TOPIC_EXCEPTION: Code = 17;
pub const NOT_ENOUGH_REPLICAS: Code = 19;
pub const NOT_ENOUGH_REPLICAS_AFTER_APPEND: Code = 20;
pub const TOPIC_AUTHORIZATION_FAILED: Code = 29;
pub const CLUSTER_AUTHORIZATION_FAILED: Code = 31;
pub const DUPLICATE_SEQUENCE_NUMBER: Code = 46;
pub const CONCURRENT_TRANSACTIONS: Code = 51;
pub const OPERATION_NOT_ATTEMPTED: Code = 55;
pub const KAFKA_STORAGE_ERROR: Code = 56;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Retry {
    Never,
    Here,
    /// The leader or the coordinator must be looked up again.
    Elsewhere,
}

/// Classifies a partition's error as librdkafka does (`rd_kafka_handle_Produce_error`), except that
/// nothing is repaired with a new epoch.
pub fn of_produce(code: Code) -> Retry {
    match code {
        CORRUPT_MESSAGE
        | REQUEST_TIMED_OUT
        | COORDINATOR_LOAD_IN_PROGRESS
        | NOT_ENOUGH_REPLICAS
        | NOT_ENOUGH_REPLICAS_AFTER_APPEND => Retry::Here,
        UNKNOWN_TOPIC_OR_PARTITION
        | LEADER_NOT_AVAILABLE
        | NOT_LEADER_OR_FOLLOWER
        | BROKER_NOT_AVAILABLE
        | REPLICA_NOT_AVAILABLE
        | COORDINATOR_NOT_AVAILABLE
        | NOT_COORDINATOR
        | KAFKA_STORAGE_ERROR => Retry::Elsewhere,
        _ => Retry::Never,
    }
}

/// How long batches wait while Metadata answers have an error for their topic.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Patience {
    None,
    /// Until `Limits::missing_topic` has passed.
    Limited,
    Unlimited,
}

/// Classifies a topic's error in a Metadata answer.
pub fn of_metadata(code: Code) -> Patience {
    match code {
        INVALID_TOPIC_EXCEPTION | TOPIC_AUTHORIZATION_FAILED | CLUSTER_AUTHORIZATION_FAILED => {
            Patience::None
        }
        UNKNOWN_TOPIC_OR_PARTITION => Patience::Limited,
        _ if of_produce(code) == Retry::Never => Patience::Limited,
        _ => Patience::Unlimited,
    }
}

/// Classifies an error of FindCoordinator, InitProducerId, AddPartitionsToTxn or EndTxn.
pub fn of_coordinator(code: Code) -> Retry {
    match code {
        UNKNOWN_TOPIC_OR_PARTITION
        | REQUEST_TIMED_OUT
        | COORDINATOR_LOAD_IN_PROGRESS
        | CONCURRENT_TRANSACTIONS
        | OPERATION_NOT_ATTEMPTED => Retry::Here,
        COORDINATOR_NOT_AVAILABLE | NOT_COORDINATOR => Retry::Elsewhere,
        _ => Retry::Never,
    }
}
