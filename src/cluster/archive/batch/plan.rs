//! Chooses how many candidates a batch takes, and how NATS delivers them. Costs are in bytes of records received.

use std::time::Duration;

use super::{Batch, BatchMember, Delivery, SessionSpan, bounds_of, spans_of};
use crate::base::time::whole_ms;
use crate::cluster::archive::catalog::StreamCatalog;
use crate::cluster::archive::chunk::ChunkKind;
use crate::cluster::archive::numbering::Sequence;
use crate::cluster::nats::SUBJECTS_MAX;

/// The cost of starting to read a subject on loopback.
const SUBJECT_COST_BYTES: u64 = 128 << 10;
/// What each millisecond of round-trip time adds to that: four round trips at 40 Mbit/s.
const SUBJECT_COST_BYTES_PER_MS: u64 = 20_000;
/// The limit of that sum. On a longer link, receiving more takes as many round trips as it saves.
const SUBJECT_COST_BYTES_MAX: u64 = 2 << 20;
/// The longest pass. Other loads wait for it.
const PASS_BYTES_MAX: u64 = 64 << 20;

/// Returns a batch of the first candidate and some that follow it, if that is cheaper than a read of each subject.
/// One consumer can select up to `subjects_max` subjects.
pub(in crate::cluster::archive) fn plan_batch(
    catalog: &StreamCatalog,
    mut members: Vec<BatchMember>,
    round_trip: Duration,
    subjects_max: usize,
) -> Option<Batch> {
    let subject_cost =
        SUBJECT_COST_BYTES_MAX.min(SUBJECT_COST_BYTES + SUBJECT_COST_BYTES_PER_MS * whole_ms(round_trip));
    let chunk_cache_version = catalog.chunk_cache_version();

    let fitting = count_within(&members, batch_bytes_max(catalog), |member| member.bytes);
    if fitting == 0 {
        let members = vec![shorten_window(catalog, members.into_iter().next()?, subject_cost)?];
        return Some(Batch { members, delivery: Delivery::AllSubjects, chunk_cache_version });
    }
    members.truncate(fitting);

    let selected = count_for_own_subjects(catalog, &members, subject_cost, subjects_max);
    // If selecting subjects saves the round trips too, distance is no reason to receive unwanted records.
    let scanned =
        count_for_all_subjects(catalog, &members, if selected > 0 { SUBJECT_COST_BYTES } else { subject_cost });
    let delivery = if selected > scanned { Delivery::OwnSubjects } else { Delivery::AllSubjects };

    members.truncate(selected.max(scanned));
    (spans_of(&members).count() > 1).then_some(Batch { members, delivery, chunk_cache_version })
}

/// Takes candidates until no batch could have more. Describing thousands in vain would take longer than a load.
pub(super) fn take_feasible(
    catalog: &StreamCatalog,
    first: BatchMember,
    later: impl Iterator<Item = BatchMember>,
) -> Vec<BatchMember> {
    let mut bytes = first.bytes;
    let mut members = vec![first];

    for member in later {
        bytes += member.bytes;
        members.push(member);

        let is_too_scattered = members.len().is_multiple_of(SUBJECTS_MAX)
            && bounds_of(&members).is_some_and(|(first, last)| stream_bytes(catalog, first, last) > PASS_BYTES_MAX);
        if is_too_scattered || bytes > batch_bytes_max(catalog) {
            break;
        }
    }
    members
}

fn batch_bytes_max(catalog: &StreamCatalog) -> u64 {
    catalog.bytes_max() as u64 / 4
}

/// Returns how many of the first members have a total `size` of at most `limit`.
fn count_within(members: &[BatchMember], limit: u64, size: impl Fn(&BatchMember) -> u64) -> usize {
    let totals = members.iter().scan(0, |total, member| {
        *total += size(member);
        Some(*total)
    });
    totals.take_while(|total| *total <= limit).count()
}

fn stream_bytes(catalog: &StreamCatalog, first: Sequence, last: Sequence) -> u64 {
    (last.get() - first.get()) * catalog.mean_record_bytes()
}

/// Returns the size of the longest batch that pays off although the pass also reads the other sessions in its range.
fn count_for_all_subjects(catalog: &StreamCatalog, members: &[BatchMember], subject_cost: u64) -> usize {
    let mut best = 0;
    let mut first = Sequence::new(u64::MAX);
    let mut last = Sequence::FIRST;
    let mut separate_cost = 0_u64;

    for (index, member) in members.iter().enumerate() {
        for span in &member.spans {
            first = first.min(span.first);
            last = last.max(span.last);
        }

        separate_cost += member.bytes + subject_cost * member.spans.len() as u64;
        if stream_bytes(catalog, first, last) <= separate_cost.min(PASS_BYTES_MAX) {
            best = index + 1;
        }
    }
    best
}

/// Returns the size of a batch that pays off although the pass also reads its sessions' other parts in its range.
fn count_for_own_subjects(
    catalog: &StreamCatalog,
    members: &[BatchMember],
    subject_cost: u64,
    subjects_max: usize,
) -> usize {
    let numbering = catalog.stream_numbering();
    let mut count = count_within(members, subjects_max as u64, |member| member.spans.len() as u64);

    while let Some((first, last)) = bounds_of(&members[..count]) {
        let after = numbering.arrival_before_sequence(first);
        let until = numbering.arrival_at_end_of(last);
        let sessions = spans_of(&members[..count]).filter_map(|span| catalog.session(&span.name));
        let pass_cost: u64 =
            sessions.map(|session| session.estimate_loaded_bytes(after, until, catalog.part_bytes())).sum();

        let separate = members[..count].iter().map(|member| member.bytes + subject_cost * member.spans.len() as u64);
        if pass_cost <= PASS_BYTES_MAX.min(separate.sum()) {
            break;
        }
        count /= 2;
    }
    count
}

/// Cuts a window that is too large for a batch down to its beginning, if a pass over all subjects pays off for that.
fn shorten_window(catalog: &StreamCatalog, mut member: BatchMember, subject_cost: u64) -> Option<BatchMember> {
    let (first, last) = bounds_of(std::slice::from_ref(&member))?;
    let pieces = member.bytes.div_ceil(batch_bytes_max(catalog) / 4);
    let separate_cost = member.bytes / pieces + subject_cost * member.spans.len() as u64;
    let end = first + (last.get() - first.get()) / pieces;

    let is_shared_window = matches!(member.request.key.kind, ChunkKind::Window(_)) && member.spans.len() > 1;
    if !is_shared_window || stream_bytes(catalog, first, end) > separate_cost.min(PASS_BYTES_MAX) {
        return None;
    }

    let begun = member.spans.into_iter().filter(|span| span.first <= end);
    member.spans = begun.map(|span| SessionSpan { last: span.last.min(end), ..span }).collect();
    member.request.until = member.request.until.min(Some(catalog.stream_numbering().arrival_at_end_of(end)));
    Some(member)
}
