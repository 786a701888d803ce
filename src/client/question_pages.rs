//! Reads the pages of `/questions` (`docs/reference/protocol-activity.md` §12).

use super::error::LinkError;
use super::http_client::percent_encode;
use super::subscription::TailSubscription;
use crate::wire::json::{Kind, Value, value_at};

/// Maximum questions per page.
const PAGE_ITEMS_MAX: usize = 1000;

/// Explains a list that [`QuestionPage::fetch`] did not find.
pub(crate) const NO_ROUTE: &str = "the relay does not list open questions; it must be a current aep-relay, and a \
                                   proxy in front of it must forward /questions";

/// One item of the list.
pub(crate) struct ListedQuestion {
    /// The whole item, as JSON.
    pub(crate) json: String,
    pub(crate) request: String,
    /// The events that moved the question to the terminal.
    pub(crate) updates: Vec<String>,
    /// Why the question cannot be answered through the relay, or `None` if it can.
    pub(crate) reason: Option<String>,
    /// Whether the request lacks its payload, which was too large for the list.
    pub(crate) is_truncated: bool,
}

pub(crate) struct QuestionPage {
    /// The newest first.
    pub(crate) questions: Vec<ListedQuestion>,
    pub(crate) next: Option<String>,
    pub(crate) cursor: String,
    /// Why an open question may be missing, if one may.
    pub(crate) incompleteness: Option<String>,
}

/// Describes the loss of a stored history's newest events, which the relay found at `time`.
pub(crate) fn describe_lost_end(time: Option<&str>) -> String {
    let time = time.map(|time| format!(" before {time}")).unwrap_or_default();
    format!("the relay may have lost events in an unclean stop or a restore{time}")
}

impl QuestionPage {
    /// Requests the first page, or the one at `before`. Returns `None` if the relay or its proxy answers 404.
    pub(crate) fn fetch(subscription: &TailSubscription<'_>, before: Option<&str>) -> Result<Option<Self>, LinkError> {
        Self::fetch_with_parameters(subscription, before, "")
    }

    /// Requests a page as [`Self::fetch`] does, and appends `parameters` to the query.
    pub(crate) fn fetch_with_parameters(
        subscription: &TailSubscription<'_>,
        before: Option<&str>,
        parameters: &str,
    ) -> Result<Option<Self>, LinkError> {
        let before = before.map(|before| format!("&before={}", percent_encode(before))).unwrap_or_default();
        match subscription
            .link
            .get(&format!("/questions?{}&limit={PAGE_ITEMS_MAX}{before}{parameters}", subscription.query_string()))
        {
            Ok(text) => Ok(Self::parse(&text)),
            Err(LinkError::Refused(refusal)) if refusal.status == 404 => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Parses a page. The events keep their text, which a round trip through typed values would change.
    fn parse(text: &str) -> Option<Self> {
        let page = value_at(text.trim_start(), 0)?;
        let items = page.member("questions").filter(|list| list.kind == Kind::Array)?;
        Some(Self {
            questions: items.elements().map(ListedQuestion::parse).collect::<Option<_>>()?,
            next: string_member(page, "next"),
            cursor: string_member(page, "cursor")?,
            incompleteness: is_member_true(page, "incomplete").then(|| match string_member(page, "lost_at") {
                Some(time) => describe_lost_end(Some(&time)),
                None => "the relay has reached a limit or its store may have lost events".to_owned(),
            }),
        })
    }
}

impl ListedQuestion {
    /// Returns the request and its updates.
    pub(crate) fn events(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.request).chain(&self.updates).map(String::as_str)
    }

    fn parse(item: Value<'_>) -> Option<Self> {
        let updates = item.member("updates").into_iter().flat_map(|list| list.elements());
        Some(Self {
            json: item.text.to_owned(),
            request: item.member("event")?.text.to_owned(),
            updates: updates.map(|event| event.text.to_owned()).collect(),
            reason: (!is_member_true(item, "answerable")).then(|| string_member(item, "reason").unwrap_or_default()),
            is_truncated: is_member_true(item, "truncated"),
        })
    }
}

fn string_member(object: Value<'_>, name: &str) -> Option<String> {
    Some(object.member(name)?.string()?.into_owned())
}

fn is_member_true(object: Value<'_>, name: &str) -> bool {
    object.member(name).is_some_and(|value| value.kind == Kind::True)
}
