//! Tells the clients of `/history` and `/questions` that an unclean stop or a restore may have cut off the stored
//! history (`store/history/unclean_stop.rs`).

use crate::relay::cursor::CursorTimeline;
use crate::relay::questions::closing_rules::LOSS_MS;
use crate::wire::json::ObjectWriter;
use crate::wire::rfc3339;

/// Returns the time of the loss, if the lost events may have held a question that is open at `now_ms`.
pub(super) fn time_of_lost_questions(timeline: &CursorTimeline, now_ms: u64) -> Option<String> {
    let end = timeline.lost_end()?;
    // The clock may have been corrected in either direction since that start.
    end.found_ms.filter(|found_ms| now_ms.abs_diff(*found_ms) < LOSS_MS.min(end.age_limit_ms)).and_then(format_time)
}

/// Writes the member `lost_end` of a list of sessions, if there is such a loss.
pub(super) fn write_member(body: &mut ObjectWriter, timeline: &CursorTimeline, owners: usize) {
    let Some(end) = timeline.lost_end() else { return };
    let mut member = ObjectWriter::default();
    member.nullable("time", end.found_ms.and_then(format_time).as_deref());
    member.string("cursor", &timeline.cursor_after_arrivals(std::iter::repeat_n(end.arrival, owners)).text());
    body.raw("lost_end", &member.finish());
}

fn format_time(time_ms: u64) -> Option<String> {
    rfc3339::format_unix_ms(time_ms.try_into().ok()?)
}
