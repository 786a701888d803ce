//! Tests of which grants are valid, and of what they let a token do.

use super::Filter;
use super::grants::{ActivityGrants, GrantList};
use super::tests::restricted_filter;
use crate::relay::event::testing::with_event_from_members;
use crate::relay::event::{Capture, Fingerprinter, Parser};
use crate::wire::json;

/// Parses the members of a token's grants, such as `"publish":true`.
fn parse_grants(members: &str) -> Result<ActivityGrants, String> {
    let text = format!("{{{members}}}");
    let mut grants = ActivityGrants::default();
    for member in json::scan(text.as_bytes()).unwrap().root.members() {
        match member.name {
            "publish" => grants.publish = GrantList::parse_publish_or_command_grants(member.value)?,
            "command" => grants.command = GrantList::parse_publish_or_command_grants(member.value)?,
            "read" => grants.read = GrantList::parse_read_grants(member.value)?,
            "erase" => grants.erase = GrantList::parse_erase_grants(member.value)?,
            other => panic!("unknown grant {other}"),
        }
    }
    Ok(grants)
}

/// Asserts that a grant with these entries is refused with a message that contains `refusal`, or else accepted.
#[track_caller]
fn assert_refusal(action: &str, entries: &str, refusal: Option<&str>) {
    match (parse_grants(&format!(r#""{action}":[{entries}]"#)), refusal) {
        (Ok(_), None) => {}
        (Err(message), Some(refusal)) if message.contains(refusal) => {}
        (outcome, _) => panic!("{action} {entries}: {:?}", outcome.err()),
    }
}

fn may_publish(grants: &str, event: &str) -> bool {
    with_event_from_members(event, |event| parse_grants(grants).unwrap().may_publish(&event))
}

#[test]
fn an_erase_grant_may_select_only_by_session() {
    let refused = Some("only the key session");
    for (entries, refusal) in [
        ("{}", None),
        (r#"{"session":["a","b*"]}"#, None),
        (r#"{"type":"tool.completed"}"#, refused),
        (r#"{"session":"a","severity":"debug"}"#, refused),
        (r#"{"session":"a"},{"agent":"b"}"#, refused),
    ] {
        assert_refusal("erase", entries, refusal);
    }
}

#[test]
fn a_read_grant_has_at_most_one_filter_and_one_capture_level() {
    let refused = Some("only the keys filter and capture");
    for (entries, refusal) in [
        ("{}", None),
        (r#"{"filter":{"session":"a"},"capture":"none"}"#, None),
        ("true", refused),
        ("[]", refused),
        (r#"{"session":"a"}"#, refused),
        (r#"{"filter":{"session":"a"},"filter":{}}"#, refused),
        (r#"{"capture":"none","capture":"full"}"#, refused),
        (r#"{"capture":"all"}"#, Some("capture must be")),
    ] {
        assert_refusal("read", entries, refusal);
    }
}

#[test]
fn a_grant_with_a_value_that_no_event_can_have_is_refused() {
    let refused = Some("invalid value");
    for (entries, refusal) in [
        (r#"{"severity":["info","error"],"capture":["none","full"]}"#, None),
        (r#"{"severity":{"gte":"info"},"capture":"none"}"#, None),
        (r#"{"severity":["info","fatal"]}"#, refused),
        (r#"{"severity":["info",3]}"#, refused),
        (r#"{"capture":["none","all"]}"#, refused),
        (r#"{"capture":"all"}"#, refused),
        (r#"{"session":5}"#, refused),
        (r#"{"agent":5}"#, refused),
    ] {
        assert_refusal("publish", entries, refusal);
    }
}

#[test]
fn a_grant_allows_a_prefix_only_of_a_session_or_a_dotted_type() {
    let wildcard = Some("allowed only at the end of a session");
    let malformed = Some("one string member");
    for (entries, refusal) in [
        (r#"{"session":"a*","type":"tool.*"}"#, None),
        (r#"{"session":{"prefix":"a"},"type":{"prefix":"tool."},"agent":{"exact":"*"}}"#, None),
        (r#"{"session":"a*b"}"#, wildcard),
        (r#"{"team":"a*"}"#, wildcard),
        (r#"{"team":{"prefix":"a."}}"#, wildcard),
        (r#"{"type":{"prefix":"tool"}}"#, wildcard),
        (r#"{"session":{}}"#, malformed),
        (r#"{"session":{"exact":"a","prefix":"b"}}"#, malformed),
        (r#"{"session":{"exact":5}}"#, malformed),
        (r#"{"team":{"exact":"\u00005"}}"#, malformed),
        (r#"{"session":"a","session":"*"}"#, Some("repeated key")),
    ] {
        assert_refusal("publish", entries, refusal);
    }
}

#[test]
fn a_grant_has_at_most_256_entries_of_4096_values() {
    let entries = |count| vec!["{}"; count].join(",");
    assert_refusal("publish", &entries(256), None);
    assert_refusal("publish", &entries(257), Some("at most 256 entries"));

    let values = |count| format!(r#"{{"epoch":[{}]}}"#, vec!["1"; count].join(","));
    assert_refusal("publish", &values(4096), None);
    assert_refusal("publish", &values(4097), Some("more than 4096 values"));
}

#[test]
fn publishing_an_unknown_control_type_also_needs_a_command_grant() {
    let tokens = [r#""publish":true"#, r#""command":true"#, r#""publish":true,"command":true"#];
    for (kind, expected) in [
        (r#""tool.a.control","seq":1"#, [true, false, true]),
        (r#""control.accepted","seq":1"#, [true, false, true]),
        (r#""control.rejected","seq":1"#, [true, false, true]),
        (r#""control.restart","seq":1"#, [false, false, true]),
        (r#""x.acme.control.stop""#, [false, false, true]),
    ] {
        let event = format!(r#""session":"s","type":{kind}"#);
        assert_eq!(tokens.map(|grants| may_publish(grants, &event)), expected, "{kind}");
    }
}

#[test]
fn a_dismissal_needs_a_grant_to_answer_and_no_other_extension() {
    let dismissal = r#""type":"attention.routed","session":"s","subject":"q","relaydismiss":true"#;
    for (grants, expected) in [
        (r#""command":[{"session":"s","type":"control.attention.respond"}]"#, true),
        (r#""command":[{"session":"t","type":"control.attention.respond"}]"#, false),
        (r#""command":[{"session":"s","type":"control.cancel"}]"#, false),
        (r#""publish":true"#, false),
    ] {
        assert_eq!(may_publish(grants, dismissal), expected, "{grants}");
    }
    assert!(!may_publish(r#""command":true"#, &format!(r#"{dismissal},"hold":true"#)));
}

#[test]
fn an_epoch_that_only_lenient_validation_accepts_satisfies_no_epoch_grant() {
    let mut parser = Parser::lenient(Fingerprinter::new());
    let head = r#""aep":"0.1","id":"e","type":"tool.a","time":"2026-01-01T00:00:00Z","source":"s","agent":"a""#;
    for (entry, epoch, expected) in
        [(r#"{"epoch":1}"#, "1", true), (r#"{"epoch":1}"#, "1.5", false), (r#"{"agent":"a"}"#, "1.5", true)]
    {
        let grants = parse_grants(&format!(r#""publish":[{entry}]"#)).unwrap();
        let event = format!(r#"{{{head},"session":"s","seq":1,"epoch":{epoch}}}"#);

        assert_eq!(grants.may_publish(&parser.parse(event.as_bytes()).unwrap()), expected, "{entry} {epoch}");
    }
}

#[test]
fn a_subscription_gets_an_event_at_the_highest_ceiling_of_its_matching_read_grants() {
    use Capture::{Full, Metadata, Redacted};
    let mixed = r#"{"capture":"metadata"},{"filter":{"session":"a*"}}"#;
    for (entries, asked, expected) in [
        ("{}", Redacted, [Some(Redacted); 2]),
        (r#"{"capture":"metadata"}"#, Full, [Some(Metadata); 2]),
        (r#"{"filter":{"session":"a"}}"#, Full, [Some(Full), None]),
        (r#"{"filter":{"agent":"a"}}"#, Full, [Some(Full), None]),
        (mixed, Full, [Some(Full), Some(Metadata)]),
        (mixed, Redacted, [Some(Redacted), Some(Metadata)]),
    ] {
        let grants = parse_grants(&format!(r#""read":[{entries}]"#)).unwrap();
        let mut filter = Filter::everything();
        let mut ceiling = asked;
        grants.read.restrict_filter_and_ceiling(&mut filter, &mut ceiling);

        let ceilings = ["a", "b"].map(|name| {
            let event = format!(r#""type":"tool.a","session":"{name}","agent":"{name}","seq":1"#);
            with_event_from_members(&event, |event| {
                filter.matches(&event).then(|| filter.granted_capture_ceiling(&event, ceiling).level())
            })
        });
        assert_eq!(ceilings, expected, "{entries}");
    }
}

#[test]
fn a_session_grant_does_not_match_an_event_without_a_session() {
    let filter = restricted_filter("{}", r#"{"session":"*"}"#);
    assert!(!with_event_from_members(r#""type":"agent.idle""#, |event| filter.matches(&event)));
}

#[test]
fn a_grant_may_match_a_session_prefix_that_overlaps_its_names() {
    for (entries, expected) in [
        (r#"{"agent":"a"}"#, true),
        (r#"{"session":"t*"}"#, true),
        (r#"{"session":"team/a"}"#, true),
        (r#"{"session":"x"},{"session":["a","team/a*"]}"#, true),
        (r#"{"session":["team","teams*"]}"#, false),
    ] {
        let grants = parse_grants(&format!(r#""publish":[{entries}]"#)).unwrap();
        assert_eq!(grants.publish.may_match_session_prefix("team/"), expected, "{entries}");
    }
}

#[test]
fn grants_cover_others_only_if_they_do_so_for_every_action() {
    let tokens = [
        r#""publish":true"#,
        r#""command":true"#,
        r#""erase":true"#,
        r#""read":[{"capture":"full","filter":{"team":"a"}}]"#,
        r#""read":[{"capture":"full","filter":{"site":"a"}}]"#,
        r#""read":[{"capture":"none"}]"#,
    ];
    for wide in tokens {
        for narrow in tokens {
            let covers = parse_grants(wide).unwrap().is_superset_of(&parse_grants(narrow).unwrap());
            assert_eq!(covers, wide == narrow, "{wide} {narrow}");
        }
    }
}

#[test]
fn a_grant_to_publish_read_or_command_makes_the_grants_non_empty() {
    for action in ["publish", "read", "command"] {
        for is_granted in [false, true] {
            assert_eq!(parse_grants(&format!(r#""{action}":{is_granted}"#)).unwrap().is_empty(), !is_granted);
        }
    }
}
