//! The Kafka [`Record`], its size and its partitioner. `core::plan` decides what goes into a record.

pub use crate::core::mapping::limits::Limits;
pub use crate::core::mapping::unpublishable::Unpublishable;

/// A topic's name, partition count and record size limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicMetadata {
    pub name: String,
    /// The recorded partition count. Keys keep their partitions when more are added to the topic.
    pub partitions: i32,
    pub limits: Limits,
}

/// A Kafka record that is ready to be produced, borrowed from the WAL message and the table's
/// configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record<'a> {
    pub topic: &'a str,
    pub partition: i32,
    pub key: &'a [u8],
    /// Whether the record has a key, which distinguishes an empty key from a null one.
    pub has_key: bool,
    /// The record's value. `None` comes from SQL NULL and becomes a null value (a tombstone on a
    /// compacted topic).
    pub value: Option<&'a [u8]>,
    /// The headers, starting with the event id. SQL NULL becomes a header with a null value, as
    /// with Debezium.
    pub headers: Vec<(&'a str, Option<&'a [u8]>)>,
    /// The timestamp in milliseconds since 1970-01-01 UTC, or `None` to let the producer set it.
    pub timestamp_ms: Option<i64>,
    /// The size of a batch that holds only this record, which a broker compares with the topic's
    /// `max.message.bytes` (Kafka protocol, record batch version 2).
    pub batch_bytes: usize,
}

/// Name of the header that carries the event id.
pub const ID_HEADER: &str = "id";

/// The name and the value of each header of a record.
pub(crate) type Headers<'a> = Vec<(&'a str, Option<&'a [u8]>)>;

/// A record that is not partitioned or measured yet, so that its key and value can still be encoded.
#[derive(Default)]
pub(crate) struct Draft<'a> {
    /// The event id, which determines the partition if there is no key.
    pub id: &'a [u8],
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: Headers<'a>,
    /// The value of the partition column, which overrides the partitioner.
    pub partition: Option<i32>,
    pub partitioner: Partitioner,
    pub timestamp_ms: Option<i64>,
}

impl<'a> Draft<'a> {
    /// Returns the record, with the size that counts against the in-flight window. Fails if it exceeds
    /// a size limit.
    #[inline(always)] // saves copying the record
    pub(crate) fn finish(
        self,
        topic: &'a TopicMetadata,
    ) -> Result<(Record<'a>, usize), Unpublishable> {
        let spread = || {
            self.partitioner
                .partition(self.key.unwrap_or(self.id), topic.partitions)
        };
        let mut record = Record {
            topic: &topic.name,
            partition: self.partition.unwrap_or_else(spread),
            key: self.key.unwrap_or_default(),
            has_key: self.key.is_some(),
            value: self.value,
            headers: self.headers,
            timestamp_ms: self.timestamp_ms,
            batch_bytes: 0,
        };
        let limits = topic.limits;
        let bytes = record.count_batch_bytes();
        record.batch_bytes = bytes;
        let over_topic = !limits.compressed && limits.topic.is_some_and(|limit| bytes > limit);
        let payload_bytes = record.payload_bytes();
        if over_topic || payload_bytes > limits.client {
            return Err(Unpublishable::TooLarge { bytes, limits });
        }
        Ok((record, payload_bytes))
    }
}

impl Record<'_> {
    #[inline(always)] // runs for every event
    pub(crate) fn count_batch_bytes(&self) -> usize {
        const BATCH_HEADER: usize = 61;
        let field = |bytes: Option<&[u8]>| {
            // Null has length -1, which takes one byte, as 0 does.
            let len = bytes.map_or(0, <[u8]>::len);
            varint_bytes(len) + len
        };
        let headers = varint_bytes(self.headers.len())
            + self
                .headers
                .iter()
                .map(|(name, value)| field(Some(name.as_bytes())) + field(*value))
                .sum::<usize>();
        // Attributes, timestamp delta and offset delta take a byte each in a batch of one.
        let body = 3 + field(self.has_key.then_some(self.key)) + field(self.value) + headers;
        BATCH_HEADER + varint_bytes(body) + body
    }

    /// Returns the total size of key, value and headers, which counts against the in-flight window.
    #[inline(always)] // runs for every event
    pub fn payload_bytes(&self) -> usize {
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len));
        self.key.len() + self.value.map_or(0, <[u8]>::len) + headers.sum::<usize>()
    }
}

/// Returns the size of `length` as a zigzag varint, whose first byte holds six bits and the sign. Most
/// lengths need only that byte, so a loop is cheaper than counting bits.
#[inline]
fn varint_bytes(length: usize) -> usize {
    let (mut bytes, mut rest) = (1, length >> 6);
    while rest > 0 {
        (bytes, rest) = (bytes + 1, rest >> 7);
    }
    bytes
}

/// Converts microseconds since 2000-01-01 to milliseconds since 1970-01-01, rounding down.
pub fn unix_ms(postgres_micros: i64) -> i64 {
    const POSTGRES_EPOCH_UNIX_MS: i64 = 946_684_800_000;
    postgres_micros
        .div_euclid(1000)
        .saturating_add(POSTGRES_EPOCH_UNIX_MS)
}

/// An algorithm that assigns keys to partitions. An empty key is hashed like any other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[cfg_attr(
    feature = "worker",
    derive(serde::Deserialize),
    serde(rename_all = "lowercase")
)]
pub enum Partitioner {
    /// The default of the Java client, and therefore of Debezium.
    #[default]
    Murmur2,
    /// The default of librdkafka, and therefore of Confluent's Python, Go and .NET clients.
    Crc32,
    /// The default of Sarama, and kafka-go's `Hash` balancer.
    Fnv1a,
}

impl Partitioner {
    pub const ALL: [Self; 3] = [Self::Murmur2, Self::Crc32, Self::Fnv1a];

    /// Returns the value of `kafka.partitioner`, which is also stored.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the number whose remainder is the partition. The clients differ in how they treat
    /// the sign bit of a hash.
    #[inline]
    pub(crate) fn hash(self, key: &[u8]) -> u32 {
        let fnv1a = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        match self {
            Self::Murmur2 => murmur2(key).cast_unsigned() & 0x7fff_ffff,
            Self::Crc32 => crc32fast::hash(key),
            Self::Fnv1a => (key.iter().fold(0x811c_9dc5, fnv1a).cast_signed()).unsigned_abs(),
        }
    }

    /// Returns the partition of a key in a topic that has this many.
    #[inline]
    pub fn partition(self, key: &[u8], partitions: i32) -> i32 {
        (self.hash(key) % partitions.cast_unsigned()).cast_signed()
    }
}

/// Returns the partition that the default [`Partitioner`] assigns to a key.
pub fn partition(key: &[u8], partitions: i32) -> i32 {
    Partitioner::Murmur2.partition(key, partitions)
}

/// Computes MurmurHash2 with Kafka's seed and signed arithmetic, as `Utils.murmur2` in the Java
/// client does. The test vectors in `tests/golden/murmur2.txt` come from that client.
pub fn murmur2(data: &[u8]) -> i32 {
    const M: u32 = 0x5bd1_e995;
    let mut h = 0x9747_b28c_u32 ^ data.len() as u32;
    let (chunks, rest) = data.as_chunks();
    for chunk in chunks {
        let mut k = u32::from_le_bytes(*chunk).wrapping_mul(M);
        k ^= k >> 24;
        h = h.wrapping_mul(M) ^ k.wrapping_mul(M);
    }
    if !rest.is_empty() {
        let tail = rest
            .iter()
            .rev()
            .fold(0, |tail, &b| tail << 8 | u32::from(b));
        h = (h ^ tail).wrapping_mul(M);
    }
    h ^= h >> 13;
    h = h.wrapping_mul(M);
    (h ^ h >> 15) as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares a partitioner with a file of vectors, each a key in hex and its partitions at the
    /// end of a line. Returns the keys with their lines.
    fn compare(partitioner: Partitioner, golden: &str) -> Vec<(Vec<u8>, Vec<&str>)> {
        let lines = golden.lines().filter(|line| !line.starts_with('#'));
        let vectors = Vec::from_iter(lines.map(|line| {
            let fields = Vec::from_iter(line.split(' '));
            let hex = fields[0].trim_matches('-');
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            let key = Vec::from_iter((0..hex.len()).step_by(2).map(byte));
            let found = [1, 3, 6, 12, 97].map(|n| partitioner.partition(&key, n).to_string());
            assert_eq!(found, fields[fields.len() - 5..], "{partitioner:?}: {line}");
            (key, fields)
        }));
        assert!(vectors.len() > 200, "only {} vectors", vectors.len());
        vectors
    }

    /// The first line of each file names the client and the program beside it that produced the vectors.
    #[test]
    fn partitions_are_those_of_the_real_clients() {
        let java = include_str!("../../../tests/golden/murmur2.txt");
        for (key, fields) in compare(Partitioner::Murmur2, java) {
            assert_eq!(murmur2(&key).to_string(), fields[1], "{}", fields[0]);
        }
        let confluent = include_str!("../../../tests/golden/crc32.txt");
        let vectors = compare(Partitioner::Crc32, confluent);
        let is_negative = |key: &[u8]| Partitioner::Crc32.hash(key) >= 1 << 31;
        assert!(vectors.iter().any(|(key, _)| is_negative(key)));
        let go = include_str!("../../../tests/golden/fnv1a.txt");
        let vectors = compare(Partitioner::Fnv1a, go);
        // This hash has no absolute value in 32 signed bits.
        assert!(vectors.iter().any(|(_, line)| line[1] == "-2147483648"));
    }

    #[test]
    fn commit_times_count_from_the_year_2000() {
        assert_eq!(unix_ms(0), 946_684_800_000);
        assert_eq!(unix_ms(606_776_779_000_000), 1_553_461_579_000);
        assert_eq!(unix_ms(-1), 946_684_799_999);
    }

    #[test]
    fn the_batch_size_counts_every_byte() {
        let record = Record {
            topic: "t",
            partition: 0,
            has_key: true,
            key: b"1",
            value: Some(&[0; 100]),
            headers: vec![("id", Some(b"x")), ("n", None)],
            timestamp_ms: None,
            batch_bytes: 0,
        };
        // 61 + length(2) + 3 + key(1+1) + value(2+100) + count(1) + id(1+2+1+1) + n(1+1+1)
        assert_eq!(record.count_batch_bytes(), 61 + 2 + 3 + 2 + 102 + 1 + 5 + 3);
    }
}
