//! `COPY FROM STDIN` in the binary format (PostgreSQL manual, COPY). Unlike tokio-postgres's writer, it
//! never buffers a whole value.

use std::pin::Pin;

use bytes::Bytes;
use futures_util::SinkExt as _;
use tokio_postgres::CopyInSink;

use super::query::{Query, SqlResult};

/// The signature, the flags and the length of the header extension.
const HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
const PIECE_BYTES: usize = 64 << 10;

/// Dropping it before [`BinaryCopy::finish`] aborts the statement.
pub(crate) struct BinaryCopy(Pin<Box<CopyInSink<Bytes>>>);

impl BinaryCopy {
    pub(crate) async fn start(client: &impl Query, sql: &str) -> SqlResult<Self> {
        let mut copy = BinaryCopy(Box::pin(client.client().copy_in(sql).await?));
        copy.send(HEADER).await?;
        Ok(copy)
    }

    /// Sends a row, given its values in the binary format.
    pub(crate) async fn write(&mut self, row: &[Option<&[u8]>]) -> SqlResult<()> {
        self.send(&(row.len() as i16).to_be_bytes()).await?;
        for value in row {
            let length = value.map_or(-1, |bytes| bytes.len() as i32);
            self.send(&length.to_be_bytes()).await?;
            self.send(value.unwrap_or_default()).await?;
        }
        Ok(())
    }

    pub(crate) async fn finish(mut self) -> SqlResult<()> {
        self.send(&(-1_i16).to_be_bytes()).await?;
        self.0.as_mut().finish().await.map(drop)
    }

    async fn send(&mut self, bytes: &[u8]) -> SqlResult<()> {
        for piece in bytes.chunks(PIECE_BYTES) {
            self.0.feed(Bytes::copy_from_slice(piece)).await?;
        }
        Ok(())
    }
}
