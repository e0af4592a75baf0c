//! Encodes a record batch (Kafka's documentation, "Message Format"). The encoder of `kafka-protocol`
//! cannot repeat a header's name.

use std::io::Write as _;
use std::sync::OnceLock;

use bytes::{BufMut as _, Bytes};
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use parking_lot::Mutex;

use crate::core::record::Record;
use crate::core::sender::transaction::Identity;
use crate::kafka::producer::rejections::{FailedRecord, TimestampAge};

const HEADER_BYTES: usize = 61;
/// Where the batch's length and its checksum end. Each covers the bytes that follow it.
const LENGTH_END: usize = 12;
const CHECKSUM_END: usize = 21;
const TRANSACTIONAL: i16 = 0x10;

/// A codec, with its number in a batch's attributes.
#[derive(Debug, Clone, Copy, PartialEq, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Codec {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

/// What all batches of a sender have in common.
#[derive(Clone, Copy)]
pub(super) struct Format {
    pub codec: Option<Codec>,
    /// `None` selects the codec's default.
    pub level: Option<u8>,
    pub is_transactional: bool,
}

#[derive(Default)]
pub(super) struct Records {
    /// Room for the header, and then the records. Encoding takes it.
    buffer: Mutex<Vec<u8>>,
    encoded: OnceLock<Bytes>,
    count: i32,
    max_ms: i64,
    first: First,
}

/// The first record, which the report of a failure describes.
#[derive(Default)]
struct First {
    id: Vec<u8>,
    key: Option<Vec<u8>>,
    value_bytes: usize,
    payload_bytes: usize,
    timestamp_ms: i64,
    has_own_timestamp: bool,
}

impl Records {
    pub(super) fn append(&mut self, record: &Record<'_>, timestamp_ms: i64) {
        let (out, key) = (self.buffer.get_mut(), record.has_key.then_some(record.key));
        out.reserve(record.batch_bytes);
        if self.count == 0 {
            out.resize(HEADER_BYTES, 0);
            let id = record.headers.first().and_then(|(_, id)| *id);
            self.max_ms = timestamp_ms;
            self.first = First {
                id: id.unwrap_or_default().to_vec(),
                key: key.map(<[u8]>::to_vec),
                value_bytes: record.value.map_or(0, <[u8]>::len),
                payload_bytes: record.payload_bytes(),
                timestamp_ms,
                has_own_timestamp: record.timestamp_ms.is_some(),
            };
        }
        let delay = timestamp_ms.wrapping_sub(self.first.timestamp_ms);
        let (offset, headers) = (i64::from(self.count), record.headers.len() as i64);
        let mut length = 1 + varint_bytes(delay) + varint_bytes(offset) + varint_bytes(headers);
        length += field_bytes(key) + field_bytes(record.value);
        for (name, value) in &record.headers {
            length += field_bytes(Some(name.as_bytes())) + field_bytes(*value);
        }
        put_varint(out, length as i64);
        out.push(0); // attributes
        put_varint(out, delay);
        put_varint(out, offset);
        put_field(out, key);
        put_field(out, record.value);
        put_varint(out, headers);
        for (name, value) in &record.headers {
            put_field(out, Some(name.as_bytes()));
            put_field(out, *value);
        }
        self.count += 1;
        self.max_ms = self.max_ms.max(timestamp_ms);
    }

    /// Returns the size of what [`Records::encode`] still has to encode.
    pub(super) fn pending_bytes(&self) -> usize {
        self.buffer.lock().len()
    }

    /// Returns the batch. Every call returns the bytes that the first one has made.
    pub(super) fn encode(&self, format: Format, identity: Identity, sequence: i32) -> Bytes {
        let encode = || {
            let mut batch = std::mem::take(&mut *self.buffer.lock());
            let mut attributes = TRANSACTIONAL * i16::from(format.is_transactional);
            if let Some(codec) = format.codec
                && let Some(compressed) = compress(codec, format.level, &batch[HEADER_BYTES..])
                && HEADER_BYTES + compressed.len() < batch.len()
            {
                batch = [&batch[..HEADER_BYTES], &compressed].concat();
                attributes |= codec as i16;
            }
            let length = batch.len() - LENGTH_END;
            let mut header = &mut batch[..HEADER_BYTES];
            header.put_i64(0); // the base offset
            header.put_i32(length as i32);
            header.put_i32(-1); // the leader's epoch
            header.put_i8(2); // the format's version
            header.put_u32(0); // the checksum
            header.put_i16(attributes);
            header.put_i32(self.count - 1);
            header.put_i64(self.first.timestamp_ms);
            header.put_i64(self.max_ms);
            header.put_i64(identity.producer_id);
            header.put_i16(identity.epoch);
            header.put_i32(sequence);
            header.put_i32(self.count);
            let checksum = crc_fast::crc32_iscsi(&batch[CHECKSUM_END..]);
            batch[CHECKSUM_END - 4..CHECKSUM_END].copy_from_slice(&checksum.to_be_bytes());
            Bytes::from(batch)
        };
        self.encoded.get_or_init(encode).clone()
    }

    pub(super) fn first<'a>(&'a self, topic: &'a str) -> FailedRecord<'a> {
        let key = self.first.key.as_deref();
        let bytes = key.map_or(0, <[u8]>::len) + self.first.value_bytes;
        FailedRecord {
            topic,
            id: &self.first.id,
            key,
            bytes,
            header_bytes: self.first.payload_bytes - bytes,
        }
    }

    pub(super) fn first_age(&self, is_from_column: bool) -> TimestampAge {
        match self.first.has_own_timestamp {
            true => TimestampAge::of(self.first.timestamp_ms, is_from_column),
            false => TimestampAge::Current,
        }
    }
}

/// Compresses the records. If that fails, they are sent as they are.
fn compress(codec: Codec, level: Option<u8>, records: &[u8]) -> Option<Vec<u8>> {
    match codec {
        Codec::Gzip => {
            let level = level.map(|level| flate2::Compression::new(level.min(9).into()));
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), level.unwrap_or_default());
            encoder.write_all(records).ok()?;
            encoder.finish().ok()
        }
        // Like librdkafka, this omits the framing of snappy-java, which reads both.
        Codec::Snappy => snap::raw::Encoder::new().compress_vec(records).ok(),
        Codec::Lz4 => {
            let frame = FrameInfo::new().block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(frame, Vec::new());
            encoder.write_all(records).ok()?;
            encoder.finish().ok()
        }
        Codec::Zstd => {
            let level = level.map_or(zstd_safe::CLEVEL_DEFAULT, i32::from);
            let mut compressed = vec![0; records.len()];
            let length = zstd_safe::compress(&mut compressed[..], records, level).ok()?;
            compressed.truncate(length);
            Some(compressed)
        }
    }
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

fn varint_bytes(value: i64) -> usize {
    (zigzag(value) | 1).ilog2() as usize / 7 + 1
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = zigzag(value);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn field_bytes(field: Option<&[u8]>) -> usize {
    field.map_or(1, |field| varint_bytes(field.len() as i64) + field.len())
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(out, field.map_or(-1, |field| field.len() as i64));
    out.extend_from_slice(field.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use kafka_protocol::records::RecordBatchDecoder;

    use super::*;

    const IDENTITY: Identity = Identity {
        producer_id: 7,
        epoch: 3,
    };

    fn records(values: &[(Option<&[u8]>, i64)]) -> Records {
        let mut records = Records::default();
        for &(value, timestamp_ms) in values {
            let record = Record {
                topic: "t",
                partition: 0,
                key: b"",
                has_key: value.is_some(),
                value,
                headers: vec![("id", Some(b"1")), ("null", None)],
                timestamp_ms: None,
                batch_bytes: 0,
            };
            records.append(&record, timestamp_ms);
        }
        records
    }

    fn format(codec: Option<Codec>) -> Format {
        Format {
            codec,
            level: None,
            is_transactional: true,
        }
    }

    #[test]
    fn another_decoder_reads_a_batch_and_a_retry_has_the_same_bytes() {
        let values = [(Some(&[5; 9000][..]), 900), (None, 1), (Some(&[]), 70_000)];
        let records = records(&values);
        let batch = records.encode(format(None), IDENTITY, 40);
        assert_eq!(records.encode(format(Some(Codec::Lz4)), IDENTITY, 0), batch);
        let read = RecordBatchDecoder::decode(&mut batch.clone()).unwrap();
        assert_eq!(read.records.len(), 3);
        for ((read, value), sequence) in read.records.iter().zip(values).zip(40..) {
            assert_eq!((read.value.as_deref(), read.timestamp), value);
            assert_eq!(read.key.is_some(), value.0.is_some());
            assert_eq!((read.producer_id, read.producer_epoch), (7, 3));
            assert!(read.transactional && read.sequence == sequence && read.headers.len() == 2);
        }
    }

    #[test]
    fn a_batch_is_compressed_only_if_that_makes_it_smaller() {
        for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            let used = |value| {
                let batch = records(&[(value, 1)]).encode(format(Some(codec)), IDENTITY, 0);
                batch[CHECKSUM_END + 1] & 7
            };
            assert_eq!((used(None), used(Some(&[5; 900]))), (0, codec as u8));
        }
    }
}
