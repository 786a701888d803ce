//! Released functions that only other programs call.

use std::sync::Arc;

use crate::base::time::Now;
use crate::devices::frame::event::EventType;
use crate::devices::frame::large::LargeFrame;
use crate::devices::frame::object::FlatObject;
use crate::devices::frame::{CallId, Content, FrameError, Sender, TextEdit};
use crate::devices::mail::Address;
use crate::devices::owner::calls::Calls;
use crate::devices::update_queue::{Conflict, Timeline, TimelineUpdate};
use crate::limits::DeviceLimits;
use crate::store::accounts::ids::DeviceId;

impl EventType {
    /// Parses the payload, which begins at offset `start` of its frame.
    ///
    /// # Errors
    /// The payload is invalid.
    pub fn read(self, payload: &FlatObject<'_>, start: usize) -> Result<(Content, TextEdit), FrameError> {
        self.parse(payload, start).map_err(|rejection| rejection.error)
    }
}

impl LargeFrame {
    /// Parses up to `budget` more bytes. Returns `None` until the frame is complete.
    ///
    /// # Errors
    /// The frame is invalid, or `sender` may not send it.
    pub fn parse_more(&mut self, sender: &Sender, budget: usize) -> Result<Option<(Content, TextEdit)>, FrameError> {
        self.parse_more_with_field_errors(sender, budget).map_err(|rejection| rejection.error)
    }
}

impl Calls {
    /// Matches a desktop's reply to its call, without checking the call's timeout. Returns the calling phone, or `None`
    /// if that connection has no such call or the reply is for another phone.
    pub fn match_reply(
        &mut self,
        desktop: (DeviceId, Address),
        id: CallId,
        is_final: bool,
        is_for: impl FnOnce(DeviceId) -> bool,
    ) -> Option<DeviceId> {
        self.match_reply_unless_timed_out(Now(0), desktop, id, is_final, is_for)
    }

    /// Ends the calls sent to a desktop's connection, and returns each call with its phone.
    pub fn interrupt(&mut self, desktop: DeviceId, at: Address) -> Vec<(DeviceId, CallId)> {
        self.interrupt_omitting_timed_out(Now(0), desktop, at)
    }
}

impl Timeline {
    /// Queues an update, replacing an older version of the same thread.
    ///
    /// # Errors
    /// A queued update has the same version but a different snapshot. The queue is then emptied.
    pub fn push(&mut self, update: Arc<TimelineUpdate>, now: Now, limits: &DeviceLimits) -> Result<(), Conflict> {
        self.push_counting_drops(update, now, limits).map(drop)
    }
}
