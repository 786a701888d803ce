//! Tests of the one-pass and incremental JSON scanners.

use super::*;
use proptest::prelude::*;

fn scan_error_kind(text: &[u8]) -> JsonErrorKind {
    scan(text).unwrap_err().kind
}

#[test]
fn accepts_valid_json() {
    for text in [
        "{}",
        "[]",
        "\"\"",
        "0",
        "-0",
        "-0.0e-0",
        "1E+9",
        "1e400",
        "18446744073709551616",
        "1000000000000000000e0",
        "1234567890123456789012345678901234567890123456789012345678901234567890",
        "true",
        "false",
        "null",
        " \t\r\n[ 1 , { \"a\" : [ ] } ]\r\n",
        r#""\"\\\/\b\f\n\r\t\u00e9\ud83d\ude00""#,
        r#""\ud800""#,
        r#"{"a":1,"a":2}"#,
        "\"\u{7f}\u{85}\u{2028}\u{feff}é€😀\"",
    ] {
        let document = scan(text.as_bytes()).unwrap();
        assert_eq!(document.root.text, text.trim_matches([' ', '\t', '\r', '\n']));
    }
}

#[test]
fn error_gives_its_cause_and_offset() {
    for (text, message) in [
        (&b""[..], "no JSON value"),
        (b" \r\n", "no JSON value"),
        (b"\xEF\xBB\xBF{}", "unexpected byte order mark at byte 0"),
        (b" \xEF\xBB\xBF{}", "unexpected byte order mark at byte 1"),
        (b"[\xEF\xBB\xBF1]", "unexpected byte order mark at byte 1"),
        (b"{\"a\":\x001}", "NUL byte at byte 5"),
        (b"\"a\x00b\"", "NUL byte at byte 2"),
        (b"{}\x00", "NUL byte at byte 2"),
        (b"\"ab\xC3\"", "invalid UTF-8 at byte 3"),
        (b"\"\xED\xA0\x80\"", "invalid UTF-8 at byte 1"),
        (b"{}{}", "unexpected data after the JSON value at byte 2"),
        (b"1 2", "unexpected data after the JSON value at byte 2"),
        (b"{\"a\"", "the JSON text ends too early at byte 4"),
        (b"\"abcdefghijk", "the JSON text ends too early at byte 12"),
        (b"\"a\nb\"", "a control character must be escaped in a string at byte 2"),
        (b"{\"a\" 1}", "expected `:` at byte 5"),
        (b"{\"a\":1 \"b\"}", "expected `,` or `}` at byte 7"),
        (b"[1 2]", "expected `,` or `]` at byte 3"),
        (b"{a:1}", "expected a member name or `}` at byte 1"),
        (b"01", "a number must not have a leading zero at byte 1"),
    ] {
        assert_eq!(scan(text).unwrap_err().to_string(), message, "{}", text.escape_ascii());
    }
}

#[test]
fn rejects_what_lenient_parsers_accept() {
    for text in [
        "{\"a\":1,}",
        "[1,]",
        "[,1]",
        "{,}",
        "[1}",
        "{\"a\":1]",
        "'a'",
        "{'a':1}",
        "+1",
        "1.",
        ".5",
        "-",
        "1e",
        "1e+",
        "0x10",
        "-01",
        "NaN",
        "Infinity",
        "-Infinity",
        "True",
        "nul",
        "tru",
        "truee",
        "\\u0041",
        "\"\\x41\"",
        "\"\\u12\"",
        "\"\\u12g4\"",
        "\"\\U0041\"",
        "\"\\",
        "[1]]",
        "}",
        "]",
        ":",
        ",",
        "/**/1",
        "1 // a",
        "\u{a0}1",
        "\u{2028}1",
        "{\"a\":}",
        "{\"a\"}",
        "{1:2}",
        "\"\t\"",
        "\u{c}1",
    ] {
        assert!(scan(text.as_bytes()).is_err(), "{text}");
    }
}

#[test]
fn depth_is_bounded_at_128_for_arrays_and_objects() {
    let arrays = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
    let objects = |depth: usize| format!("{}0{}", "{\"a\":".repeat(depth), "}".repeat(depth));
    assert!(scan(arrays(128).as_bytes()).is_ok());
    assert_eq!(scan_error_kind(arrays(129).as_bytes()), JsonErrorKind::TooDeep);
    assert!(scan(objects(128).as_bytes()).is_ok());
    assert_eq!(scan_error_kind(objects(129).as_bytes()), JsonErrorKind::TooDeep);
    assert!(scan(format!("[{}]", ["[]"; 500].join(",")).as_bytes()).is_ok(), "sibling arrays must not count as depth");
    let error = scan(format!("{}0", "[".repeat(100_000)).as_bytes()).unwrap_err();
    assert_eq!(error.to_string(), "nesting deeper than 128 at byte 128");
}

#[test]
fn closing_bracket_must_match_its_opening_bracket_at_every_depth() {
    // The container stack is a shifted bit set, so alternate arrays and objects up to the depth limit.
    let open: String = (0..64).map(|_| "[{\"a\":").collect();
    let close: String = (0..64).map(|_| "}]").collect();
    assert!(scan(format!("{open}1{close}").as_bytes()).is_ok());
    let wrong = close.replacen("}]", "]}", 1);
    assert!(scan(format!("{open}1{wrong}").as_bytes()).is_err());
}

#[test]
fn scan_reports_only_top_level_members() {
    let text = br#" { "a\n" : {"x":1} , "b":"\t", "b":"c","d":[{"e":2}] } "#;
    let mut scanned = Vec::new();
    let document = scan_members(text, |member| scanned.push(member)).unwrap();
    let walked: Vec<_> = document.root.members().collect();
    assert_eq!(scanned.len(), walked.len());
    for (scanned, walked) in scanned.iter().zip(&walked) {
        assert_eq!(scanned.name_start as usize, walked.name_start);
        assert_eq!((scanned.name_end - scanned.name_start) as usize, walked.name.len());
        assert_eq!(scanned.value_start as usize..scanned.value_end as usize, walked.value.range());
        assert_eq!(scanned.kind, walked.value.kind);
        assert_eq!(scanned.name_escaped, walked.name.contains('\\'));
        let string = walked.value.raw_string();
        assert_eq!(scanned.value_escaped, string.is_some_and(|raw| raw.contains('\\')));
    }
    scan_members(b"[{\"a\":1}]", |_| panic!("an array has no members")).unwrap();
}

#[test]
fn every_truncated_document_is_rejected() {
    let text = "{\"a\":[1,-2.5e3,\"x\\u00e9\\n€\",{\"b\":null}],\"c\":true}".as_bytes();
    assert!(scan(text).is_ok());
    for end in 0..text.len() {
        assert!(scan(&text[..end]).is_err(), "{end}");
    }
}

/// Generates JSON-like token sequences, because random bytes rarely get past the first token.
fn json_like_bytes() -> impl Strategy<Value = Vec<u8>> {
    let token = prop::sample::select(vec![
        "{", "}", "[", "]", ",", ":", "\"", "\"a\"", "\"a\":", "\\", "\\u", "\\ud83d", "\\u0041", "0", "1", "-", ".",
        "e", "+", "true", "null", " ", "      ", "\n", "\t", "\u{1}", "é", "😀", "12345678", "abcdefgh",
    ]);
    prop::collection::vec(token, 0..40).prop_map(|tokens| tokens.concat().into_bytes())
}

proptest! {
    /// `IgnoredAny` checks the grammar without parsing numbers or limiting depth. Our scanner also rejects deep nesting
    /// and invalid UTF-8 in skipped strings, but `json_like_bytes` generates neither.
    #[test]
    fn scan_accepts_the_same_documents_as_serde_json(text in json_like_bytes()) {
        let theirs = serde_json::from_slice::<serde::de::IgnoredAny>(&text).is_ok();
        prop_assert_eq!(scan(&text).is_ok(), theirs, "{}", text.escape_ascii());
    }

    #[test]
    fn sliced_scan_matches_one_pass_scan(text in json_like_bytes(), budget in 1_usize..9) {
        let mut members = Vec::new();
        let whole = scan_members(&text, |member| members.push(member));
        let mut scan = SlicedScan::default();
        let sliced = loop {
            let before = scan.slice.stop;
            let mut left = budget;
            match scan.walk(&text, &mut left) {
                Ok(false) => prop_assert!(scan.slice.stop - before <= budget),
                Ok(true) => break scan.finish(&text).map(|(document, members)| (document, members.to_vec())),
                Err(error) => break Err(error),
            }
        };
        prop_assert_eq!(sliced, whole.map(|document| (document, members)), "{}", text.escape_ascii());
    }

    #[test]
    fn arbitrary_input_does_not_panic(text in prop::collection::vec(any::<u8>(), 0..64)) {
        if let Ok(document) = scan(&text) {
            prop_assert!(std::str::from_utf8(&text).is_ok());
            prop_assert!(document.root.range().end <= text.len());
        }
    }
}
