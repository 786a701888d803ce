//! Reads and writes the index copy of release 8fa93a6. `tests/cluster/released_index_copy.rs` describes its contents.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::*;
use crate::cluster::cursor_issuers::CursorIssuerTable;
use crate::cluster::record::{decode_json, first_arrival_of_record};
use crate::relay::cursor::StreamAlias;
use crate::relay::event::{Parser, Position};
use crate::relay::filter::Filter;
use crate::relay::filter::partial_attribute_match::GroupMatch;
use crate::relay::questions::peer_copy::TableCopy;

const COPY: &str = include_str!("../../../../tests/cluster/data/8fa93a6/index-copy.jsonl");

/// The lines of the copy that follow its header.
struct CopyLines {
    catalog: &'static str,
    issuers: &'static str,
    questions: [&'static str; 2],
    sessions: Vec<&'static str>,
}

fn released_lines() -> CopyLines {
    let lines: Vec<_> = COPY.lines().collect();
    CopyLines { catalog: lines[1], issuers: lines[2], questions: [lines[3], lines[4]], sessions: lines[5..].to_vec() }
}

#[track_caller]
fn decode<T: DeserializeOwned>(line: &str) -> T {
    decode_json(line.as_bytes()).expect("the line is valid")
}

fn decode_session(line: &str) -> CatalogSession {
    CatalogSession::from_copy(decode(line)).unwrap()
}

fn released_catalog() -> StreamCatalog {
    let lines = released_lines();
    let mut catalog: StreamCatalog = decode(lines.catalog);

    lines.sessions.into_iter().for_each(|line| catalog.add_copied_session(decode_session(line)));
    catalog
}

#[track_caller]
fn assert_written_as(value: &impl Serialize, line: &str) {
    let written: Value = serde_json::from_slice(&simd_json::to_vec(value).unwrap()).unwrap();
    assert_eq!(written, serde_json::from_str::<Value>(line).unwrap());
}

fn parse_filter(text: &str) -> Filter {
    Filter::parse(text.as_bytes(), 8).unwrap()
}

/// Reading alone would not notice that an optional member was renamed.
#[test]
fn a_released_copy_is_written_back_with_the_same_members_and_values() {
    let lines = released_lines();

    assert_written_as(&decode::<StreamCatalog>(lines.catalog), lines.catalog);
    assert_written_as(&decode::<CursorIssuerTable>(lines.issuers), lines.issuers);
    for line in lines.questions {
        assert_written_as(&decode::<TableCopy>(line), line);
    }
    for line in lines.sessions {
        assert_written_as(&decode_session(line).to_copy(), line);
    }
}

#[test]
fn a_released_copy_shows_how_far_the_stream_was_read_and_what_it_lost() {
    let catalog = released_catalog();
    let numbering = StreamNumbering::with_base(37);
    let before = |sequence| numbering.arrival_before_sequence(Sequence::new(sequence));
    let end_of = |sequence| numbering.arrival_at_end_of(Sequence::new(sequence));

    assert_eq!(catalog.stream_numbering(), numbering);
    assert_eq!(catalog.last_unread_expired_arrival, end_of(169));
    assert_eq!(catalog.arrival_after_last_loss, before(211));
    assert_eq!(catalog.arrival_after_last_gap, before(345));
    assert_eq!(catalog.last_expired_arrival(), end_of(457));
    assert_eq!(catalog.last_dropped_arrival(), before(586) + 600);
    assert_eq!(catalog.last_disordered_arrival, before(697) + 4);
    assert_eq!(catalog.last_read_arrival(), end_of(848));

    assert_eq!(catalog.chunk_cache_version(), 5);
    assert_eq!(catalog.mean_record_bytes(), 61_341);
    assert_eq!(catalog.bytes_max(), 1 << 20);
    assert_eq!([707, 708].map(|sequence| catalog.is_duplicate_record(Sequence::new(sequence))), [false, true]);
    assert_eq!(catalog.unlinked_records("unlinked", 0, end_of(848)), [before(706) + 1, before(707) + 1]);
}

#[test]
fn a_released_copy_shows_which_sessions_were_dropped() {
    let catalog = released_catalog();
    let may_match = |filter| {
        let floor = catalog.last_expired_arrival();
        catalog.dropped_sessions().may_match_filter(&parse_filter(filter), &(i64::MIN..=i64::MAX), floor)
    };

    // The first two are in different groups.
    assert_eq!(["filler", "dropped", "plain"].map(|name| catalog.may_have_dropped_session(name)), [true, true, false]);
    // That release does not record the keys, so none can be ruled out.
    assert!(catalog.may_have_dropped_key(Some("acme")));
    assert_eq!([r#"{"agent":"old"}"#, r#"{"agent":"helper"}"#].map(may_match), [true, false]);
    assert_eq!(["returned", "plain"].map(|name| catalog.fully_indexed_session(name).is_some()), [false, true]);
}

#[test]
fn a_released_copy_describes_the_events_of_each_session() {
    let catalog = released_catalog();
    let floor = catalog.last_expired_arrival();
    let session = |name| catalog.session(name).unwrap();

    let irregular = session("irregular");
    assert_eq!(irregular.highest_position(), Some(Position { epoch: 2, seq: 1 }));
    assert_eq!(irregular.session_metadata(floor, None).earliest, Some(Position { epoch: 1, seq: 0 }));
    assert!(irregular.is_disordered());
    assert!(irregular.is_duplicate(irregular.first_known_arrival() + 3));

    let parts = session("long").unexpired_parts(floor).iter().map(|part| (part.position, part.events));
    assert_eq!(Vec::from_iter(parts), [(None, 2), (Some(Position { epoch: 0, seq: 2 }), 2)]);

    assert_eq!(Vec::from_iter(catalog.unverified_sessions().map(|session| &**session.name())), ["retried"]);
    assert_eq!(["retried", "revived"].map(|name| session(name).has_expired_events(floor)), [true, false]);

    for (filter, expected) in [
        (r#"{"agent":["coder","helper"]}"#, GroupMatch::All),
        (r#"{"type":"run.failed"}"#, GroupMatch::Unknown),
        (r#"{"type":"session.ended"}"#, GroupMatch::None),
    ] {
        let matched = session("plain").match_against_filter(&parse_filter(filter), &(i64::MIN..=i64::MAX));
        assert_eq!(matched, expected, "{filter}");
    }
}

#[test]
fn a_retry_is_recognized_by_its_fingerprint_in_a_released_copy() {
    let mut catalog = released_catalog();
    let first = catalog.session("plain").unwrap().first_and_latest_events().first.clone();
    let arrival = catalog.last_read_arrival() + 2;

    catalog.add_event(&Parser::new(Fingerprinter::new()).parse(&first).unwrap(), arrival);

    assert!(catalog.session("plain").unwrap().is_duplicate(arrival));
}

#[test]
fn a_released_copy_shows_whose_cursors_are_valid() {
    let issuers: CursorIssuerTable = decode(released_lines().issuers);
    let join = first_arrival_of_record(717) - 1;

    assert!(issuers.is_revoked(0xfc, 50_002));
    assert_eq!(
        Vec::from_iter(issuers.valid_tags()),
        [(50_001, u64::MAX), (50_000, join), (51_771, join), (27_753, u64::MAX)]
    );
    assert_eq!(
        Vec::from_iter(issuers.stream_aliases()),
        [
            StreamAlias::Id(8_268_383_788_380_103_381),
            StreamAlias::AnyIdWithTag(50_000),
            StreamAlias::AnyIdWithTag(50_001)
        ]
    );
}
