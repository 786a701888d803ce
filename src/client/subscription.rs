//! Opens the feeds that a command reads, with its filter and capture ceiling.

use std::error::Error;

use simd_json::json;
use simd_json::prelude::Writable;

use super::error::{LinkError, RelayRejection};
use super::event_builder;
use super::feed::Feed;
use super::feed::message::{ReceivedCursor, ServerMessage, parse_retry_delay};
use super::http_client::percent_encode;
use super::relay_link::{FEED_READ_TIMEOUT, RelayLink};
use crate::wire::json::{Kind, ObjectWriter, array, quoted, unescape, value_at};

/// Maximum bytes of positions to send in a URL. Proxies accept about 8 KiB of headers.
pub(crate) const FROM_BYTES_MAX: usize = 6 << 10;

/// The events that a command reads.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventSelection {
    /// The accepted values of `session`, `type` and `agent`.
    pub(crate) having: Vec<(&'static str, Vec<String>)>,
    /// The lowest severity to show.
    pub(crate) severity: Option<String>,
    /// Further conditions, as a JSON filter.
    pub(crate) filter: Option<String>,
    /// The capture ceiling.
    pub(crate) capture: Option<String>,
}

/// The events that a command such as `tail` or `notify` asks a relay for.
pub(crate) struct TailSubscription<'a> {
    pub(crate) link: &'a RelayLink,
    /// A JSON object.
    pub(crate) filter: String,
    capture: Option<&'a str>,
    pub(crate) ws: bool,
    /// The beginning of the wanted sessions' names, or empty. The reference relay ignores it, and so does a WebSocket
    /// of 0.11.0. Readers must therefore check each name with [`has_session_prefix`].
    ///
    /// [`has_session_prefix`]: super::event_attributes::has_session_prefix
    pub(crate) prefix: &'a str,
}

impl<'a> TailSubscription<'a> {
    pub(crate) fn new(link: &'a RelayLink, selection: &'a EventSelection) -> Result<Self, Box<dyn Error>> {
        Ok(Self {
            link,
            filter: build_filter(selection)?,
            capture: selection.capture.as_deref(),
            ws: false,
            prefix: "",
        })
    }

    /// Chooses whether live feeds use WebSocket instead of SSE.
    pub(crate) fn with_websocket(self, ws: bool) -> Self {
        Self { ws, ..self }
    }

    pub(crate) fn with_prefix(self, prefix: &'a str) -> Self {
        Self { prefix, ..self }
    }

    /// Returns the prefix as a further parameter of a query string, or "" if there is none.
    pub(crate) fn prefix_parameter(&self) -> String {
        if self.prefix.is_empty() { String::new() } else { format!("&prefix={}", percent_encode(self.prefix)) }
    }

    /// Returns the filter, the ceiling and the prefix as a query string.
    pub(crate) fn query_string(&self) -> String {
        let capture = self.capture.map(|level| format!("&capture={level}")).unwrap_or_default();
        format!("filter={}{capture}{}", percent_encode(&self.filter), self.prefix_parameter())
    }

    /// Returns the sessions that the filter names, or `None` if it allows any.
    pub(crate) fn sessions_named_in_filter(&self) -> Option<Vec<String>> {
        let named = value_at(&self.filter, 0)?.member("session")?;
        let names = if named.kind == Kind::Array { named.elements().collect() } else { vec![named] };
        names.into_iter().map(|name| Some(name.string()?.into_owned())).collect()
    }

    /// Returns whether the relay can tell from the subscription which cell owns its sessions.
    pub(crate) fn names_key(&self) -> bool {
        let has_keyed_prefix = !self.ws && self.prefix.contains('/');
        has_keyed_prefix || self.sessions_named_in_filter().is_some()
    }

    /// Returns whether the relay advertises cursors, which come with `/history`.
    pub(crate) fn relay_offers_cursors(&self) -> Result<bool, LinkError> {
        self.advertises_capability(["cursor", "version"], "1")
    }

    /// Returns whether the relay can list its sessions without reading their events.
    pub(crate) fn has_session_index(&self) -> Result<bool, LinkError> {
        self.advertises_capability(["history", "indexed"], "true")
    }

    /// Returns whether a member of an experimental capability has the JSON text `value`.
    fn advertises_capability(&self, [capability, member]: [&str; 2], value: &str) -> Result<bool, LinkError> {
        let document = match self.link.get("/.well-known/aep") {
            // A proxy may forward the event endpoints but not this one.
            Err(LinkError::Refused(refusal)) if !refusal.is_temporary() && refusal.status != 401 => return Ok(false),
            other => other?,
        };
        let root = value_at(document.trim_start(), 0);
        let found =
            ["capabilities", "experimental", capability, member].into_iter().fold(root, |at, name| at?.member(name));
        Ok(found.is_some_and(|found| found.text == value))
    }

    /// Opens an event stream. `parameters` is appended to its query.
    pub(crate) fn open_stream(&self, parameters: &str) -> Result<Feed, LinkError> {
        let mut feed = Feed::Stream(
            self.link.open_stream(&format!("/stream?{}{parameters}", self.query_string()), FEED_READ_TIMEOUT)?,
        );
        // The first message confirms the subscription.
        feed.wait_for_input()?;
        Ok(feed)
    }

    /// Opens a stream of all retained events that match. It ends after the last one.
    pub(crate) fn open_replay(&self) -> Result<Feed, LinkError> {
        self.open_stream("&live=0&from=all")
    }

    /// Subscribes over a WebSocket. `start` is the member that says where to start, with its JSON.
    pub(crate) fn open_websocket(&self, start: Option<(&str, &str)>) -> Result<Feed, LinkError> {
        let mut socket = self.link.open_websocket()?;
        let capture = self.capture.map(|level| format!("\"{level}\""));
        let mut members = vec![("filter", self.filter.as_str())];
        members.extend(capture.as_deref().map(|level| ("capture", level)));
        members.extend(start);
        socket.subscribe(&members)?;
        Ok(Feed::from_socket(socket))
    }

    /// Opens a feed at `now`, `start` or a cursor, and returns it with the cursor at which it opened.
    pub(crate) fn open_at_cursor(&self, cursor: &str, is_live: bool) -> Result<(Feed, String), LinkError> {
        let mut feed = if self.ws && is_live {
            self.open_websocket(Some(("cursor", &String::from_utf8_lossy(&quoted(cursor)))))?
        } else {
            let live = if is_live { "" } else { "&live=0" };
            // A 0.11.0 relay needs `cursor_events` to send cursor notices with data. Later relays ignore it.
            self.open_stream(&format!("&cursor={}&cursor_events=1{live}", percent_encode(cursor)))?
        };

        let opening = loop {
            match feed.try_next_message() {
                // In a stream with cursors, a temporary refusal has status 200.
                Some((received, ServerMessage::Ending(reason))) => {
                    let text = String::from_utf8_lossy(received);
                    let notice = text.find('{').and_then(|start| RelayRejection::from_closing(&text[start..]));
                    let outage = RelayRejection { status: 503, code: reason.to_owned(), ..RelayRejection::default() };
                    let refusal = notice.filter(RelayRejection::is_wrong_cell).unwrap_or(outage);
                    let retry_after = parse_retry_delay(received);
                    return Err(LinkError::Refused(RelayRejection { retry_after, ..refusal }));
                }
                Some((received, parsed)) => {
                    if let Some(mark) = ReceivedCursor::from_message(received, &parsed) {
                        break mark.cursor.into_owned();
                    }
                    if matches!(parsed, ServerMessage::Event(_)) {
                        return Err(LinkError::Failed("the relay ignored the cursor".to_owned()));
                    }
                }
                None => {
                    if !feed.wait_for_input()? {
                        return Err(LinkError::Failed("the relay ended the stream".to_owned()));
                    }
                }
            }
        };

        Ok((feed, opening))
    }
}

/// Combines the flags into one filter.
fn build_filter(selection: &EventSelection) -> Result<String, Box<dyn Error>> {
    let mut filter = ObjectWriter::default();
    for (name, values) in &selection.having {
        filter.raw(name, &array(values.iter().map(|value| quoted(value))));
    }
    if let Some(level) = &selection.severity {
        filter.raw("severity", json!({"gte": level}).encode().as_bytes());
    }
    if let Some(text) = &selection.filter {
        let more = event_builder::parse_object_argument("--filter", text)?;
        let mut flags =
            selection.having.iter().map(|(name, _)| *name).chain(selection.severity.as_ref().map(|_| "severity"));
        if let Some(name) = flags.find(|name| more.member(name).is_some()) {
            return Err(format!("--{name} conflicts with the {name} key in --filter; use only one of them").into());
        }
        for member in more.members() {
            filter.raw(&unescape(member.name).unwrap_or_default(), member.value.text.as_bytes());
        }
    }
    Ok(String::from_utf8(filter.finish())?)
}
