//! The `cursor` fuzz target. The first line is a cursor. Each later pair of bytes advances one of its entries.

use super::{ArchivedProcess, CursorScope, CursorStart, CursorTimeline, LiveCursor, SPREAD_MAX, StreamCursor};
use crate::engine::service::CoreId;
use crate::protocol::core_ownership::Owners;

/// Checks that a cursor survives encoding, and that neither resuming nor advancing it skips an event.
pub fn fuzz_cursor(input: &[u8]) {
    let (text, steps) = input.split_at(memchr::memchr(b'\n', input).unwrap_or(input.len()));
    let Some(CursorStart::After(cursor)) = CursorStart::parse(text) else { return };
    assert!(text.len() <= 512 && cursor.footprint() <= 512);
    assert_eq!(CursorStart::parse(&text[..text.len() - 1]), None, "a truncated cursor was accepted");

    let again = StreamCursor::parse(cursor.text().as_bytes()).expect("an encoded cursor is valid");
    let id = cursor.timeline.id();
    let tag = cursor.timeline.tag();
    assert_eq!((again.timeline.id(), &again.entries), (id, &cursor.entries));
    assert!(tag == 0 || again == cursor, "the tag was lost");

    let owners = Owners::with_keys(cursor.entries.len(), (1, 2));
    check_resume_in_later_process(&cursor, id, owners);
    check_text_after_advancing(&cursor, &CursorTimeline::for_process(id, owners), steps);
}

/// Resumes the cursor in a later process that has three cores.
fn check_resume_in_later_process(cursor: &StreamCursor, id: u64, owners: Owners) {
    let later = CursorTimeline::for_process(id ^ 2, Owners::with_keys(3, (3, 4)));
    assert!(later.resolve_to_resume_point(cursor).is_none(), "an unrelated relay accepted the cursor");
    let entry = cursor.entries[usize::from(owners.owner_of("s1").0)].0;
    let resume = |timeline: CursorTimeline| {
        let CursorStart::After(cursor) = timeline.translate_imported_cursor(&CursorStart::After(cursor.clone())) else {
            panic!("translation dropped the cursor");
        };
        let point = timeline.resolve_to_resume_point(&cursor).expect("the timeline includes the cursor's process");
        let after = point.last_read_arrival(CoreId(0), "s1");
        let (lowest, highest) = point.last_read_arrival_range(CoreId(0));
        assert!((lowest..=highest).contains(&after));
        (after, point.may_cover_lost_events())
    };
    let end = 1 << 20;
    let saved = ArchivedProcess { id, owners, end, is_imported: false };
    assert_eq!(resume(later.with_predecessors(vec![saved])), (entry, false));

    let archived = |is_imported| later.with_archived_processes(vec![ArchivedProcess { id, owners, end, is_imported }]);
    assert_eq!(resume(archived(false)), (entry.min(end), cursor.entries.iter().any(|entry| entry.0 > end)));
    assert!((entry.min(end)..=end).contains(&resume(archived(true)).0));
}

/// Compares the text that is updated in place with the entries that it stands for.
fn check_text_after_advancing(cursor: &StreamCursor, timeline: &CursorTimeline, steps: &[u8]) {
    let mut entries = entries_as_numbers(cursor);
    let mut is_exact = true;
    let mut live = LiveCursor::new(entries.len());
    live.set_timeline(timeline);
    (0..).zip(&entries).for_each(|(owner, entry)| live.advance_owner_to(CoreId(owner), *entry));
    for [owner, bits] in steps.as_chunks::<2>().0.iter().take(32) {
        let owner = usize::from(*owner) % entries.len();
        entries[owner] = entries[owner].saturating_add(1 << (bits % 48));
        live.advance_owner_to(CoreId(owner as u16), entries[owner]);
        let lowest = entries.iter().copied().min().unwrap_or(0);
        is_exact &= entries.iter().all(|entry| entry - lowest < SPREAD_MAX);
        let mut sent =
            |scope| entries_as_numbers(&StreamCursor::parse(live.text(scope)).expect("a live cursor is valid"));
        assert_eq!(*sent(CursorScope::Owner(CoreId(owner as u16))), [entries[owner]]);
        let sent = sent(CursorScope::AllOwners);
        assert!(sent.iter().zip(&entries).all(|(sent, entry)| sent <= entry), "the cursor skips events");
        assert!(!is_exact || sent == entries, "the cursor repeats events");
    }
}

fn entries_as_numbers(cursor: &StreamCursor) -> Box<[u64]> {
    cursor.entries.iter().map(|entry| entry.0).collect()
}
