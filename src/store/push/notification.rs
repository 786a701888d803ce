//! Builds the body of a Gorush request.
//!
//! On the phone, a push replaces an earlier one with the same *collapse id* (the tag on Android). Each alert has its
//! own id, which its retries reuse, so that it appears once. All silent pushes share one id.

use serde::Serialize;

use super::{PushBatch, PushContent};
use crate::store::accounts::rows::Platform;

/// Maximum escaped bytes of an alert's session id, title and body together. APNs and FCM allow a payload of 4,096
/// bytes, of which 256 are reserved for the fixed parts.
const TEXT_BYTES_MAX: usize = 4096 - 256;
/// The parts of [`TEXT_BYTES_MAX`] that the session id and the title may use.
const SESSION_BYTES_MAX: usize = 2048;
const TITLE_BYTES_MAX: usize = 768;

#[derive(Serialize)]
struct GorushRequest<'a> {
    notifications: [GorushNotification<'a>; 1],
}

#[derive(Serialize)]
struct GorushNotification<'a> {
    tokens: Vec<&'a str>,
    platform: u8,
    /// For iOS only. On Android, Gorush would broadcast to the FCM topic of this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<&'a str>,
    /// Makes a repeated notification replace the first one on iOS.
    collapse_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    android: Option<AndroidOptions<'a>>,
    #[serde(flatten)]
    display: PushDisplay<'a>,
    data: PushData<'a>,
}

/// FCM's equivalents of the collapse id.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum AndroidOptions<'a> {
    CollapseKey(&'a str),
    Notification { tag: &'a str, sound: &'a str },
}

#[derive(Serialize)]
#[serde(untagged)]
enum PushDisplay<'a> {
    /// APNs needs all three members to treat a push as silent.
    Silent {
        content_available: bool,
        push_type: &'a str,
        priority: &'a str,
    },
    Alert {
        title: &'a str,
        message: &'a str,
        sound: &'a str,
    },
}

/// What the app receives. FCM allows only strings here.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PushData<'a> {
    #[serde(flatten)]
    event: PushEvent<'a>,
    desktop_device_id: String,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all_fields = "camelCase")]
enum PushEvent<'a> {
    #[serde(rename = "desktop_online")]
    DesktopOnline { relay_instance_id: String, generation: String },
    #[serde(rename = "agent-notification-requested")]
    Alert { session_id: &'a str },
}

/// Serializes a batch. `topic` is the iOS app's bundle id.
pub(super) fn encode(batch: &PushBatch, topic: Option<&str>) -> simd_json::Result<Vec<u8>> {
    let id = batch.id.to_string();
    let (collapse_id, android, display, event) = match &batch.content {
        PushContent::DesktopOnline { relay_instance_id, generation } => (
            "desktop_online",
            AndroidOptions::CollapseKey("desktop_online"),
            PushDisplay::Silent { content_available: true, push_type: "background", priority: "normal" },
            PushEvent::DesktopOnline {
                relay_instance_id: relay_instance_id.to_string(),
                generation: generation.to_string(),
            },
        ),
        PushContent::Alert { session_id, title, body } => {
            let (session_id, session_bytes) = truncate_to_escaped_size(session_id, SESSION_BYTES_MAX);
            let (title, title_bytes) = truncate_to_escaped_size(title, TITLE_BYTES_MAX);
            let (message, _) = truncate_to_escaped_size(body, TEXT_BYTES_MAX - session_bytes - title_bytes);
            let android = AndroidOptions::Notification { tag: &id, sound: "default" };
            (&*id, android, PushDisplay::Alert { title, message, sound: "default" }, PushEvent::Alert { session_id })
        }
    };

    let (platform, topic, android) = match batch.platform {
        Platform::Ios => (1, topic, None),
        Platform::Android => (2, None, Some(android)),
    };

    let data = PushData { event, desktop_device_id: batch.desktop.to_string() };
    let tokens = batch.to.iter().map(|to| &*to.token).collect();
    let notification = GorushNotification { tokens, platform, topic, collapse_id, android, display, data };
    simd_json::to_vec(&GorushRequest { notifications: [notification] })
}

/// Returns the longest prefix that takes at most `bytes_max` bytes once Go has escaped it as JSON, and that size.
fn truncate_to_escaped_size(text: &str, bytes_max: usize) -> (&str, usize) {
    let mut bytes = 0;
    for (at, character) in text.char_indices() {
        let escaped = match character {
            '"' | '\\' | '\n' | '\r' | '\t' => 2,
            '\0'..' ' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => 6,
            _ => character.len_utf8(),
        };
        if bytes + escaped > bytes_max {
            return (&text[..at], bytes);
        }
        bytes += escaped;
    }
    (text, bytes)
}
