//! Parses the query parameters of `GET /stream` into a subscription (protocol §4).
//!
//! WebSocket `subscribe` frames use the same parsers for filters and resume positions ([`parse_positions`]).

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use crate::engine::service::Response;
use crate::limits::Limits;
use crate::relay::query_warnings::{QueryWarnings, ReadRoute};
use crate::wire::http1::response_value::NO_STORE;
use crate::wire::json::{self, Kind, Value};
use crate::wire::sse;
use crate::wire::url::Target;

use super::cursor::{CURSOR_RULE, CursorStart};
use super::error::ErrorCode;
use super::event::{Attribute, Capture, Position, js_coercion};
use super::filter::{Filter, FilterError};
use crate::protocol::principal::Principal;
use crate::protocol::refusal::Refusal;
use crate::relay::fanout::consumers::{REASON_SHUTDOWN, SubscriptionSpec, random_retry_ms};
use crate::relay::fanout::subscription::SubscriptionStart;
use crate::relay::frames::cursor;
use crate::relay::frames::message::ClosingNotice;
use crate::relay::mail::read_progress::ResumePosition;

/// The most sessions that the filter of `cursor=last-N` may name.
const JOINED_SESSIONS_MAX: usize = 100;

/// Limits on the size of a subscription request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubscriptionLimits {
    pub(crate) filter_scalars_max: usize,
    pub(crate) from_positions_max: usize,
}

impl SubscriptionLimits {
    #[must_use]
    pub(crate) fn from_limits(limits: &Limits) -> Self {
        Self { filter_scalars_max: limits.filter_scalars_max, from_positions_max: limits.from_positions_max }
    }
}

/// Builds the subscription that the query and the `Last-Event-ID` header describe.
///
/// # Errors
/// `filter`, `cursor` or `from` is invalid. They are checked in that order.
pub(crate) fn parse_subscription(
    target: Target<'_>,
    last_event_id: Option<&[u8]>,
    bounds: SubscriptionLimits,
    principal: Option<&Principal>,
) -> Result<SubscriptionSpec, Refusal<ErrorCode>> {
    let parameter = |name| target.first_query_value_lossy(name).filter(|value| !value.is_empty());
    let filter_text = parameter("filter");
    let filter = filter_text.as_ref().map_or(Ok(Filter::everything()), |text| parse_filter(text.as_bytes(), bounds))?;
    let ceiling = parameter("capture").map_or(Capture::Full, |level| parse_capture_ceiling(&level));
    let live = parameter("live").is_none_or(|live| live != "0");

    let last_event_id = last_event_id.filter(|id| !id.is_empty());
    let mut from = match (parameter("cursor"), parameter("from")) {
        (Some(_), Some(_)) => return Err(Refusal::new(ErrorCode::InvalidFrom, CURSOR_WITH_FROM)),
        (Some(cursor), None) => {
            let (text, rule) = last_event_id.map_or((cursor.as_bytes(), CURSOR_RULE), |id| (id, LAST_EVENT_ID_RULE));
            parse_cursor(text, rule, &filter)?
        }
        (None, Some(text)) => parse_from_parameter(&text, bounds)?,
        (None, None) => SubscriptionStart::Now,
    };

    let mut ignores_last_event_id = false;
    if from == SubscriptionStart::Now || from == SubscriptionStart::Positions(Vec::new()) {
        match last_event_id.map(parse_last_event_id) {
            Some(Some(asked)) => from = SubscriptionStart::Positions(vec![asked]),
            unusable => ignores_last_event_id = unusable.is_some(),
        }
    }

    // A replay-only stream includes the history of the one session that its filter names.
    if let (false, SubscriptionStart::Positions(asked), Some([session])) =
        (live, &mut from, filter.texts(Attribute::Session))
        && filter_text.is_some_and(|text| is_session_filter_a_single_string(&text))
        && asked.iter().all(|asked| asked.session != *session)
    {
        asked.push(ResumePosition { session: Arc::clone(session), position: None });
    }

    let warnings = QueryWarnings::for_query(target, ReadRoute::Stream);
    Ok(SubscriptionSpec {
        filter,
        ceiling,
        from,
        live,
        id: None,
        ignores_last_event_id,
        warnings,
        read_limit: principal.map(Principal::read_limit),
        is_anonymous: principal.is_some_and(Principal::is_anonymous),
        names_its_keys: false,
    })
}

/// Parses the `cursor` of a subscription whose own filter, without grants, is `filter`.
///
/// # Errors
/// `invalid-from` with `rule` if the text is malformed. `last-N` also needs a filter that names a limited number of
/// sessions.
pub(crate) fn parse_cursor(
    text: &[u8],
    rule: &'static str,
    filter: &Filter,
) -> Result<SubscriptionStart, Refusal<ErrorCode>> {
    let start = CursorStart::parse(text).ok_or_else(|| Refusal::new(ErrorCode::InvalidFrom, rule))?;
    if matches!(start, CursorStart::Last(_)) {
        let sessions = filter.texts(Attribute::Session).unwrap_or_default().len();
        if sessions == 0 {
            let detail = r#"cursor: last-N needs a filter that names its sessions, such as {"session":"s1"}"#;
            return Err(Refusal::new(ErrorCode::InvalidFrom, detail));
        }
        if sessions > JOINED_SESSIONS_MAX {
            let detail = format!("cursor: last-N takes a filter with at most {JOINED_SESSIONS_MAX} sessions");
            return Err(Refusal::new(ErrorCode::LimitExceeded, detail));
        }
    }
    Ok(SubscriptionStart::Cursor(start))
}

pub(crate) fn has_cursor(target: Target<'_>) -> bool {
    target.first_query_value_lossy("cursor").is_some_and(|cursor| !cursor.is_empty())
}

/// Returns the response to a cursor stream that is refused temporarily. It has status 200, because `EventSource` never
/// reconnects after any other.
///
/// A request that the relay has not read cannot get this response. That applies to one that is incomplete at a
/// shutdown, or that arrives when the relay is far above `AEP_MAX_CONNECTIONS`.
pub(crate) fn retry_later_response(is_draining: bool) -> Response {
    closing_response(if is_draining { REASON_SHUTDOWN } else { "busy" }, None)
}

/// Returns a stream that has only a `closing` notice with a reconnect delay. `cell` is the owner of a refused key.
pub(super) fn closing_response(reason: &str, cell: Option<&str>) -> Response {
    let body = cursor::encode_closing(ClosingNotice { reason, cell, retry_ms: Some(random_retry_ms(RETRY_SPREAD_MS)) });
    let fields = vec![("content-type", Cow::Borrowed(sse::CONTENT_TYPE)), NO_STORE];
    Response { status: 200, fields, body: body.into(), close: true }
}

/// Returns whether a filter's `session` is written as a string rather than an array.
fn is_session_filter_a_single_string(filter: &str) -> bool {
    let session = json::scan(filter.as_bytes()).ok().and_then(|document| document.root.member("session"));
    session.is_some_and(|session| session.kind == Kind::String)
}

/// Parses a filter.
///
/// # Errors
/// `invalid-filter`, or `limit-exceeded` naming the limit.
pub(crate) fn parse_filter(text: &[u8], bounds: SubscriptionLimits) -> Result<Filter, Refusal<ErrorCode>> {
    Filter::parse(text, bounds.filter_scalars_max).map_err(|error| match error {
        FilterError::Invalid(detail) => Refusal::new(ErrorCode::InvalidFilter, detail),
        FilterError::TooManyScalars { max } => {
            Refusal::new(ErrorCode::LimitExceeded, format!("AEP_MAX_SCALARS: more than {max} values in one filter"))
        }
    })
}

/// Parses a capture ceiling. An unknown level means `none`, so that a typing error reveals nothing.
#[must_use]
pub(crate) fn parse_capture_ceiling(level: &str) -> Capture {
    level.parse().unwrap_or(Capture::None)
}

/// Parses the `from` parameter: the word `all`, or a JSON array of positions.
fn parse_from_parameter(text: &str, bounds: SubscriptionLimits) -> Result<SubscriptionStart, Refusal<ErrorCode>> {
    if text == "all" {
        return Ok(SubscriptionStart::All);
    }
    let document = json::scan(text.as_bytes()).map_err(|error| {
        let detail: Cow<'static, str> = match text.trim_ascii_start().bytes().next() {
            Some(b'[' | b'{') | None => format!("from: {error}").into(),
            // The text is not meant as JSON (it may be a `Last-Event-ID`), so a syntax error would not help.
            Some(_) => FROM_RULE.into(),
        };
        Refusal::new(ErrorCode::InvalidFrom, detail)
    })?;
    parse_positions(document.root, bounds)
}

/// Parses an array of `{session, epoch, seq}`. If a session is named twice, the lower position applies.
///
/// # Errors
/// `invalid-from` naming the rule, or `limit-exceeded` naming `AEP_MAX_FROM`.
pub(crate) fn parse_positions(
    value: Value<'_>,
    bounds: SubscriptionLimits,
) -> Result<SubscriptionStart, Refusal<ErrorCode>> {
    let invalid = |rule: &'static str| Refusal::new(ErrorCode::InvalidFrom, rule);
    if value.kind != Kind::Array {
        return Err(invalid(FROM_RULE));
    }
    if value.elements().take(bounds.from_positions_max + 1).count() > bounds.from_positions_max {
        let max = bounds.from_positions_max;
        return Err(Refusal::new(
            ErrorCode::LimitExceeded,
            format!("AEP_MAX_FROM: the `from` parameter lists more than {max} sessions to resume"),
        ));
    }

    let mut asked: Vec<ResumePosition> = Vec::new();
    let mut places: HashMap<Arc<str>, usize> = HashMap::new();
    for element in value.elements() {
        if element.kind == Kind::Null {
            return Err(invalid("from: each entry must be an object with session and seq"));
        }
        let Some(session) = element.member("session").and_then(js_coercion::unescaped_string) else { continue };

        let seq =
            element.non_null_member("seq").map_or(Some(-1), Value::to_i64_floor).ok_or_else(|| invalid(SEQ_RULE))?;
        let epoch =
            element.non_null_member("epoch").map_or(Some(0), Value::to_i64_floor).ok_or_else(|| invalid(EPOCH_RULE))?;
        let position = match (u64::try_from(epoch), u64::try_from(seq)) {
            (Ok(epoch), Ok(seq)) => Some(Position { epoch, seq }),
            (Ok(epoch), Err(_)) => ResumePosition::position_before_epoch(epoch),
            (Err(_), _) => None,
        };

        match places.get(&*session).and_then(|at| asked.get_mut(*at)) {
            Some(earlier) => earlier.position = earlier.position.min(position),
            None => {
                let session: Arc<str> = session.into();
                places.insert(Arc::clone(&session), asked.len());
                asked.push(ResumePosition { session, position });
            }
        }
    }

    Ok(SubscriptionStart::Positions(asked))
}

/// The range of the random reconnect delay for refused cursor streams, in milliseconds.
const RETRY_SPREAD_MS: u64 = 2000;
/// The error detail for a subscription that has both `cursor` and `from`.
pub(crate) const CURSOR_WITH_FROM: &str = "cursor: cannot be combined with from";
const LAST_EVENT_ID_RULE: &str = "Last-Event-ID: must be an id from an earlier stream with the cursor parameter";

pub(crate) const FROM_RULE: &str = "from: must be the word all, or a JSON array of objects with session and seq";
const SEQ_RULE: &str = "from: seq must be a number; use -1 to replay from the start";
const EPOCH_RULE: &str = "from: epoch must be a number";

/// Parses a `Last-Event-ID` of the form `{session}:{epoch}:{seq}`. The session name may contain colons.
pub(super) fn parse_last_event_id(field: &[u8]) -> Option<ResumePosition> {
    // Browsers send UTF-8. The HTTP clients of Python and Node send Latin-1.
    let latin1 = |_| field.iter().copied().map(char::from).collect();
    let text = std::str::from_utf8(field).map_or_else(latin1, Cow::Borrowed);
    let mut parts = text.rsplitn(3, ':');
    let seq = parts.next()?;
    let epoch = parts.next()?;
    let session = parts.next()?;
    let ordinal = |digits: &str| {
        if !digits.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        digits.parse::<i64>().ok().and_then(|number| u64::try_from(number).ok())
    };
    let position = Position { epoch: ordinal(epoch)?, seq: ordinal(seq)? };
    Some(ResumePosition { session: session.into(), position: Some(position) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_LIMITS: SubscriptionLimits = SubscriptionLimits { filter_scalars_max: 4, from_positions_max: 2 };

    fn parse_query(query: &str, last_event_id: Option<&[u8]>) -> Result<SubscriptionSpec, Refusal<ErrorCode>> {
        parse_subscription(Target { path: "/stream", query }, last_event_id, TEST_LIMITS, None)
    }

    fn resume_position(session: &str, epoch: u64, seq: u64) -> ResumePosition {
        ResumePosition { session: session.into(), position: Some(Position { epoch, seq }) }
    }

    #[test]
    fn last_event_id_allows_colons_in_the_session_name() {
        for (field, expected) in [
            (&b"s:0:5"[..], Some(resume_position("s", 0, 5))),
            ("a:b:é:1:2".as_bytes(), Some(resume_position("a:b:é", 1, 2))),
            (b"::1:2", Some(resume_position(":", 1, 2))),
            (b":1:2", Some(resume_position("", 1, 2))),
            (b"s:1", None),
            (b"s:x:1", None),
            (b"s:+1:1", None),
            (b"s:1:", None),
            (b"s:1:9223372036854775808", None),
            (b"s\xff:1:1", Some(resume_position("sÿ", 1, 1))),
        ] {
            assert_eq!(parse_last_event_id(field), expected, "{field:?}");
        }
    }

    #[test]
    fn from_parameter_overrides_last_event_id_and_repeated_parameters_use_the_first() {
        let spec = parse_query("from=&live=1", Some(b"s:0:5")).unwrap();
        assert_eq!(spec.from, SubscriptionStart::Positions(vec![resume_position("s", 0, 5)]));
        assert!(spec.live);
        let spec = parse_query("from=all&from=x&live=0&nobody=%zz", Some(b"s:0:5")).unwrap();
        assert_eq!(spec.from, SubscriptionStart::All);
        assert!(!spec.live);
    }

    #[test]
    fn session_listed_twice_resumes_from_its_lower_position() {
        let query = r#"from=[{"session":"s","seq":7,"x":[]},{"session":"s","epoch":0,"seq":3}]"#;
        assert_eq!(
            parse_query(query, None).unwrap().from,
            SubscriptionStart::Positions(vec![resume_position("s", 0, 3)])
        );
    }

    #[test]
    fn an_invalid_from_parameter_gets_an_error_with_the_expected_format() {
        for (query, detail) in [
            ("from=s1:0:1", FROM_RULE),
            ("from=everything", FROM_RULE),
            ("from={}", FROM_RULE),
            ("from=7", FROM_RULE),
            (r#"from=[{"session":"s","seq":1}"#, "from: the JSON text ends too early at byte 24"),
            (r#"from=[{"session":"s","seq":"x"}]"#, SEQ_RULE),
        ] {
            assert_eq!(parse_query(query, None).unwrap_err().detail, detail, "{query}");
        }
    }

    #[test]
    fn each_invalid_query_gets_its_error_code() {
        for (query, code) in [
            ("filter=%7", ErrorCode::InvalidFilter),
            ("filter=[]", ErrorCode::InvalidFilter),
            (r#"filter={"agent":["1","2","3","4","5"]}"#, ErrorCode::LimitExceeded),
            ("from=%", ErrorCode::InvalidFrom),
            ("from=ALL", ErrorCode::InvalidFrom),
            ("from={}", ErrorCode::InvalidFrom),
            ("from=[null]", ErrorCode::InvalidFrom),
            (r#"from=[{"session":"s","seq":1,"epoch":{}}]"#, ErrorCode::InvalidFrom),
            ("from=[1,2,3]", ErrorCode::LimitExceeded),
        ] {
            assert_eq!(parse_query(query, None).map(|_| ()).map_err(|refusal| refusal.code), Err(code), "{query}");
        }
    }
}
