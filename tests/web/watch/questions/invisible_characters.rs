//! The page and the commands reveal the same characters.

use std::collections::HashSet;

use serde_json::json;

use super::{open_session_page, permission_data, question_asked_now};
use crate::support::temp_home::TempHome;
use crate::support::*;

#[allow(dead_code, reason = "only the rule is tested")]
#[path = "../../../../src/base/invisible_characters.rs"]
mod rule;

const TEXT_MODULE: &str = include_str!("../../../../src/web/shared/text.js");

/// Returns the characters that a regular expression of the page's `text.js` matches.
fn matched_by(page: &mut crate::support::devtools::Page, expression: &str) -> HashSet<u32> {
    let ranges = page.evaluate_js(&format!(
        "{{ {}
            const ranges = [];
            for (let code = 0; code <= 0x10ffff; code++) {{
              if (!{expression}.test(String.fromCodePoint(code))) continue;
              if (ranges.at(-1)?.[1] === code - 1) ranges.at(-1)[1] = code;
              else ranges.push([code, code]);
            }}
            ranges }}",
        TEXT_MODULE.replace("export ", "")
    ));
    let ranges: Vec<(u32, u32)> = serde_json::from_value(ranges).unwrap();
    ranges.into_iter().flat_map(|(first, last)| first..=last).collect()
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_and_the_commands_escape_the_same_characters() {
    require::installed_programs(&["script"]);
    let (relay, mut page) = open_session_page();
    let [revealed, unassigned] = ["INVISIBLE", r"/\p{Cn}/u"].map(|expression| matched_by(&mut page, expression));

    for character in '\0'..=char::MAX {
        let code = u32::from(character);
        let is_escaped = rule::is_invisible(character);
        if is_escaped != revealed.contains(&code) {
            // Rust and the browser may have different versions of Unicode. Each escapes what it does not know.
            let is_known_to_rust = format!("a{character}").escape_debug().count() == 2;
            assert_eq!(is_known_to_rust, unassigned.contains(&code), "U+{code:04X}");
        }
    }

    let prompt = "rm\u{3164}a\u{e0100}\u{2800}\u{a0}\u{200d}\u{fe0f} e\u{301} हिंदी 🚀";
    relay.publish(&[question_asked_now("s1", 0).data(&permission_data(prompt).to_string()).build()]);
    page.wait_for_text(".question pre", "rm⟨U+3164⟩a⟨U+E0100⟩⟨U+2800⟩⟨U+00A0⟩⟨U+200D⟩⟨U+FE0F⟩ e\u{301} हिंदी 🚀");

    let home = TempHome::new();
    let escaped = concat!(r"rm\u3164a\udb40\udd00\u2800\u00a0\u200d\ufe0f", " e\u{301} हिंदी 🚀");
    // Other text keeps what its script or its emoji need.
    let prose = "⚠\u{fe0f} می\u{200c}شود\u{3000}";
    let status = question_asked_now("s1", 1).kind("progress.status");
    relay.publish(&[status.data(&json!({"message": format!("{prose}\u{3164}")}).to_string()).build()]);
    let tail = "tail --session s1 --no-follow";
    for (arguments, expected) in [
        ("questions", escaped),
        ("questions --json", r"rm\u3164a\udb40\udd00\u2800"),
        (tail, escaped),
        (tail, &format!(r"{prose}\u3164")),
    ] {
        let line = format!("{} {arguments} --url=http://{}", json!(env!("CARGO_BIN_EXE_aep-relay")), relay.address());
        let mut terminal = home.command_in_home("script");
        let output = terminal.args(["-qec", &line, "/dev/null"]).env("AEP_TOKEN", "sesame").output().unwrap();
        let screen = String::from_utf8(output.stdout).unwrap();
        assert!(screen.contains(expected), "{arguments}: {screen}");
    }
}
