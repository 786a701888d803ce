//! The encoding of the indexes' blobs: numbers of variable length, followed by a checksum.
//!
//! The checksum also covers a number from the row's key, so that a blob is valid only in its own row.

use rusqlite::Row;

fn checksum(bytes: &[u8], key: u64) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&key.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize().to_le_bytes()
}

/// Returns a column's bytes, or none if it has another type.
pub(super) fn blob_column<'a>(row: &'a Row<'_>, column: usize) -> &'a [u8] {
    row.get_ref(column).ok().and_then(|value| value.as_blob().ok()).unwrap_or_default()
}

#[derive(Debug, Default)]
pub(super) struct BlobWriter(Vec<u8>);

impl BlobWriter {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    pub(super) fn write_varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    /// Writes a number in few bytes if it is close to `base`.
    pub(super) fn write_delta(&mut self, number: i64, base: i64) {
        let difference = number.wrapping_sub(base);
        self.write_varint(((difference << 1) ^ (difference >> 63)).cast_unsigned());
    }

    pub(super) fn write_bytes(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub(super) fn finish(mut self, key: u64) -> Vec<u8> {
        self.0.extend(checksum(&self.0, key));
        self.0
    }
}

#[derive(Debug)]
pub(super) struct BlobReader<'a>(&'a [u8]);

impl<'a> BlobReader<'a> {
    /// Returns `None` if the blob is damaged.
    pub(super) fn new(blob: &'a [u8], key: u64) -> Option<Self> {
        let (bytes, sum) = blob.split_last_chunk()?;
        (*sum == checksum(bytes, key)).then_some(Self(bytes))
    }

    pub(super) fn remaining(&self) -> &'a [u8] {
        self.0
    }

    pub(super) fn read_varint(&mut self) -> Option<u64> {
        let mut number = 0;
        let mut shift = 0;
        loop {
            let byte = *self.0.split_off_first()?;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
    }

    pub(super) fn read_delta(&mut self, base: i64) -> Option<i64> {
        let number = self.read_varint()?;
        Some(base.wrapping_add((number >> 1).cast_signed() ^ -(number & 1).cast_signed()))
    }

    pub(super) fn read_bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }
}
