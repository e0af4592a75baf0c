//! Models the temporary file of a large transaction, on a disk that can be full.

use outbox_tailer::core::updates::{SpillError, SpillFile};

pub struct Disk {
    contents: Vec<u8>,
    /// The size beyond which the file cannot grow.
    room: Option<u64>,
}

impl Disk {
    pub fn new(room: Option<u64>) -> Self {
        let contents = Vec::new();
        Disk { contents, room }
    }
}

impl SpillFile for Disk {
    fn write_at(&mut self, at: u64, bytes: &[u8]) -> Result<(), SpillError> {
        if self.room.is_some_and(|room| at + bytes.len() as u64 > room) {
            return Err(SpillError("the disk is full".to_owned()));
        }
        self.contents.write_at(at, bytes)
    }

    fn read_at(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), SpillError> {
        self.contents.read_at(at, bytes)
    }

    fn discard(&mut self) {
        self.contents.discard();
    }
}
