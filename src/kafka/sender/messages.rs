//! Frames the sender's requests, and decodes their answers, which are untrusted.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::{
    self, AddPartitionsToTxnResponse, MetadataResponse, ProduceResponse, RequestHeader,
    ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, StrBytes};

use crate::core::sender::Answer;
use crate::core::sender::codes::{Code, NONE, UNKNOWN_TOPIC_OR_PARTITION};
use crate::core::sender::leaders::TopicLeaders;
use crate::core::sender::queues::NO_LEADER;

/// The size of the largest answer. It is enough for an error message about every record of a request.
pub(super) const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The longest pause that one answer can impose. A broker enforces a longer one itself.
const THROTTLE_MS_MAX: i32 = 300_000;

/// The trait `Request` of `kafka-protocol` needs the broker's half of that crate.
pub(super) trait Api: Encodable + HeaderVersion + Sync {
    const KEY: i16;
    const NAME: &str;
    const VERSIONS: RangeInclusive<i16>;
    type Response: Decodable + HeaderVersion + Send;
}

macro_rules! apis {
    ($($key:literal: $request:ident -> $response:ident, $versions:expr;)*) => {$(
        impl Api for messages::$request {
            const KEY: i16 = $key;
            const NAME: &str = stringify!($request);
            const VERSIONS: RangeInclusive<i16> = $versions;
            type Response = messages::$response;
        }
    )*};
}

// Later versions select the transactions of KIP-890, name topics by id, or need the ClusterAction ACL.
// Before version 4, a Metadata request cannot forbid the creation of its topics.
apis! {
    0: ProduceRequest -> ProduceResponse, 3..=11;
    3: MetadataRequest -> MetadataResponse, 4..=9;
    10: FindCoordinatorRequest -> FindCoordinatorResponse, 1..=3;
    17: SaslHandshakeRequest -> SaslHandshakeResponse, 1..=1;
    18: ApiVersionsRequest -> ApiVersionsResponse, 0..=3;
    22: InitProducerIdRequest -> InitProducerIdResponse, 0..=4;
    24: AddPartitionsToTxnRequest -> AddPartitionsToTxnResponse, 0..=3;
    26: EndTxnRequest -> EndTxnResponse, 0..=4;
    36: SaslAuthenticateRequest -> SaslAuthenticateResponse, 0..=2;
}

pub(super) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Groups the partitions of a request by their topic.
pub(super) fn by_topic<'a, T>(
    partitions: impl Iterator<Item = (&'a str, T)>,
) -> impl Iterator<Item = (TopicName, Vec<T>)> {
    let mut topics: BTreeMap<&str, Vec<T>> = BTreeMap::new();
    for (topic, partition) in partitions {
        topics.entry(topic).or_default().push(partition);
    }
    (topics.into_iter()).map(|(topic, partitions)| (TopicName(text(topic)), partitions))
}

/// Returns a request with its length and its header.
pub(super) fn frame<R: Api>(
    request: &R,
    version: i16,
    id: i32,
    client_id: &StrBytes,
) -> Result<BytesMut, Box<dyn std::error::Error + Send + Sync>> {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(id)
        .with_client_id(Some(client_id.clone()));
    let header_version = R::header_version(version);
    let length = header.compute_size(header_version)? + request.compute_size(version)?;
    let mut frame = BytesMut::with_capacity(4 + length);
    frame.put_i32(length.try_into()?);
    header.encode(&mut frame, header_version)?;
    request.encode(&mut frame, version)?;
    Ok(frame)
}

/// Decodes the answer to the request with this `id`.
pub(super) fn decode<R: Api>(
    mut frame: Bytes,
    version: i16,
    id: i32,
) -> Result<R::Response, Box<dyn std::error::Error + Send + Sync>> {
    let header = ResponseHeader::decode(&mut frame, R::Response::header_version(version))?;
    if header.correlation_id != id {
        return Err("it belongs to another request".into());
    }
    Ok(R::Response::decode(&mut frame, version)?)
}

pub(super) fn produced(response: &ProduceResponse) -> Answer<'_> {
    let mut answer = Answer {
        throttle: Duration::from_millis(response.throttle_time_ms.clamp(0, THROTTLE_MS_MAX) as u64),
        ..Answer::default()
    };
    for topic in &response.responses {
        for found in &topic.partition_responses {
            let (name, leader) = ((topic.name.as_str(), found.index), &found.current_leader);
            if leader.leader_id.0 >= 0 {
                (answer.leaders).insert(name, (leader.leader_id.0, leader.leader_epoch));
            }
            (answer.partitions.entry(name))
                .and_modify(|first| *first = (NONE, -1)) // of two answers, neither counts
                .or_insert((found.error_code, found.base_offset));
        }
    }
    answer
}

pub(super) fn added(response: &AddPartitionsToTxnResponse) -> BTreeMap<(&str, i32), Code> {
    let mut codes = BTreeMap::new();
    for topic in &response.results_by_topic_v3_and_below {
        for found in &topic.results_by_partition {
            let partition = (topic.name.as_str(), found.partition_index);
            codes.insert(partition, found.partition_error_code);
        }
    }
    codes
}

/// Returns the leaders of a topic. A leader that `has_address` does not know counts as none.
pub(super) fn leaders(
    response: &MetadataResponse,
    topic: &str,
    has_address: impl Fn(i32) -> bool,
) -> TopicLeaders {
    let mut topics = response.topics.iter();
    let found = topics.find(|it| it.name.as_ref().is_some_and(|name| name.as_str() == topic));
    match found {
        Some(found) if found.error_code != NONE => Err(found.error_code),
        Some(found) if !found.partitions.is_empty() => {
            let mut leaders = BTreeMap::new();
            for partition in &found.partitions {
                let leader = Some(partition.leader_id.0).filter(|id| has_address(*id));
                let leader = (leader.unwrap_or(NO_LEADER), partition.leader_epoch);
                leaders.insert(partition.partition_index, leader);
            }
            Ok(leaders)
        }
        _ => Err(UNKNOWN_TOPIC_OR_PARTITION),
    }
}

/// Reads `frame` as the answer with correlation id 0 to each request, in each version. Returns how
/// often it is valid. The fuzzer calls this.
pub fn read_kafka_answer(frame: &[u8]) -> usize {
    fn read<R: Api>(frame: &Bytes, interpret: impl Fn(R::Response)) -> usize {
        let mut valid = 0;
        for response in R::VERSIONS.flat_map(|version| decode::<R>(frame.clone(), version, 0)) {
            interpret(response);
            valid += 1;
        }
        valid
    }
    let frame = &Bytes::copy_from_slice(frame);
    read::<messages::ProduceRequest>(frame, |it| drop(produced(&it)))
        + read::<messages::MetadataRequest>(frame, |it| drop(leaders(&it, "t", |id| id >= 0)))
        + read::<messages::AddPartitionsToTxnRequest>(frame, |it| drop(added(&it)))
        + read::<messages::FindCoordinatorRequest>(frame, drop)
        + read::<messages::SaslHandshakeRequest>(frame, drop)
        + read::<messages::ApiVersionsRequest>(frame, drop)
        + read::<messages::InitProducerIdRequest>(frame, drop)
        + read::<messages::EndTxnRequest>(frame, drop)
        + read::<messages::SaslAuthenticateRequest>(frame, drop)
}
