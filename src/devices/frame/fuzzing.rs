//! Parses arbitrary bytes as a device frame. Parsing it whole and in slices must give the same result, and the
//! forwarded form must be valid JSON. The first input byte selects the sender and the slice size.

use super::large::LargeFrame;
use super::{RouteTag, Sender, parse_frame, rate_limited_call_id};
use crate::engine::service::{ConnId, Payload};
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::rows::DeviceKind;
use serde::de::IgnoredAny;

const NOBODY: ConnId = ConnId { slot: 0, generation: 0 };

/// Runs the checks of the `device_frame` fuzz target.
pub fn fuzz_device_frame(input: &[u8]) {
    let Some((&first, text)) = input.split_first() else { return };
    let kind = if first & 1 == 0 { DeviceKind::Phone } else { DeviceKind::Desktop };
    let sender = Sender {
        user: UserId::NIL,
        device: DeviceId::NIL,
        kind,
        may_send: first & 6 != 6,
        has_target: first & 8 == 0,
        tag: RouteTag(7),
    };
    let whole = parse_frame(text, &mut Vec::new(), &sender).map_err(|rejection| rejection.error);

    let mut large = LargeFrame::new(NOBODY, text.to_vec());
    let sliced = loop {
        match large.parse_more(&sender, 1 + usize::from(first >> 4)) {
            Ok(None) => {}
            Ok(Some(read)) => break Ok(read),
            Err(rejection) => break Err(rejection.error),
        }
    };
    assert_eq!(sliced, whole);

    let _answered = rate_limited_call_id(text, &mut Vec::new());
    if let Ok((_, edit)) = whole {
        let text = edit.apply(Payload::Joined(text.to_vec()));
        assert!(serde_json::from_slice::<IgnoredAny>(&text).is_ok());
    }
}
