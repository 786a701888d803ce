//! Lends a block's pages to sockets, so that the kernel does not copy a broadcast once per consumer.
//!
//! A block that many queues refer to is copied once into a memfd. `sendfile` from that file gives each socket
//! references to the file's pages. A socket may hold those long after the call, and after the file is closed.
//!
//! Invariants:
//! - **A lent byte never changes.** A file is only appended to, and then closed. Overwriting, truncating or punching a
//!   hole would change bytes that are still in flight, so no file is ever reused.
//! - A file holds a prefix of its block, from [`FILE_OFFSET`] on. It is closed when the block is cleared or freed.
//! - Until then, a block gets at most one file. After a failure of that file, or if it is closed early, it is sent by copy.
//!
//! `server/sendfile.rs` decides whether lending is on. Even then, blocks are sent by copy while fewer than 128
//! descriptors per core are left for connections (`ProcessState::has_descriptors_for_lending`).

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use tracing::debug;

use super::{Block, BlockSlice, DeliveryBlocks};

/// The smallest slice that is lent. Over loopback on AMD Zen 3, `sendfile` takes about 15 % more CPU time than `send` at
/// 15 kB per write, the same at about 30 kB, and 18 % less at 60 kB.
pub(in crate::engine) const LENT_BYTES_MIN: usize = 30 << 10;
/// The fewest queues that must share a block. With 20 consumers of 16 kB events at full rate, the file costs what
/// lending saves.
const SHARING_QUEUES_MIN: u32 = 16;
/// The open files per core. A further one closes the oldest, which stalled consumers may hold for long. The files cover
/// 8 MiB of blocks, several times what a crowd can have queued before its publishers get backpressure.
pub(in crate::engine) const FILES_MAX: usize = 64;
/// Where a block begins in its file. A consumer on the same machine, such as a proxy, copies from the lent pages, and
/// `malloc` puts large buffers 16 bytes into a page. On AMD Zen 3, a copy to there from the start of a page is about
/// three times slower than other copies, which cost such consumers a third of their rate.
const FILE_OFFSET: u64 = 512;

#[derive(Debug, Default)]
pub(super) enum BlockFile {
    #[default]
    NotCreated,
    Open {
        file: File,
        len: usize,
    },
    /// The block is sent by copy.
    Forbidden,
}

/// A core's state of lending.
#[derive(Debug, Default)]
pub(super) struct Lending {
    is_allowed: bool,
    /// The blocks with an open file, oldest file first.
    blocks: VecDeque<u32>,
}

impl DeliveryBlocks {
    /// Starts or stops lending. It also stops above half of `bytes_max`, so that blocks and files together stay below it.
    #[inline]
    pub(in crate::engine) fn allow_lending(&mut self, is_allowed: bool, bytes_max: usize) {
        self.lending.is_allowed = is_allowed && self.bytes <= bytes_max / 2;

        while !self.lending.is_allowed
            && let Some(&index) = self.lending.blocks.front()
        {
            self.stop_lending_block(index);
        }
    }

    /// Returns whether to lend the unsent part of a slice.
    pub(in crate::engine) fn is_worth_lending(&self, slice: BlockSlice) -> bool {
        self.lending.is_allowed
            && slice.len as usize >= LENT_BYTES_MIN
            && self.blocks.get(slice.block as usize).is_some_and(Block::can_lend)
    }

    /// Passes the file that holds a slice, and the slice's offset in it, to `send_file`. Returns the bytes sent. After a
    /// failure it returns `None`, and nothing has been sent.
    pub(in crate::engine) fn lend(
        &mut self,
        slice: BlockSlice,
        send_file: impl FnOnce(&File, u64) -> io::Result<usize>,
    ) -> Option<usize> {
        let offset = FILE_OFFSET + u64::from(slice.start);

        match self.file_with_slice(slice).and_then(|file| send_file(file, offset)) {
            Ok(sent) => Some(sent),
            // The consumer has left, which is no reason to copy the block for the others.
            Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => None,
            Err(error) => {
                debug!(%error, "cannot use sendfile for a block, so it is copied to each socket");
                self.stop_lending_block(slice.block);
                None
            }
        }
    }

    fn file_with_slice(&mut self, slice: BlockSlice) -> io::Result<&File> {
        let index = slice.block as usize;
        if matches!(self.blocks[index].file, BlockFile::NotCreated) {
            if self.lending.blocks.len() >= FILES_MAX {
                self.stop_lending_block(self.lending.blocks[0]);
            }
            self.blocks[index].file = BlockFile::Open { file: create_memory_file()?, len: 0 };
            self.lending.blocks.push_back(slice.block);
        }

        let Block { bytes, file: BlockFile::Open { file, len }, .. } = &mut self.blocks[index] else {
            return Err(io::Error::other("the block may not have a file"));
        };
        if *len < slice.start as usize + slice.len as usize {
            // The limit can be lowered at any time, and a write beyond it raises SIGXFSZ.
            if rlimit::Resource::FSIZE.get_soft()? != rlimit::INFINITY {
                return Err(ErrorKind::FileTooLarge.into());
            }

            file.write_all_at(&bytes[*len..], FILE_OFFSET + *len as u64)?;
            *len = bytes.len();
        }
        Ok(file)
    }

    fn stop_lending_block(&mut self, index: u32) {
        self.lending.close_file(index, &mut self.blocks[index as usize], BlockFile::Forbidden);
    }
}

impl Lending {
    /// Closes the file of the `block` at `index`, if it has one, and leaves the block in the state `next`.
    #[inline]
    pub(super) fn close_file(&mut self, index: u32, block: &mut Block, next: BlockFile) {
        if matches!(block.file, BlockFile::Open { .. }) {
            self.blocks.retain(|other| *other != index);
        }
        block.file = next;
    }
}

impl Block {
    fn can_lend(&self) -> bool {
        match self.file {
            BlockFile::Open { .. } => true,
            BlockFile::Forbidden => false,
            // Many slices alone can also be many events that have one consumer each.
            BlockFile::NotCreated => {
                self.is_shared
                    && self.slices >= SHARING_QUEUES_MIN
                    && self.queued_bytes >= self.bytes.len() as u64 * u64::from(SHARING_QUEUES_MIN)
            }
        }
    }
}

fn create_memory_file() -> io::Result<File> {
    cfg_select! {
        target_os = "linux" => {
            Ok(rustix::fs::memfd_create("aep-relay-block", rustix::fs::MemfdFlags::CLOEXEC)?.into())
        }
        _ => { Err(ErrorKind::Unsupported.into()) }
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::super::BLOCK_BYTES;
    use super::*;
    use crate::engine::service::{OutputBuffer, Run};

    fn lending_blocks() -> DeliveryBlocks {
        let mut blocks = DeliveryBlocks::default();
        blocks.allow_lending(true, usize::MAX);
        blocks
    }

    fn queue_for(blocks: &mut DeliveryBlocks, run: Run, queues: u32) -> Vec<BlockSlice> {
        (0..queues).map(|_| blocks.acquire_slice(run, 0).unwrap()).collect()
    }

    fn broadcast(blocks: &mut DeliveryBlocks, bytes: &[u8]) -> Vec<BlockSlice> {
        let run = blocks.append_shared(OutputBuffer(0), bytes);
        queue_for(blocks, run, SHARING_QUEUES_MIN)
    }

    /// Lends a slice, and keeps its pages as a socket would.
    fn borrow(blocks: &mut DeliveryBlocks, slice: BlockSlice) -> (File, u64) {
        let mut kept = None;
        let keep = |file: &File, offset| {
            kept = Some((file.try_clone()?, offset));
            Ok(slice.len as usize)
        };
        blocks.lend(slice, keep).unwrap();
        kept.unwrap()
    }

    #[test]
    fn only_large_slices_that_many_queues_share_are_lent() {
        for (len, queues, is_lent) in [
            (LENT_BYTES_MIN, SHARING_QUEUES_MIN, true),
            (LENT_BYTES_MIN - 1, SHARING_QUEUES_MIN, false),
            (LENT_BYTES_MIN, SHARING_QUEUES_MIN - 1, false),
        ] {
            let mut blocks = lending_blocks();
            let run = blocks.append_shared(OutputBuffer(0), &vec![1; len]);
            let slice = queue_for(&mut blocks, run, queues)[0];
            assert_eq!(blocks.is_worth_lending(slice), is_lent, "{len} {queues}");
        }
    }

    #[test]
    fn events_with_one_consumer_each_and_private_output_are_not_lent() {
        let mut blocks = lending_blocks();
        let runs: Vec<Run> =
            (0..SHARING_QUEUES_MIN).map(|_| blocks.append_shared(OutputBuffer(0), &[1; LENT_BYTES_MIN])).collect();
        let slices: Vec<BlockSlice> = runs.iter().map(|run| blocks.acquire_slice(*run, 0).unwrap()).collect();
        assert!(!blocks.is_worth_lending(slices[0]));

        for len in [LENT_BYTES_MIN, 2 * BLOCK_BYTES] {
            let run = blocks.append_for_one_connection(&vec![1; len]);
            let slice = queue_for(&mut blocks, run, SHARING_QUEUES_MIN)[0];
            assert!(!blocks.is_worth_lending(slice));
        }
    }

    #[test]
    fn lent_bytes_stay_unchanged_when_their_block_grows_and_is_reused() {
        let mut blocks = lending_blocks();
        let mut lent = Vec::new();

        for round in 0..4 {
            let mut queued = Vec::new();
            for byte in [2 * round, 2 * round + 1] {
                let slices = broadcast(&mut blocks, &[byte; LENT_BYTES_MIN + 1]);
                lent.push((borrow(&mut blocks, slices[0]), byte));
                queued.extend(slices);
            }
            queued.into_iter().for_each(|slice| blocks.release_slice(slice));
            blocks.end_iteration();
            assert!(blocks.lending.blocks.is_empty());
        }

        for ((file, offset), byte) in lent {
            let mut bytes = [0; LENT_BYTES_MIN + 1];
            file.read_exact_at(&mut bytes, offset).unwrap();
            assert_eq!(bytes, [byte; LENT_BYTES_MIN + 1]);
        }
    }

    #[test]
    fn after_a_failed_append_the_block_is_never_lent_again() {
        let mut blocks = lending_blocks();
        let first = broadcast(&mut blocks, &[1; LENT_BYTES_MIN])[0];
        borrow(&mut blocks, first);
        let read_only = File::open("/dev/null").unwrap();
        blocks.blocks[first.block as usize].file = BlockFile::Open { file: read_only, len: LENT_BYTES_MIN };

        let second = broadcast(&mut blocks, &[2; LENT_BYTES_MIN])[0];
        assert_eq!(blocks.lend(second, |_, _| Ok(1)), None);
        assert!(!blocks.is_worth_lending(first) && !blocks.is_worth_lending(second));
    }

    #[test]
    fn a_consumer_that_has_left_does_not_end_the_lending_of_its_block() {
        for (kind, is_lent) in
            [(ErrorKind::BrokenPipe, true), (ErrorKind::ConnectionReset, true), (ErrorKind::PermissionDenied, false)]
        {
            let mut blocks = lending_blocks();
            let slice = broadcast(&mut blocks, &[1; LENT_BYTES_MIN])[0];

            assert_eq!(blocks.lend(slice, |_, _| Err(kind.into())), None);
            assert_eq!(blocks.is_worth_lending(slice), is_lent, "{kind}");
        }
    }

    #[test]
    fn files_are_closed_oldest_first_above_their_limit_and_all_when_memory_is_short() {
        let mut blocks = lending_blocks();
        let slices: Vec<BlockSlice> = (0..=FILES_MAX).map(|_| broadcast(&mut blocks, &[1; BLOCK_BYTES])[0]).collect();
        slices.iter().for_each(|slice| drop(borrow(&mut blocks, *slice)));
        assert_eq!(blocks.lending.blocks.len(), FILES_MAX);
        assert!(!blocks.is_worth_lending(slices[0]) && blocks.is_worth_lending(slices[1]));

        blocks.allow_lending(true, 2 * blocks.bytes_in_use());
        assert_eq!(blocks.lending.blocks.len(), FILES_MAX);
        blocks.allow_lending(true, 2 * blocks.bytes_in_use() - 1);
        assert!(blocks.blocks.iter().all(|block| matches!(block.file, BlockFile::Forbidden)));
    }
}
