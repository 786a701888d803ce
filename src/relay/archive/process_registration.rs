//! Records each relay process in the database, so that later processes can resume its cursors.

use crate::limits::CORES_MAX;
use crate::protocol::core_ownership::Owners;
use crate::relay::cursor::{ArchivedProcess, CursorTimeline};
use crate::store::history::{HistoryDatabase, HistoryResult, ProcessRow};

/// Records the process that `own` belongs to. Returns its timeline as the continuation of the stored processes.
pub(super) fn register_process(database: &mut HistoryDatabase, own: &CursorTimeline) -> HistoryResult<CursorTimeline> {
    let earlier = database.recorded_relay_processes()?;
    let last = database.arrival_bounds().last;
    let ends = earlier.iter().skip(1).map(|next| next.began_after).chain([last]);
    let valid = earlier.iter().zip(ends).filter(|(row, _)| (1..=CORES_MAX).contains(&row.cores.into()));
    let archived = valid.map(|(row, end)| {
        let owners = Owners::with_keys(row.cores.into(), row.keys);
        ArchivedProcess { id: row.id, owners, end, is_imported: row.is_imported }
    });
    let timeline = own.with_archived_processes(archived.collect()).with_lost_end(database.last_lost_end()?);
    own.process_ids_and_owners()
        .for_each(|process| database.record_relay_process(to_process_row(process, last, false)));
    // After a failure, the first commit that succeeds records the process.
    let _unrecorded = database.in_write_transaction(|_| Ok(()));
    Ok(timeline)
}

pub(super) fn to_process_row((id, owners): (u64, Owners), began_after: u64, is_imported: bool) -> ProcessRow {
    ProcessRow { id, cores: owners.cores() as u16, keys: owners.hash_keys(), began_after, is_imported }
}
