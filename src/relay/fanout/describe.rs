//! Describes a consumer's subscriptions for the log and the admin API.

use crate::base::excerpt::excerpt;
use crate::engine::service::ConnId;
use crate::wire::json::{ObjectWriter, array, value_at};

use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::subscription::Subscription;
use crate::relay::mail::SubRef;

/// A filter that uses more memory than this is not shown.
const FILTER_BYTES_SHOWN: usize = 16 << 10;
const SUBSCRIPTIONS_SHOWN: usize = 64;
/// After this many names of one consumer, a search finds only whole names, which need no scan.
const NAMES_SCANNED: usize = 8192;

/// Returns an excerpt of a consumer's first filter, or `None` if there is none or it is too large.
#[must_use]
pub(crate) fn first_filter_excerpt(consumers: &Consumers, conn: ConnId) -> Option<String> {
    filter_text(consumers, *consumers.subscriptions().consumer(conn)?.subscriptions().first()?)
}

/// Returns a session that a consumer's subscriptions name, and whose name contains `text`. Counts the names that it
/// reads in `compared`.
pub(crate) fn find_followed_session<'a>(
    consumers: &'a Consumers,
    conn: ConnId,
    text: &'a str,
    compared: &mut usize,
) -> Option<&'a str> {
    let all = consumers.subscriptions();

    all.consumer(conn)?.subscriptions().iter().find_map(|&sub| {
        *compared += 1;
        let filter = &consumers.delivery_classes().class(all.get(sub)?.delivery_class_id())?.key().filter;
        let names = filter.named_sessions()?;
        if filter.admits_session(text) {
            return Some(text);
        }

        let names = names.take(NAMES_SCANNED.saturating_sub(*compared)).map(|name| &**name);
        names.inspect(|_| *compared += 1).find(|name| name.contains(text))
    })
}

/// Returns a JSON array with the id, filter, capture ceiling and state of a consumer's first subscriptions.
#[must_use]
pub(crate) fn subscriptions_json(consumers: &Consumers, conn: ConnId) -> Vec<u8> {
    let all = consumers.subscriptions();
    let subs = all.consumer(conn).map_or(&[][..], |consumer| consumer.subscriptions());
    let described = subs.iter().take(SUBSCRIPTIONS_SHOWN).filter_map(|&sub| {
        let subscription = all.get(sub)?;
        let mut members = ObjectWriter::with_capacity(128);
        members.optional("id", subscription.id().map(|id| subscription_id_for_display(id)).as_deref());
        members.optional("filter", filter_text(consumers, sub).as_deref());
        members.string(
            "capture",
            consumers.delivery_classes().class(subscription.delivery_class_id())?.key().ceiling.as_str(),
        );
        members.string("state", state_name(subscription));
        Some(members.finish())
    });
    array(described)
}

/// Returns a subscription's id for display: a string without its quotes, any other value as JSON.
fn subscription_id_for_display(id: &str) -> String {
    excerpt(value_at(id, 0).and_then(|value| value.string()).as_deref().unwrap_or(id))
}

fn filter_text(consumers: &Consumers, sub: SubRef) -> Option<String> {
    let class = consumers.subscriptions().get(sub)?.delivery_class_id();
    let filter = &consumers.delivery_classes().class(class)?.key().filter;
    (filter.footprint() <= FILTER_BYTES_SHOWN).then(|| excerpt(&filter.to_string()))
}

fn state_name(subscription: &Subscription) -> &'static str {
    if subscription.is_live() {
        "live"
    } else if subscription.is_registered() {
        "replaying"
    } else {
        "registering"
    }
}
