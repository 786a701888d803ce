//! Takes the steps of a search for keys (`relay/mail/key_search/`) in the catalog, and then in the stream if necessary.

use std::sync::Arc;

use super::name_search::read_session_names;
use super::numbering::Sequence;
use crate::cluster::ClusterContext;
use crate::cluster::record::RecordTopic;
use crate::relay::mail::key_search::{KeySearch, KeySearchRequest, KnownSession};

/// Takes one step, and sends the result. A step that reads the stream runs in its own task.
pub(in crate::cluster) fn serve_key_search(context: &Arc<ClusterContext>, mut request: KeySearchRequest) {
    let search = &mut request.search;
    if !search.is_reading_stream() {
        search_catalog(context, search);
        if search.is_reading_stream() {
            find_unread_arrivals(context, search);
        }
    } else if let Some(arrivals) = find_unread_arrivals(context, search) {
        let context = Arc::clone(context);
        tokio::spawn(async move {
            let result = search_stream(&context, &mut request.search, arrivals).await;
            request.serve(|_| result);
        });
        return;
    }
    request.serve(|_| Ok(()));
}

fn search_catalog(context: &ClusterContext, search: &mut KeySearch) {
    let catalog = context.catalog();
    let (numbering, last_expired) = (catalog.stream_numbering(), catalog.last_expired_arrival());
    search.begin_at(catalog.last_read_arrival());
    search.step(|start| {
        let session = catalog.sessions_by_name_from(start).next()?;
        Some(KnownSession { name: Arc::clone(session.name()), has_events: session.last_arrival() > last_expired })
    });

    if search.is_finished() {
        let is_erased = |name: &str, arrival: u64| {
            let sequence = numbering.sequence_of_arrival(arrival).get();
            context.erasures().is_forgotten(Some(RecordTopic::for_session(name)), sequence)
        };
        search.merge_known_keys(
            |name| catalog.session(name).map(|session| session.last_arrival()),
            |name, arrival| arrival > last_expired && !is_erased(name, arrival),
            |key| catalog.may_have_dropped_key(key),
        );
    }
}

fn find_unread_arrivals(context: &ClusterContext, search: &mut KeySearch) -> Option<(u64, u64)> {
    let catalog = context.catalog();
    let dropped = (catalog.last_expired_arrival(), catalog.last_dropped_arrival());
    search.find_unread_arrivals(dropped, |key| catalog.may_have_dropped_key(key))
}

/// Reads one page of the records with the arrival numbers in `(after, until]`.
async fn search_stream(
    context: &ClusterContext,
    search: &mut KeySearch,
    (after, until): (u64, u64),
) -> Result<(), String> {
    let numbering = context.catalog().stream_numbering();
    let end_of = |sequence: u64| numbering.arrival_at_end_of(Sequence::new(sequence));
    let records = numbering.sequence_of_arrival(after).get() + 1..=numbering.sequence_of_arrival(until).get();

    let next = read_session_names(context, records, |name, sequence| {
        search.add_dropped_session(name, end_of(sequence));
        true
    })
    .await?;
    search.on_stream_read(end_of(next - 1));
    Ok(())
}
