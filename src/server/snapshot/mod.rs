//! The snapshot file (`AEP_SNAPSHOT`), which carries the activity relay's buffers and claims across a restart.
//!
//! ```text
//! {"aep-relay-snapshot":2}
//! [{"key":"…","sessions":["s1"],…}]  the claims that agents get back when they reconnect (not in version 1)
//! …                                 sessions with their events (`relay/owner/snapshot/mod.rs`)
//! {"sessions":2,"events":9,"crc32":"…"}
//! ```
//!
//! The file is written as `PATH.new`, synced and renamed. Startup verifies the checksum before it restores anything,
//! and then renames the file to `PATH.read`, so that it is loaded only once. A killed process writes no snapshot.
//! A file that could not be loaded stays at `PATH` until shutdown, which renames it to `PATH.unreadable`.
//!
//! With `AEP_HISTORY`, startup moves the events into the database instead, and later snapshots hold only claims.
//!
//! `PATH.started` holds the id of the last process that started. If a snapshot does not include that process, the
//! snapshot was put back and lacks that process's events, so its cursors must get a gap notice.

#[cfg(fuzzing)]
pub(super) mod fuzzing;
mod progress;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use crc32fast::Hasher;
use crossbeam_channel::bounded;
use tracing::{error, info, warn};

use super::systemd::ServiceManager;
use crate::engine::spawn;
use crate::relay::lapsed_claims::{LapsedClaims, SavedClaims};
use crate::relay::owner::Owner;
use crate::relay::owner::snapshot::capacity::{SnapshotSize, count_buffered, restore_with_overdraft};
use crate::relay::owner::snapshot::{self, SnapshotCounts};
use crate::relay::{Directory, Relay};
use crate::wire::json;
use progress::ReportingFile;

const FIRST_LINE: &[u8] = b"{\"aep-relay-snapshot\":2}\n";
/// Version 1 has no arrival numbers, and is still read.
const FIRST_LINE_1: &[u8] = b"{\"aep-relay-snapshot\":1}\n";
/// The last line must fit in this many bytes.
const LAST_LINE_BYTES_MAX: u64 = 256;
const BUFFER_BYTES: usize = 1 << 20;

/// Restores the snapshot, if there is one, and leaves an unusable one in place. `preflight.rs` has checked that the
/// path is not a pipe, which could block forever.
///
/// `writer_bytes_max` is the most replay memory that the snapshot's writer can have had with the same settings.
pub(super) fn load(
    path: &Path,
    relays: &mut [Relay],
    claims: &LapsedClaims,
    writer_bytes_max: usize,
    manager: ServiceManager,
) {
    let mut owners: Vec<&mut Owner> = relays.iter_mut().map(Relay::owner_mut).collect();
    let restore = |owners: &mut [&mut Owner]| restore_into_owners(path, owners, claims, true, manager);

    if restore_with_overdraft(&mut owners, writer_bytes_max, restore)
        && let Err(error) = fs::rename(path, path_with_suffix(path, "read"))
    {
        warn!(
            %error,
            "cannot rename the snapshot to mark it as loaded; if the relay crashes, it will load the same outdated \
             events again"
        );
    }
}

/// Reads the snapshot into relays that only hold its events for an import. Returns whether there was a usable one.
pub(super) fn restore_for_import(
    path: &Path,
    relays: &mut [Relay],
    claims: &LapsedClaims,
    manager: ServiceManager,
) -> bool {
    let mut owners: Vec<&mut Owner> = relays.iter_mut().map(Relay::owner_mut).collect();
    restore_into_owners(path, &mut owners, claims, false, manager)
}

fn restore_into_owners(
    path: &Path,
    owners: &mut [&mut Owner],
    claims: &LapsedClaims,
    will_serve: bool,
    manager: ServiceManager,
) -> bool {
    let file = File::open(path).map(|file| ReportingFile::new(file, || manager.extend_timeout()));
    let loaded = file.and_then(|file| verify_and_read_snapshot(file, owners, claims));
    discard_superseded_cursors(&path_with_suffix(path, "started"), owners, will_serve);
    match &loaded {
        Ok(saved) if will_serve => log_restored(path, saved, owners),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            warn!(%error, path = %path.display(), "cannot load AEP_SNAPSHOT, so the relay starts with no events; at shutdown, it will keep the file under another name")
        }
    }
    loaded.is_ok()
}

/// Logs what the buffers have kept of a snapshot, and how to get the rest back.
fn log_restored(path: &Path, saved: &SnapshotSize, owners: &[&mut Owner]) {
    let SnapshotCounts { sessions, events } = count_buffered(owners);
    info!(sessions, events, "snapshot restored");

    let dropped_sessions = saved.counts().sessions.saturating_sub(sessions);
    let dropped_events = saved.counts().events.saturating_sub(events);
    if dropped_events > 0
        && let Some(owner) = owners.first()
    {
        warn!(
            dropped_sessions,
            dropped_events,
            "the snapshot does not fit, so its oldest events were dropped; it needs {}; until the next start, the \
             whole snapshot is kept as {}",
            saved.required_settings(owner),
            path_with_suffix(path, "read").display()
        );
    }
}

/// Returns the snapshot's size in bytes, or 0 if there is none.
pub(super) fn file_size(path: &Path) -> usize {
    fs::metadata(path).map_or(0, |file| usize::try_from(file.len()).unwrap_or(usize::MAX))
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

/// Deletes the snapshot that was loaded last, and one whose writing was interrupted.
pub(super) fn remove_leftover_snapshots(path: &Path) {
    for copy in ["read", "new"].map(|suffix| path_with_suffix(path, suffix)) {
        if let Some(error) = fs::remove_file(&copy).err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            error!(%error, path = %copy.display(), "cannot delete an old snapshot, which may hold erased sessions");
        }
    }
}

/// Starts a thread that deletes the old copies of the snapshot whenever a session is erased. It ends with the relays.
pub(super) fn spawn_cleanup_on_session_erasure(path: &Path, relays: &mut [Relay]) -> io::Result<JoinHandle<()>> {
    let (sender, erasures) = bounded(1);
    let path = path.to_owned();
    relays.iter_mut().for_each(|relay| relay.owner_mut().report_erasures_to(sender.clone()));
    spawn("snapshot", move || erasures.iter().for_each(|()| remove_leftover_snapshots(&path)))
}

/// Forgets the restored cursors if a later process has run since they were saved. Then records this process.
///
/// `PATH.started` is the only evidence. An outdated snapshot therefore goes unnoticed if both files are restored
/// together, if it is moved to another machine, or if the later process did not write that file, for example because it
/// ran without `AEP_SNAPSHOT`.
fn discard_superseded_cursors(started: &Path, owners: &mut [&mut Owner], will_serve: bool) {
    let Some(timeline) = owners.first().map(|owner| Arc::clone(owner.timeline())) else { return };
    let is_newest = match read_process_id_file(started) {
        // Earlier versions do not write the file, so the process need not be the snapshot's last one.
        Ok(last) => timeline.process_ids_and_owners().any(|(id, _)| last == process_id_line(id).as_bytes()),
        // The snapshot comes from an earlier version or from another machine.
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if !is_newest && timeline.process_ids_and_owners().count() > 1 {
        warn!(
            "the snapshot is not from the last relay that ran here, so consumers that resume a cursor get a gap notice"
        );
        let timeline = Arc::new(timeline.with_predecessors(Vec::new()));
        owners.iter_mut().for_each(|owner| owner.set_timeline(Arc::clone(&timeline)));
    }

    if !will_serve {
        return;
    }
    if let Err(error) = write_process_id_file(started, timeline.id()) {
        warn!(
            %error,
            path = %started.display(),
            "cannot record this start; if you put an older snapshot back, empty this file first"
        );
    }
}

fn process_id_line(process: u64) -> String {
    format!("{process:012x}\n")
}

fn read_process_id_file(started: &Path) -> io::Result<Vec<u8>> {
    let metadata = fs::metadata(started)?;
    // Opening a pipe could block forever.
    if metadata.is_file() && metadata.len() <= LAST_LINE_BYTES_MAX { fs::read(started) } else { Ok(Vec::new()) }
}

/// Replaces the file durably, because it must survive the power failure that makes an operator put a snapshot back.
fn write_process_id_file(started: &Path, process: u64) -> io::Result<()> {
    let unfinished = path_with_suffix(started, "new");
    let mut file = create_private_file(&unfinished)?;
    file.write_all(process_id_line(process).as_bytes())?;
    file.sync_all()?;
    fs::rename(unfinished, started)?;
    File::open(Path::new(".").join(started).parent().unwrap_or(started))?.sync_all()
}

/// Creates a file that only its owner can read.
fn create_private_file(path: &Path) -> io::Result<File> {
    // A file left by an interrupted write would keep its old mode.
    let _missing = fs::remove_file(path);
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Writes the replay buffers of all cores and logs the result.
pub(super) fn save_and_log(
    path: &Path,
    directories: Vec<Directory>,
    claims: &LapsedClaims,
    manager: ServiceManager,
) -> Result<(), String> {
    match write_snapshot_file(path, &directories, claims, manager) {
        Ok(SnapshotCounts { sessions, events }) => {
            info!(sessions, events, "snapshot saved");
            Ok(())
        }
        Err(error) => {
            error!(%error, path = %path.display(), "cannot write AEP_SNAPSHOT: the replay buffers are lost");
            Err(format!("cannot write the snapshot {}: {error}", path.display()))
        }
    }
}

fn write_snapshot_file(
    path: &Path,
    directories: &[Directory],
    claims: &LapsedClaims,
    manager: ServiceManager,
) -> io::Result<SnapshotCounts> {
    let unfinished = path_with_suffix(path, "new");
    let file = ReportingFile::new(create_private_file(&unfinished)?, || manager.extend_timeout());
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
    let counts = encode_snapshot(&mut file, directories, claims)?;
    file.into_inner().map_err(io::IntoInnerError::into_error)?.into_file().sync_all()?;
    rename_leftover_file(path)?;
    fs::rename(unfinished, path)?;
    Ok(counts)
}

/// Renames a file that startup has left at the snapshot's path, because it may be the only copy of its events.
fn rename_leftover_file(path: &Path) -> io::Result<()> {
    if !path.is_file() {
        return Ok(());
    }
    let mut kept = path_with_suffix(path, "unreadable");
    for number in 2_u64.. {
        if fs::symlink_metadata(&kept).is_err() {
            break;
        }
        kept = path_with_suffix(path, &format!("unreadable.{number}"));
    }
    fs::rename(path, &kept)?;
    warn!(path = %kept.display(), "renamed the snapshot that was not loaded; delete it if you do not need its events");
    Ok(())
}

fn encode_snapshot(out: impl Write, directories: &[Directory], claims: &LapsedClaims) -> io::Result<SnapshotCounts> {
    let mut out = ChecksumWriter { inner: out, sum: Hasher::new() };
    out.write_all(FIRST_LINE)?;
    out.write_all(&simd_json::to_vec(&claims.save()).map_err(io::Error::other)?)?;
    out.write_all(b"\n")?;
    let counts = snapshot::write(directories, &mut out)?;
    let ChecksumWriter { mut inner, sum } = out;
    let SnapshotCounts { sessions, events } = counts;
    let crc32 = sum.finalize();
    writeln!(inner, "{{\"sessions\":{sessions},\"events\":{events},\"crc32\":\"{crc32:08x}\"}}")?;
    Ok(counts)
}

fn verify_and_read_snapshot(
    mut file: impl Read + Seek,
    owners: &mut [&mut Owner],
    claims: &LapsedClaims,
) -> io::Result<SnapshotSize> {
    let len = file.seek(SeekFrom::End(0))?;
    file.seek(SeekFrom::Start(len.saturating_sub(LAST_LINE_BYTES_MAX)))?;
    let mut last = Vec::new();
    file.read_to_end(&mut last)?;
    if last.pop() != Some(b'\n') {
        return Err(invalid_data_error("the snapshot file is truncated"));
    }
    let last = last.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    let content = len - 1 - last.len() as u64;

    file.seek(SeekFrom::Start(0))?;
    let mut sum = ChecksumWriter { inner: io::sink(), sum: Hasher::new() };
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, file);
    let mut first = Vec::new();
    reader.by_ref().take(BUFFER_BYTES as u64).read_until(b'\n', &mut first)?;
    if first != FIRST_LINE && first != FIRST_LINE_1 {
        return Err(invalid_data_error("the file is not a snapshot in a known format"));
    }

    sum.write_all(&first)?;
    io::copy(&mut reader.by_ref().take(content.saturating_sub(first.len() as u64)), &mut sum)?;
    let crc32 = format!("\"crc32\":\"{:08x}\"}}", sum.sum.finalize());
    if !last.ends_with(crc32.as_bytes()) {
        return Err(invalid_data_error("the snapshot's checksum does not match its content"));
    }

    reader.seek(SeekFrom::Start(first.len() as u64))?;
    let mut rest = reader.take(content - first.len() as u64);
    if first == FIRST_LINE {
        let mut line = Vec::new();
        rest.read_until(b'\n', &mut line)?;
        // The scanner limits the nesting depth, which deserializing does not.
        let is_json = json::scan(&line).is_ok();
        let saved = if is_json { simd_json::from_slice::<Vec<SavedClaims>>(&mut line).ok() } else { None };
        claims.load(&saved.ok_or_else(|| invalid_data_error("the snapshot's claims are invalid"))?);
    }

    snapshot::read(&mut rest, owners, first == FIRST_LINE)
}

fn invalid_data_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

fn path_with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(suffix);
    name.into()
}

/// A writer that computes the CRC-32 of the bytes written.
struct ChecksumWriter<W> {
    inner: W,
    sum: Hasher,
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.sum.update(bytes.get(..written).unwrap_or_default());
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_a_long_first_line_is_refused_without_being_read() {
        let mut file = io::Cursor::new("x".repeat(4 * BUFFER_BYTES) + "\n");

        let error = verify_and_read_snapshot(&mut file, &mut [], &LapsedClaims::default()).err().unwrap();
        assert!(error.to_string().contains("not a snapshot"), "{error}");
        assert!(file.position() <= BUFFER_BYTES as u64);
    }
}
