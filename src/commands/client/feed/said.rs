//! What a relay says to who follows events, the same by event stream and by WebSocket.

use std::borrow::Cow;
use std::time::Duration;

use crate::commands::client::facts::EventPlace;
use crate::wire::json::{Value, integer, value_at};

const TOKEN_LAPSED: &str = "the token has expired, was revoked or lost some of its permissions";

/// See the module.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::commands::client) enum Said<'a> {
    /// An event.
    Event(Cow<'a, str>),
    /// Events of that session are gone before that position.
    Gap { session: Cow<'a, str>, earliest: EventPlace },
    /// So many events were left out.
    Dropped(u64),
    /// The end, and why.
    Ending(&'static str),
    /// How long to wait before coming back.
    Retry(Duration),
    /// Nothing that matters here.
    Other,
}

impl<'a> Said<'a> {
    /// What a message of an event stream says.
    pub(in crate::commands::client) fn of_stream(message: &'a [u8]) -> Self {
        let Ok(text) = std::str::from_utf8(message) else { return Self::Other };
        let mut data: Option<Cow<'a, str>> = None;
        for line in text.lines() {
            let (field, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match (field, &mut data) {
                ("data", None) => data = Some(value.into()),
                ("data", Some(data)) => *data = format!("{data}\n{value}").into(),
                ("retry", _) => return value.parse().map_or(Self::Other, |ms| Self::Retry(Duration::from_millis(ms))),
                ("", _) if !value.is_empty() => return Self::of_comment(value),
                _ => {}
            }
        }
        data.map_or(Self::Other, Self::Event)
    }

    fn of_comment(text: &'a str) -> Self {
        let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
        let gap = || {
            let (session, place) = rest.rsplit_once(' ')?;
            let (epoch, seq) = place.split_once(':')?;
            let earliest = EventPlace { epoch: epoch.parse().ok()?, seq: seq.parse().ok()? };
            Some(Self::Gap { session: session.into(), earliest })
        };
        match word {
            "dropped" => rest.parse().map_or(Self::Other, Self::Dropped),
            "replay-exhausted" => gap().unwrap_or(Self::Other),
            _ if word.starts_with("token-") => Self::Ending(TOKEN_LAPSED),
            "shutting-down" => Self::Ending("the relay is shutting down"),
            _ => Self::Other,
        }
    }

    /// What a message of a WebSocket says.
    pub(in crate::commands::client) fn of_socket(text: &'a str) -> Self {
        let Some(message) = value_at(text, 0) else { return Self::Other };
        let kind = message.member("type").and_then(Value::string).unwrap_or_default();
        if kind.contains('.') {
            return Self::Event(text.into());
        }
        let number = |value: Value<'_>| u64::try_from(integer(value.text)?).ok();
        let gap = || {
            let earliest = message.member("earliest")?;
            let place = |name| earliest.member(name).and_then(number);
            let earliest = EventPlace { epoch: place("epoch").unwrap_or(0), seq: place("seq")? };
            Some(Self::Gap { session: message.member("session")?.string()?, earliest })
        };
        match &*kind {
            "dropped" => message.member("count").and_then(number).map_or(Self::Other, Self::Dropped),
            "replay-exhausted" => gap().unwrap_or(Self::Other),
            "closing" => match message.member("reason").and_then(Value::string).as_deref() {
                Some(reason) if reason.starts_with("token-") => Self::Ending(TOKEN_LAPSED),
                Some("slow-consumer") => {
                    Self::Ending("the relay closed the connection because this client read too slowly")
                }
                _ => Self::Ending("the relay is shutting down"),
            },
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ways_say_the_same() {
        let gap = || Said::Gap { session: "a b".into(), earliest: EventPlace { epoch: 1, seq: 7 } };
        let event = r#"{"type":"run.started"}"#;
        for (stream, socket, said) in [
            (": open", r#"{"type":"subscribed","id":"x"}"#, Said::Other),
            (": dropped 12", r#"{"type":"dropped","count":12}"#, Said::Dropped(12)),
            (
                ": replay-exhausted a b 1:7",
                r#"{"type":"replay-exhausted","sub":"x","session":"a b","earliest":{"epoch":1,"seq":7}}"#,
                gap(),
            ),
            (
                ": shutting-down",
                r#"{"type":"closing","reason":"shutting-down"}"#,
                Said::Ending("the relay is shutting down"),
            ),
            (&format!("id: s:0:1\nevent: run.started\ndata: {event}"), event, Said::Event(event.into())),
        ] {
            assert_eq!(Said::of_stream(format!("{stream}\n\n").as_bytes()), said, "{stream}");
            assert_eq!(Said::of_socket(socket), said, "{socket}");
        }
        assert_eq!(Said::of_stream(b"retry: 1500\n\n"), Said::Retry(Duration::from_millis(1500)));
        assert_eq!(Said::of_stream(b"data: {\r\ndata: }\r\n\r\n"), Said::Event("{\n}".into()));
    }
}
