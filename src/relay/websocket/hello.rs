//! A WebSocket client's hello and state, and its entries in connection lists (protocol §6.1, §6.2, §6.7).

use std::borrow::Cow;
use std::time::SystemTime;

use crate::base::excerpt::excerpt;
use crate::base::memory_footprint;
use crate::base::time::Deadline;
use crate::wire::json::{self, ObjectWriter, Value};

use crate::relay::error::ErrorCode;
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::claim::ControlCapabilities;
use crate::relay::mail::connection_list::ListKind;
use crate::relay::sibling_connections::SiblingTable;
use crate::relay::websocket::claimed_sessions::ClaimedSessions;

/// The admin API omits an instance or session name that is longer than this, in bytes.
const DESCRIBED_BYTES_MAX: usize = 256;
const DESCRIBED_CLAIMS_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Publishes events and receives commands.
    Emitter,
    /// Subscribes to events.
    Consumer,
    Both,
}

impl Role {
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Emitter => "emitter",
            Self::Consumer => "consumer",
            Self::Both => "both",
        }
    }

    /// Returns whether the client may request the roster.
    #[must_use]
    pub(crate) fn is_consumer(self) -> bool {
        self != Self::Emitter
    }

    /// Returns whether the client's events claim their sessions.
    #[must_use]
    pub(crate) fn is_emitter(self) -> bool {
        self != Self::Consumer
    }
}

/// A client's hello. JSON members are kept verbatim, for the roster.
#[derive(Debug)]
pub(crate) struct Hello {
    pub(crate) role: Role,
    identity: Option<Box<str>>,
    /// `capabilities.control`
    pub(crate) control: ControlCapabilities,
    /// `capabilities.emits`
    emits: Option<Box<str>>,
    /// Set for a client whose claims can be restored after a reconnect.
    client: Option<Box<ClientTag>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HelloError {
    pub(crate) code: ErrorCode,
    pub(crate) detail: &'static str,
}

const fn hello_error(code: ErrorCode, detail: &'static str) -> HelloError {
    HelloError { code, detail }
}

impl Hello {
    /// Reads a hello from the first message of a connection.
    ///
    /// # Errors
    /// The message is not a hello, or it offers no supported version (§6.1).
    pub(crate) fn parse(message: &[u8]) -> Result<Self, HelloError> {
        const REQUIRED: HelloError =
            hello_error(ErrorCode::HelloRequired, "the first message must be a JSON object whose type is \"hello\"");
        let document = json::scan(message).map_err(|_| REQUIRED)?;
        let object = document.root;
        if object.member("type").and_then(Value::string).as_deref() != Some("hello") {
            return Err(REQUIRED);
        }

        let versions = object.member("versions").into_iter().flat_map(|versions| versions.elements());
        if !versions.into_iter().any(|version| version.string().as_deref() == Some("0.1")) {
            return Err(hello_error(ErrorCode::VersionUnsupported, "versions: must be an array that contains \"0.1\""));
        }

        let role = match object.member("role").and_then(Value::string).as_deref() {
            Some("emitter") => Role::Emitter,
            Some("consumer") => Role::Consumer,
            _ => Role::Both,
        };

        let capabilities = object.non_null_member("capabilities");
        let control = capabilities.and_then(|capabilities| capabilities.non_null_member("control"));
        let emits = capabilities.and_then(|capabilities| capabilities.non_null_member("emits"));
        let verbatim = |value: Option<Value<'_>>| value.map(|value| value.text.into());
        Ok(Self {
            role,
            identity: verbatim(object.non_null_member("identity")),
            control: ControlCapabilities::new(control.map(|control| control.text)),
            emits: verbatim(emits),
            client: None,
        })
    }
}

/// A WebSocket connection of the activity relay.
#[derive(Debug)]
pub(crate) struct WebSocketClient {
    pub(crate) since: SystemTime,
    /// `None` until the client has sent its hello.
    pub(crate) hello: Option<Box<Hello>>,
    pub(crate) claims: ClaimedSessions,
    /// The claims that route no commands while the client is silent.
    pub(crate) suspended: ClaimedSessions,
    /// Identifies the connection among its client's in `SiblingTable`.
    pub(crate) serial: u64,
    /// Until this time, silence suspends the claims even beside a sibling, because one of them has a rival.
    pub(crate) contested_until: Deadline,
    /// Whether reading is paused until the previous message has been handled.
    pub(crate) awaiting: bool,
    /// Whether the client has published events since its last ping.
    pub(crate) published: bool,
    /// How many of the core's replies had begun to wait when the client published its last event.
    pub(crate) replies_before_last_event: u64,
    /// Whether the client has sent an event, a command or a subscription, and so must stay on this core.
    pub(crate) is_settled: bool,
}

/// The JSON text around the session names in a connection's part of a list.
#[derive(Debug)]
pub(crate) struct ListEntryTemplate {
    /// Precedes the first name. If it is not empty, it opens a nested array for the names.
    pub(crate) head: Vec<u8>,
    /// Precedes each name.
    pub(crate) item: &'static str,
    /// Follows each name.
    pub(crate) suffix: Vec<u8>,
    /// Follows the last name.
    pub(crate) tail: Vec<u8>,
}

impl ListEntryTemplate {
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.head.len() + self.suffix.len() + self.tail.len()
    }
}

impl WebSocketClient {
    /// Writes the client's role, instance and oldest claims for the admin API.
    pub(crate) fn describe(&self, members: &mut ObjectWriter) {
        let Some(hello) = &self.hello else { return };
        members.string("role", hello.role.as_str());
        if let Some(instance) =
            hello.identity_field("instance").filter(|instance| instance.text.len() <= DESCRIBED_BYTES_MAX)
        {
            members.raw("instance", instance.text.as_bytes());
        }
        let claims = self.claimed_sessions();
        let mut names =
            claims.filter(|session| session.len() <= DESCRIBED_BYTES_MAX).take(DESCRIBED_CLAIMS_MAX).peekable();
        if names.peek().is_some() {
            members.raw("sessions", &json::array(names.map(json::quoted)));
        }
    }

    pub(crate) fn claimed_sessions(&self) -> impl Iterator<Item = &str> {
        self.claims.iter_from_serial(0).map(|(_, session)| session)
    }

    /// Returns the template for the client's part of a list: one entry per claim in the roster, or one entry in `GET
    /// /connections`. Returns `None` if the client is not listed.
    pub(crate) fn connection_list_entry_template(
        &self,
        list: ListKind,
        subscriptions: impl FnOnce() -> usize,
    ) -> Option<ListEntryTemplate> {
        let hello = self.hello.as_ref()?;
        match list {
            ListKind::Roster => {
                if self.claims.is_empty() {
                    return None;
                }

                let mut suffix = Vec::new();
                hello.write_agent_and_instance(&mut suffix);
                write_json_member(&mut suffix, "control", hello.control.as_str());
                write_json_member(&mut suffix, "emits", hello.emits.as_deref());
                suffix.push(b'}');
                Some(ListEntryTemplate { head: Vec::new(), item: "{\"session\":", suffix, tail: Vec::new() })
            }
            ListKind::Connections => {
                let mut head = format!("{{\"role\":\"{}\"", hello.role.as_str()).into_bytes();
                hello.write_agent_and_instance(&mut head);
                let accepts = hello.control.declared_command_types().map(|accepts| accepts.text);
                write_json_member(&mut head, "identity", hello.identity.as_deref().or(Some("null")));
                write_json_member(&mut head, "accepts", accepts.or(Some("null")));
                head.extend_from_slice(b",\"sessions\":[");

                let since = humantime::format_rfc3339_seconds(self.since);
                let tail = format!("],\"subscriptions\":{},\"since\":\"{since}\"}}", subscriptions());
                Some(ListEntryTemplate { head, item: "", suffix: Vec::new(), tail: tail.into_bytes() })
            }
        }
    }
}

impl Hello {
    #[must_use]
    pub(crate) fn footprint(&self) -> usize {
        let verbatim = [&self.identity, &self.emits];
        memory_footprint::allocation_bytes(size_of::<Self>())
            + verbatim.into_iter().flatten().map(|text| memory_footprint::allocation_bytes(text.len())).sum::<usize>()
            + self.control.as_str().map_or(0, |text| memory_footprint::arc_str_bytes(text.len()))
            + self.control.client_key().map_or(0, |key| memory_footprint::arc_str_bytes(key.len()))
            + self.client.as_ref().map_or(0, |_| ClientTag::CONNECTED_BYTES + SiblingTable::CLIENT_BYTES)
    }

    /// Returns the hello that replaces an anonymous client's. It has no identity, so that the client takes no entry in
    /// the tables of agents and claims, and writes nothing to a cluster.
    pub(super) fn anonymous() -> Self {
        let control = ControlCapabilities::new(None);
        Self { role: Role::Consumer, identity: None, control, emits: None, client: None }
    }

    /// Tags a client that can claim sessions and names both its `agent` and its `instance`.
    pub(super) fn with_client_tag(self, principal: Option<&str>, since_ms: u64) -> Self {
        let text = |name| self.identity_field(name)?.string();
        let names = if self.role.is_emitter() { text("agent").zip(text("instance")) } else { None };
        let names = names.filter(|(_, instance)| !instance.is_empty());
        let client = names.map(|(agent, instance)| Box::new(ClientTag::new(principal, &agent, &instance, since_ms)));
        let control = self.control.with_client(client.as_deref().map(ClientTag::key));
        Self { client, control, ..self }
    }

    pub(crate) fn client_tag(&self) -> Option<&ClientTag> {
        self.client.as_deref()
    }

    /// Returns an excerpt of the agent's name, for the log.
    #[must_use]
    pub(crate) fn agent_name_for_log(&self) -> Option<String> {
        Some(excerpt(&self.agent_name()?))
    }

    pub(super) fn agent_name(&self) -> Option<Cow<'_, str>> {
        self.identity_field("agent")?.string()
    }

    fn identity_field(&self, name: &str) -> Option<Value<'_>> {
        json::value_at(self.identity.as_deref()?, 0)?.non_null_member(name)
    }

    fn write_agent_and_instance(&self, out: &mut Vec<u8>) {
        for name in ["agent", "instance"] {
            write_json_member(out, name, self.identity_field(name).map(|value| value.text));
        }
    }
}

/// Appends a comma and a JSON member, unless the value is `None`.
fn write_json_member(out: &mut Vec<u8>, name: &str, verbatim: Option<&str>) {
    if let Some(value) = verbatim {
        out.extend_from_slice(format!(",\"{name}\":").as_bytes());
        out.extend_from_slice(value.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello_error_code(message: &str) -> Option<ErrorCode> {
        Hello::parse(message.as_bytes()).err().map(|error| error.code)
    }

    #[test]
    fn an_invalid_hello_gets_the_error_of_the_first_failed_check() {
        for (message, code) in [
            ("", Some(ErrorCode::HelloRequired)),
            ("[]", Some(ErrorCode::HelloRequired)),
            (r#"{"type":"subscribe"}"#, Some(ErrorCode::HelloRequired)),
            (r#"{"type":"hello"}"#, Some(ErrorCode::VersionUnsupported)),
            (r#"{"type":"hello","versions":"0.1","role":"x"}"#, Some(ErrorCode::VersionUnsupported)),
            (r#"{"type":"hello","versions":["0.2"],"role":"consumer"}"#, Some(ErrorCode::VersionUnsupported)),
            (r#"{"type":"hello","versions":["0.2","0.1"],"role":"x"}"#, None),
            (r#"{"type":"hello","versions":["0.1"],"role":"emitter"}"#, None),
            (r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":""}}"#, None),
            (r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"a"}}"#, None),
            (r#"{"type":"hello","versions":["0.1"],"role":"consumer","identity":null,"capabilities":null}"#, None),
            (r#"{"type":"hello","versions":["0.1"],"role":"consumer","capabilities":[{"control":7}]}"#, None),
        ] {
            assert_eq!(hello_error_code(message), code, "{message}");
        }
    }

    #[test]
    fn a_hello_footprint_counts_only_stored_json_members() {
        let footprint = |capabilities: &str| {
            let message =
                format!(r#"{{"type":"hello","versions":["0.1"],"role":"consumer","capabilities":{{{capabilities}}}}}"#);
            Hello::parse(message.as_bytes()).unwrap().footprint()
        };
        let text = "x".repeat(10_000);
        let bare = footprint("");
        assert_eq!(footprint(&format!(r#""other":"{text}""#)), bare);
        for kept in [r#""control":{"note":"#, r#""emits":{"note":"#] {
            let bytes = footprint(&format!(r#"{kept}"{text}"}}"#));
            assert!((10_000..10_100).contains(&(bytes - bare)), "{bytes}");
        }
    }

    #[test]
    fn commands_are_restricted_only_if_the_hello_declares_an_accepts_list() {
        for (accepts, expected) in [
            (r#"["control.cancel","x.a.control.b"]"#, true),
            (r#"["x.a.control.b","control.\u0063ancel"]"#, true),
            (r#"["control.cancel",7]"#, true),
            ("null", true),
            ("[]", false),
            (r#"["control.cance"]"#, false),
            (r#""control.cancel""#, true),
            (r#"{"0":"control.cancel"}"#, false),
        ] {
            let message = format!(
                r#"{{"type":"hello","versions":["0.1"],"role":"consumer","capabilities":{{"control":{{"accepts":{accepts}}}}}}}"#
            );
            let hello = Hello::parse(message.as_bytes()).unwrap();
            assert_eq!(hello.control.accepts_command_type("control.cancel"), expected, "{accepts}");
        }
    }

    #[test]
    fn list_entries_copy_only_the_hellos_declared_fields_verbatim() {
        let hello = r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"\u0061","card":{}},"capabilities":{"control":{"accepts":[ "x" ]}}}"#;
        let mut client = WebSocketClient {
            since: humantime::parse_rfc3339("2026-01-01T00:00:00Z").unwrap(),
            hello: Some(Box::new(Hello::parse(hello.as_bytes()).unwrap())),
            claims: ClaimedSessions::default(),
            suspended: ClaimedSessions::default(),
            serial: 0,
            contested_until: Deadline(0),
            awaiting: false,
            published: false,
            replies_before_last_event: 0,
            is_settled: false,
        };
        client.claims.claim("s\"1");

        let entry_for = |list| {
            let ListEntryTemplate { head, item, suffix, tail } =
                client.connection_list_entry_template(list, || 3).unwrap();
            let mut entry = [&head, item.as_bytes()].concat();
            json::write_string(&mut entry, "s\"1");
            entry.extend([suffix, tail].concat());
            String::from_utf8(entry).unwrap()
        };

        assert_eq!(entry_for(ListKind::Roster), r#"{"session":"s\"1","agent":"\u0061","control":{"accepts":[ "x" ]}}"#);
        assert_eq!(
            entry_for(ListKind::Connections),
            r#"{"role":"both","agent":"\u0061","identity":{"agent":"\u0061","card":{}},"accepts":[ "x" ],"sessions":["s\"1"],"subscriptions":3,"since":"2026-01-01T00:00:00Z"}"#
        );
    }
}
