//! Every accepted notation of `time`, `epoch` and `seq` means the same wherever events are sorted or filtered.

use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use proptest::collection::vec;
use proptest::prelude::*;

use crate::history::{fetch_all_pages, member_of_each_list_item};
use crate::support::*;

/// 2024-02-28T00:00:00Z. The generated times span a leap day and the end of a month.
const START_MS: i64 = 1_709_078_400_000;
const DAY_MS: i64 = 86_400_000;

/// Each notation, with its resolution in milliseconds. Only those with `{zone…}` have an offset from UTC.
const NOTATIONS: &[(&str, i64)] = &[
    ("{date}T{clock}.{ms}{zone:}", 1),
    ("{date} {clock}Z", 1000),
    ("{date}T{clock}", 1000),
    ("{date} {clock}.{ms}999", 1),
    ("{date} {clock},{ms}", 1),
    ("{date}T{clock}{zone}", 1000),
    ("{date} {clock}.{ms}{zonehours}", 1),
    ("{date}T{clock}{zone:}Z", 1000),
    ("{date} {clock}.{ms} {zone} CET m=+0.01", 1),
    ("{date}T{minute}{zone:}[Europe/Paris]", 60_000),
    ("{date}T{clock}Z[UTC]", 1000),
    (" {date} {clock} UTC\n", 1000),
    ("{basic}{zone}", 1000),
    ("{date}", DAY_MS),
    ("{unix}", 1000),
    ("{unix}.{ms}4", 1),
    ("{unix}{ms}", 1),
    ("{unix}{ms}999999", 1),
];

const NOT_TIMES: &[&str] = &[
    "yesterday",
    "0",
    "2024",
    "2024-02-30",
    "2024-02-28T25:00:00",
    "2024-02-28 12:00:00 PST",
    "2024-02-28 11:00:00 PM",
    "2024-02-28T12:00:00+1",
    "2024-02-28T12:00:00+01000",
    "2024-02-28T12:00:00.",
    "2024-02-2ä",
    "02/28/2024",
];

fn format_utc(ms: i64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms.cast_unsigned())).to_string()
}

/// Returns `ms` as a text in the notation, and the time that the text means.
fn format_in_notation((pattern, resolution): (&str, i64), ms: i64, zone_minutes: i64) -> (String, Option<i64>) {
    let ms = ms - ms % resolution;
    let zone_minutes = match pattern {
        _ if pattern.contains("{zonehours}") => zone_minutes / 60 * 60,
        _ if pattern.contains("{zone") => zone_minutes,
        _ => 0,
    };
    let local = format_utc(ms + zone_minutes * 60_000);
    let hours = format!("{}{:02}", if zone_minutes < 0 { '-' } else { '+' }, zone_minutes.abs() / 60);
    let minutes = zone_minutes.abs() % 60;
    let text = pattern
        .replace("{date}", &local[..10])
        .replace("{clock}", &local[11..19])
        .replace("{minute}", &local[11..16])
        .replace("{ms}", &local[20..23])
        .replace("{basic}", &local[..19].replace(['-', ':'], ""))
        .replace("{unix}", &(ms / 1000).to_string())
        .replace("{zone:}", &format!("{hours}:{minutes:02}"))
        .replace("{zone}", &format!("{hours}{minutes:02}"))
        .replace("{zonehours}", &hours);
    (text, Some(ms))
}

/// Generates one text in each notation, shuffled with the texts that are not times.
fn time_text_strategy() -> impl Strategy<Value = Vec<(String, Option<i64>)>> {
    let instants = vec((START_MS..START_MS + 4 * DAY_MS, -720..840_i64), NOTATIONS.len());
    let texts = instants.prop_map(|instants| {
        let times =
            NOTATIONS.iter().zip(instants).map(|(notation, (ms, zone))| format_in_notation(*notation, ms, zone));
        times.chain(NOT_TIMES.iter().map(|text| ((*text).to_owned(), None))).collect::<Vec<_>>()
    });
    texts.prop_shuffle()
}

/// Applies a JavaScript function to each event as the watch page parses it, in a time zone other than UTC.
fn evaluate_in_watch_page(events: &[String], function: &str) -> serde_json::Value {
    let page = "globalThis.location = new URL('http://localhost/');
        globalThis.history = {};
        globalThis.window = new EventTarget();
        globalThis.WebSocket = class {};
        globalThis.document = { getElementById: () => ({}) };
        const { parseEvent } = await import('../shared/event.js');
        const { deadlineOf } = await import('./questions/questions.js');";
    let events_in_script = "process.argv.slice(1).map((json) => parseEvent(json))";
    let script = format!("{page}console.log(JSON.stringify({events_in_script}.map({function})));");
    let mut node = Command::new(require::program_path("node"));
    node.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/web/watch")).arg("--input-type=module");
    let output = node.env("TZ", "Asia/Kolkata").args(["--eval", &script]).args(events).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the time and epoch that the watch page reads from each event.
fn parse_in_watch_page(events: &[String]) -> Vec<(Option<i64>, u64)> {
    serde_json::from_value(evaluate_in_watch_page(events, "({ sortMs, epoch }) => [sortMs, epoch]")).unwrap()
}

#[test]
#[ignore = "needs Node.js"]
fn the_watch_page_reads_a_deadline_in_any_date_notation_but_not_from_a_plain_number() {
    let dates = [
        "2024-02-28T00:00:00Z",
        "1709078400",
        "2024-02-28 05:30",
        "2024/02/28 05:30:00",
        "February 28, 2024 05:30",
        "Wed, 28 Feb 2024 00:00:00 GMT",
        "Wed Feb 28 2024 00:00:00 GMT+0000",
    ];
    let cases = dates.map(|text| (text, Some(START_MS))).into_iter().chain(["60", "300", ""].map(|text| (text, None)));
    let question = |text| event("s", 1).data(&serde_json::json!({ "expires_at": text }).to_string()).build();
    let (events, expected): (Vec<_>, Vec<_>) = cases.map(|(text, ms)| (question(text), ms)).unzip();
    let deadlines = evaluate_in_watch_page(&events, "deadlineOf");
    assert_eq!(deadlines, serde_json::json!(expected));
}

/// Checks `since` and `until` at, before and after each time. Event `seq` of session `s` has `times[seq]`.
fn assert_since_and_until_select_events(relay: &Relay, times: &[(String, Option<i64>)]) {
    let around = |ms| [(Some(ms), Some(ms)), (Some(ms + 1), None), (None, Some(ms - 1))];
    for (since, until) in times.iter().filter_map(|(_, ms)| *ms).flat_map(around).chain([(None, None)]) {
        let matches = |ms: Option<i64>| {
            since.is_none_or(|since| ms.is_some_and(|ms| ms >= since))
                && until.is_none_or(|until| ms.is_some_and(|ms| ms <= until))
        };
        let expected: Vec<&str> = times.iter().filter(|(_, ms)| matches(*ms)).map(|(text, _)| &**text).collect();
        let [since, until] = [since, until].map(|bound| bound.map(format_utc).unwrap_or_default());
        let range = [("since", &*since), ("until", &*until)];
        let events = fetch_all_pages(relay, &[&range[..], &[("session", "s")]].concat());
        assert_eq!(member_of_each_list_item(&events[0], "events", "time"), expected, "{range:?}");
        let counts = member_of_each_list_item(&fetch_all_pages(relay, &range)[0], "sessions", "events");
        assert_eq!(counts.first().map_or(Some(0), |count| count.as_u64()), Some(expected.len() as u64), "{range:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3, max_shrink_iters: 0, failure_persistence: None, ..<_>::default() })]

    #[test]
    fn since_and_until_understand_every_notation_in_memory_and_on_disk(times in time_text_strategy()) {
        let timed = (0..).zip(&times).map(|(seq, (text, _))| event("s", seq).string_field("time", text).build());
        let events: Vec<String> = timed.collect();
        let in_memory = Relay::start_default();
        in_memory.publish(&events);
        assert_since_and_until_select_events(&in_memory, &times);

        let directory = scratch_path("times");
        let start = || Relay::start(|options| {
            options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
        });
        let mut stored = start();
        stored.publish(&events);
        assert!(stored.terminate().success());
        assert_since_and_until_select_events(&start(), &times);
        std::fs::remove_dir_all(&directory).unwrap();
    }

    #[cfg(feature = "client")]
    #[test]
    fn tail_last_compares_sessions_by_every_notation(times in time_text_strategy()) {
        let relay = Relay::start_default();
        let timed = times.iter().enumerate().map(|(at, (text, _))| event(&format!("s{at}"), 0).string_field("time", text));
        relay.publish(&timed.map(|event| event.build()).collect::<Vec<_>>());
        let mut sorted: Vec<Option<i64>> = times.iter().map(|(_, ms)| *ms).collect();
        sorted.sort_unstable();
        for count in [1, 5, NOTATIONS.len()] {
            let meaning = |event: &serde_json::Value| times.iter().find(|(text, _)| event["time"] == **text).unwrap().1;
            let printed: Vec<_> = run_tail_last(&relay, count).iter().map(meaning).collect();
            assert_eq!(printed, sorted[sorted.len() - count..]);
        }
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn the_watch_page_understands_every_notation(times in time_text_strategy()) {
        let epochs = ["2", "2.7", "\"2\"", "\"2.7\"", "20e-1"].iter().cycle();
        let events = times.iter().zip(epochs).map(|((time, _), epoch)| {
            event("s", 1).json_field("time", &serde_json::json!(time).to_string()).json_field("epoch", epoch).build()
        });
        let parsed = parse_in_watch_page(&events.collect::<Vec<_>>());
        assert_eq!(parsed, times.iter().map(|(_, ms)| (*ms, 2)).collect::<Vec<_>>(), "{times:?}");
    }

    #[test]
    fn events_are_sorted_by_the_value_of_epoch_and_seq_in_every_notation(
        order in Just((0..30_u64).collect::<Vec<_>>()).prop_shuffle(),
        notations in vec((0..5_usize, 0..3_usize), 30),
    ) {
        let relay = Relay::start_default();
        let events: Vec<String> = (0_u64..).zip(notations).map(|(at, (epoch_notation, seq_notation))| {
            // As texts, 8 and 9 would sort after 10.
            let epoch = 8 + at / 6;
            let seq = 7 + at % 6;
            let epoch = ["N", "N.0", "N.7", "\"N\"", "N0e-1"][epoch_notation].replace('N', &epoch.to_string());
            let seq = ["N", "N.0", "N0e-1"][seq_notation].replace('N', &seq.to_string());
            event("s", at).json_field("epoch", &epoch).json_field("seq", &seq).build()
        }).collect();
        relay.publish(&order.iter().map(|at| &events[*at as usize]).collect::<Vec<_>>());
        let replayed = Sse::replay(&relay, &[("from", r#"[{"session":"s","epoch":9,"seq":9}]"#)]);
        assert_eq!(replayed.iter().map(Message::data).collect::<Vec<_>>(), events[9..]);
    }
}

#[cfg(feature = "client")]
fn run_tail_last(relay: &Relay, count: usize) -> Vec<serde_json::Value> {
    let mut tail = std::process::Command::new(Relay::binary_path());
    tail.env_clear().args(["tail", "--no-follow", "--last", &count.to_string()]);
    let output = tail.arg(format!("--url=http://{}", relay.address())).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.parse().unwrap()).collect()
}
