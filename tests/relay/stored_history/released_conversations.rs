//! A `history.db` with conversations, as release d6fb217 (0.10.0) and its npm package wrote it.
//!
//! The token `ann` published `acme/ann/whole`, which has an attachment, a regeneration, an edit, an approved tool call,
//! a stop and a failed answer. It also published `acme/ann/dead`, whose server was killed during the second answer, and
//! three events of `build`. The token `bob` published `acme/bob/short`. Each conversation has its live session.
//!
//! `messages.json` is what that package showed for `acme/ann/whole`. The library's `released-history.test.mjs` checks
//! that today's package shows the same.

use flate2::read::GzDecoder;
use sha2::{Digest, Sha256};

use super::*;

/// The cursor of the empty history.
const FIRST_CURSOR: &str = "cBCeVLz-GQRAAAAAAAAAAAAAAA";
/// The SHA-256 of the sorted lines of that release's replay.
const REPLAY_HASH: &str = "6305bfde793fc04be966657770682e22a2f901f3dd1dfcbf727274d27101bb8b";
const ANN_TOKEN: &str = "ann-0123456789abcdef0123456789";

/// Unpacks the history, and starts a relay on it that has the token `ann` and a limit of 4 MiB.
fn start_on_released_history() -> Relay {
    let directory = scratch_directory("history");
    let packed: &[u8] = include_bytes!("d6fb217/history.db.gz");
    std::io::copy(&mut GzDecoder::new(packed), &mut fs::File::create(directory.join("history.db")).unwrap()).unwrap();

    let (config, token) = (directory.join("relay.toml"), directory.join("ann.token"));
    fs::write(&token, ANN_TOKEN).unwrap();
    fs::write(&config, format!("[[auth.token]]\nname = 'ann'\nfile = '{}'\npublish = true", token.display())).unwrap();
    let config = config.to_str().unwrap();
    let settings = [("AEP_CONFIG", config), ("AEP_HISTORY_AGE", "36500d"), ("AEP_HISTORY_BYTES", "4MiB")];
    start_history_relay(&directory, 3, &settings)
}

#[test]
fn released_conversations_keep_every_byte_and_their_cursor() {
    let relay = start_on_released_history();
    let events = sorted_events(replay_events(&relay, &[("capture", "full")]));
    let hash: String = Sha256::digest(events.join("\n") + "\n").iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!((events.len(), hash.as_str()), (119, REPLAY_HASH));

    let resumed = CursorStream::open(&relay, &[("cursor", FIRST_CURSOR), ("capture", "full")], &[]).read_replay();
    assert_eq!(resumed, expected_replay(&[], &events));
}

/// The history stores a key for each principal's live sessions, which must still name the same principal.
#[test]
fn a_principals_new_deltas_evict_only_its_released_deltas() {
    let relay = start_on_released_history();
    let count_events = |name: &str| replay_events(&relay, &[("filter", &json!({"session": name}).to_string())]).len();
    let authorization = format!("Bearer {ANN_TOKEN}");
    let headers = [("Authorization", authorization.as_str()), ("Content-Type", "application/x-ndjson")];

    for batch in 0..60 {
        let deltas = Vec::from_iter((0..10).map(|index| large_event("acme/ann/new~live", batch * 10 + index)));
        let request = request_bytes("POST", "/events", &headers, deltas.join("\n").as_bytes());
        assert_eq!(Http::send_on_new_connection(&relay, request).1.status, 202);
    }

    wait_until("the released deltas are evicted", || count_events("acme/ann/whole~live") == 0);
    let kept = ["acme/ann/whole", "acme/ann/dead", "acme/bob/short", "acme/bob/short~live"];
    assert_eq!(kept.map(count_events), [34, 6, 4, 7]);
}
