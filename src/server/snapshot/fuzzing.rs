//! The `snapshot` fuzz target. One byte chooses the limits. The rest is a snapshot without its last line, which the
//! target adds with the correct checksum.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::{encode_snapshot, verify_and_read_snapshot};
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::protocol::core_ownership::Owners;
use crate::relay::Directory;
use crate::relay::buffer::ScanOrder;
use crate::relay::lapsed_claims::LapsedClaims;
use crate::relay::owner::Owner;
use crate::relay::shared::Shared;

/// The state of a relay that has read a snapshot and stopped.
struct RestoredRelay {
    result: io::Result<()>,
    directories: Vec<Directory>,
    claims: LapsedClaims,
}

/// Checks that a snapshot is restored within the limits, that its events and claims survive the next restart, and that
/// nothing is restored from a damaged file.
pub fn fuzz_snapshot(input: &[u8]) {
    let Some((&choice, content)) = input.split_first() else { return };
    let choice = |shift: u8| 1 + usize::from((choice >> shift) & 3);
    let limits = Limits {
        sessions_max: choice(0),
        buffer_events_max: choice(2).pow(2),
        replay_bytes_max: choice(4) * (80 << 10),
        ..Limits::default()
    };
    let sum = crc32fast::hash(content);
    let mut file = [content, format!("{{\"crc32\":\"{sum:08x}\"}}\n").as_bytes()].concat();
    let first = RestoredRelay::from_snapshot(&file, &limits, choice(6));
    let events = first.events();
    assert!(first.directories.iter().map(Directory::held_bytes).sum::<usize>() <= limits.replay_bytes_max);
    assert!(events.values().all(|events| events.len() <= limits.buffer_events_max));

    // A relay that could read only part of a snapshot must write a valid one too.
    let mut saved = Vec::new();
    encode_snapshot(&mut saved, &first.directories, &first.claims).expect("writing to memory succeeds");
    let second = RestoredRelay::from_snapshot(&saved, &Limits::default(), 2);
    second.result.as_ref().expect("the relay reads its own snapshot");
    assert_eq!(second.events(), events);
    assert_eq!(format!("{:?}", second.claims.save()), format!("{:?}", first.claims.save()));

    if first.result.is_ok() {
        assert!(events.len() <= limits.sessions_max);
        file[sum as usize % content.len()] ^= 1 << (sum >> 29);
        for damaged in [&file, &saved[..sum as usize % saved.len()]] {
            let relay = RestoredRelay::from_snapshot(damaged, &limits, 1);
            assert!(relay.result.is_err() && relay.events().is_empty() && relay.claims.save().is_empty());
        }
    }
}

impl RestoredRelay {
    fn from_snapshot(file: &[u8], limits: &Limits, cores: usize) -> Self {
        let owners = Owners::with_keys(cores, (1, 2));
        let shared = Arc::new(Shared { owners, instance: "1".into(), ..Shared::new(limits.clone(), cores, false) });
        let owner = |core: CoreId| Owner::new(core, Arc::clone(&shared), Arc::default());
        let mut owners = owners.all_cores().map(owner).collect::<Vec<_>>();
        let claims = LapsedClaims::default();
        let result =
            verify_and_read_snapshot(Cursor::new(file), &mut owners.iter_mut().collect::<Vec<_>>(), &claims).map(drop);
        let (sender, directories) = crossbeam_channel::bounded(cores);
        for mut owner in owners {
            owner.set_snapshot_sender(sender.clone());
            owner.stop();
        }
        Self { result, directories: directories.try_iter().collect(), claims }
    }

    /// Returns the arrival number and the text of each event, by session.
    fn events(&self) -> BTreeMap<&str, Vec<(u64, Vec<u8>)>> {
        let mut events = BTreeMap::<_, Vec<_>>::new();
        for directory in &self.directories {
            for (_, id) in directory.session_ids_oldest_first() {
                let (name, _) = directory.name_and_buffer(id).expect("the session is held");
                _ = directory.scan_session_events(id, ScanOrder::ArrivedAfter(0), &mut |event| {
                    events.entry(name).or_default().push((event.arrival, event.raw.to_vec()));
                    ControlFlow::Continue(())
                });
            }
        }
        events
    }
}
