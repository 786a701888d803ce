//! Syntax checks for event types, traceparents and extension attribute names (docs/reference/protocol-activity.md §2).

use super::attribute::Scope;

/// The valid first tokens of a type, other than the vendor prefix `x`.
const CATEGORIES: [&str; 14] = [
    "agent",
    "session",
    "run",
    "progress",
    "tool",
    "delegation",
    "attention",
    "resource",
    "error",
    "state",
    "assessment",
    "message",
    "control",
    "stream",
];

/// Returns the scope of an event type, or `None` if the type is invalid.
pub(super) fn event_type_scope(kind: &str) -> Option<Scope> {
    let dot = kind.bytes().position(|byte| byte == b'.')?;
    let first = kind.get(..dot)?;
    let rest = kind.get(dot + 1..)?;
    if first == "x" {
        return vendor_type_scope(rest);
    }
    if !CATEGORIES.contains(&first) || !is_dot_separated_tokens(rest) {
        return None;
    }
    Some(match (first, rest) {
        ("agent", _) => Scope::Agent,
        ("control", "attention.respond" | "cancel" | "pause" | "resume") => Scope::Command,
        ("attention", "routed") => Scope::Routed,
        _ => Scope::Session,
    })
}

/// Returns the scope of a vendor type. `rest` follows `x.` and must be `{vendor}.{token}.{token}(.{token})*`.
fn vendor_type_scope(rest: &str) -> Option<Scope> {
    let (vendor, tokens) = rest.split_once('.')?;
    let (category, name) = tokens.split_once('.')?;
    if !is_valid_vendor_name(vendor) || !is_dot_separated_tokens(category) || !is_dot_separated_tokens(name) {
        return None;
    }
    Some(if category == "control" { Scope::Command } else { Scope::Session })
}

/// Returns whether a type consists of two or more dotted tokens, whatever its category.
pub(super) fn is_dotted_name(kind: &str) -> bool {
    kind.contains('.') && is_dot_separated_tokens(kind)
}

/// Returns whether the text is one or more tokens of `a-z0-9_`, joined by dots.
fn is_dot_separated_tokens(text: &str) -> bool {
    let mut in_token = false;
    for byte in text.bytes() {
        in_token = match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'_' => true,
            b'.' if in_token => false,
            _ => return false,
        };
    }
    in_token
}

fn is_valid_vendor_name(vendor: &str) -> bool {
    !vendor.is_empty() && vendor.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
}

/// Returns whether `name` matches `^[a-z0-9]{1,20}$`, the syntax of extension attribute names.
#[must_use]
pub(crate) fn is_extension_name(name: &str) -> bool {
    matches!(name.len(), 1..=20) && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'))
}

/// `^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$`
pub(super) fn is_traceparent(text: &str) -> bool {
    text.len() == 55
        && text.bytes().enumerate().all(|(at, byte)| match at {
            2 | 35 | 52 => byte == b'-',
            _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_types_get_their_scope_and_invalid_types_get_none() {
        for (kind, scope) in [
            ("agent.presence", Some(Scope::Agent)),
            ("agent.x.y", Some(Scope::Agent)),
            ("tool.completed", Some(Scope::Session)),
            ("tool.never_heard_of.2", Some(Scope::Session)),
            ("session.started", Some(Scope::Session)),
            ("run.a", Some(Scope::Session)),
            ("progress.a", Some(Scope::Session)),
            ("delegation.a", Some(Scope::Session)),
            ("resource.a", Some(Scope::Session)),
            ("error.a", Some(Scope::Session)),
            ("state.a", Some(Scope::Session)),
            ("assessment.a", Some(Scope::Session)),
            ("message.a", Some(Scope::Session)),
            ("stream.delta", Some(Scope::Session)),
            ("attention.requested", Some(Scope::Session)),
            ("attention.routed", Some(Scope::Routed)),
            ("attention.routed.a", Some(Scope::Session)),
            ("control.attention.respond", Some(Scope::Command)),
            ("control.cancel", Some(Scope::Command)),
            ("control.pause", Some(Scope::Command)),
            ("control.resume", Some(Scope::Command)),
            ("control.resume.a", Some(Scope::Session)),
            ("control.accepted", Some(Scope::Session)),
            ("control.rejected", Some(Scope::Session)),
            ("control.attention", Some(Scope::Session)),
            ("x.acme.tool.b", Some(Scope::Session)),
            ("x.ac-me_1.agent.b", Some(Scope::Session)),
            ("x.acme.control.b", Some(Scope::Command)),
            ("x.acme.control.b.c", Some(Scope::Command)),
            ("x.acme.controls.b", Some(Scope::Session)),
            ("x.control.a.b", Some(Scope::Session)),
            ("x.acme.control", None),
            ("x.acme.foo", None),
            ("x.acme.foo.", None),
            ("x..foo.a", None),
            ("x.Acme.foo.a", None),
            ("x.acme.f-o.a", None),
            ("x.acme.foo.a-b", None),
            ("x.acme", None),
            ("x.", None),
            ("tool", None),
            ("tool.", None),
            (".tool", None),
            ("tool..a", None),
            ("tool.a.", None),
            ("tool.Completed", None),
            ("tool.a-b", None),
            ("tool.é", None),
            ("tool.a b", None),
            ("banana.peeled", None),
            ("Tool.a", None),
            ("", None),
            (".", None),
        ] {
            assert_eq!(event_type_scope(kind), scope, "{kind}");
        }
    }

    #[test]
    fn only_well_formed_traceparents_are_accepted() {
        let good = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert!(is_traceparent(good));
        for at in 0..good.len() {
            let mut bad = good.to_owned();
            bad.replace_range(at..=at, "G");
            assert!(!is_traceparent(&bad), "{bad}");
        }
        assert!(!is_traceparent(&good.to_uppercase()));
        assert!(!is_traceparent(&good[1..]));
        assert!(!is_traceparent(&format!("{good}0")));
    }

    #[test]
    fn only_well_formed_extension_names_are_accepted() {
        for good in ["a", "0", "acmeregion", "abcdefghij0123456789"] {
            assert!(is_extension_name(good), "{good}");
        }
        for bad in ["", "abcdefghij0123456789x", "acme_ext", "Acme", "a.b", "é", "a b", "a\0"] {
            assert!(!is_extension_name(bad), "{bad}");
        }
    }
}
