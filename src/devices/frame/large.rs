//! Parses large frames in slices, so that they do not block the core.

use std::ops::Range;

use crate::engine::service::ConnId;
use crate::wire::json::SlicedScan;

use super::event::EventType;
use super::object::{FlatObject, MEMBERS_MAX};
use super::{Content, FrameErrorCode, FrameRejection, InvalidField, Sender, TextEdit, TopLevelFrame};

/// A frame above this size is parsed in slices.
pub(crate) const LARGE_BYTES: usize = 256 << 10;

/// A large frame and the state of its parser.
#[derive(Debug)]
pub(crate) struct LargeFrame {
    conn: ConnId,
    text: Vec<u8>,
    scan: SlicedScan,
    /// The event's type and payload range, once the top level is parsed.
    payload: Option<(EventType, Range<usize>)>,
}

impl LargeFrame {
    /// Wraps an unparsed frame.
    #[must_use]
    pub(crate) fn new(conn: ConnId, text: Vec<u8>) -> Self {
        Self { conn, text, scan: SlicedScan::default(), payload: None }
    }

    /// Returns the sender's connection.
    #[must_use]
    pub(crate) const fn conn(&self) -> ConnId {
        self.conn
    }

    /// Returns the unchanged text.
    #[must_use]
    pub(crate) fn into_text(self) -> Vec<u8> {
        self.text
    }

    /// Parses up to `budget` more bytes. Returns `None` until the frame is complete. An error names the invalid field.
    pub(in crate::devices) fn parse_more(
        &mut self,
        sender: &Sender,
        mut budget: usize,
    ) -> Result<Option<(Content, TextEdit)>, FrameRejection> {
        loop {
            let range = self.payload.as_ref().map_or(0..self.text.len(), |(_, payload)| payload.clone());
            let text = self.text.get(range.clone()).unwrap_or_default();
            let is_complete = self.scan.walk(text, &mut budget).map_err(|_| self.malformed_json_error())?;
            // Stop early: the spans of many tiny members would take several times the frame's size.
            if self.scan.members() > MEMBERS_MAX {
                return Err(self.malformed_json_error());
            }
            if !is_complete {
                return Ok(None);
            }

            let (document, members) = self.scan.finish(text).map_err(|_| self.malformed_json_error())?;
            let object = FlatObject::from_members(document, members);
            match &self.payload {
                Some((kind, _)) => {
                    return kind.parse(&object.ok_or(InvalidField::NOT_AN_OBJECT)?, range.start).map(Some);
                }
                None => match TopLevelFrame::parse(&object.ok_or(FrameErrorCode::Frame)?, sender)? {
                    TopLevelFrame::Whole(content, edit) => return Ok(Some((content, edit))),
                    TopLevelFrame::Payload(kind, payload) => {
                        self.payload = Some((kind, payload));
                        self.scan = SlicedScan::default();
                    }
                },
            }
        }
    }

    fn malformed_json_error(&self) -> FrameRejection {
        if self.payload.is_some() { InvalidField::NOT_AN_OBJECT.into() } else { FrameErrorCode::Frame.into() }
    }
}
