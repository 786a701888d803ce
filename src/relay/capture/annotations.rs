//! The sensitive payload fields of each registered event type (docs/reference/protocol-activity.md §5).
//!
//! A path joins member names with dots; `[]` means each item of an array. Unlisted fields are of level `metadata`. An
//! unlisted type loses its whole payload when it is lowered.
//!
//! Invariants: the types are sorted, and no path of a type is nested in another.

use crate::relay::event::Capture;

/// A field whose level is above `metadata`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnnotatedField {
    /// The field's path in `data`.
    pub path: &'static str,
    /// The lowest level at which the field is delivered unchanged.
    pub minimum: Capture,
    /// How the field is rewritten below that level.
    pub below: FieldRewrite,
}

/// How a field is rewritten below its minimum capture level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldRewrite {
    /// The field is removed.
    Removed,
    /// The value is replaced by a sentence built from the event's agent, the sibling `kind` and the subject.
    Prompt,
    /// The value is replaced by the sibling `id`.
    Label,
    /// Only the object's numbers and booleans are kept.
    Values,
}

const fn redacted_level_field(path: &'static str) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Redacted, below: FieldRewrite::Removed }
}

const fn full_level_field(path: &'static str) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Full, below: FieldRewrite::Removed }
}

const fn rewritten_field(path: &'static str, below: FieldRewrite) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Redacted, below }
}

/// Returns the fields of event type `kind` that are above `metadata`, or `None` if the type is not registered.
#[must_use]
pub fn sensitive_fields(kind: &str) -> Option<&'static [AnnotatedField]> {
    let at = TYPES.binary_search_by(|(registered, _)| (*registered).cmp(kind)).ok()?;
    TYPES.get(at).map(|(_, fields)| *fields)
}

/// Returns the registered event types in sorted order.
pub fn registered_types() -> impl Iterator<Item = &'static str> {
    TYPES.iter().map(|(kind, _)| *kind)
}

static TYPES: &[(&str, &[AnnotatedField])] = &[
    ("agent.health", &[redacted_level_field("detail")]),
    ("agent.heartbeat", &[]),
    ("agent.idle", &[]),
    ("agent.presence", &[]),
    ("assessment.evaluation.recorded", &[redacted_level_field("gen_ai.evaluation.explanation")]),
    ("assessment.feedback.received", &[redacted_level_field("comment"), redacted_level_field("correction")]),
    ("assessment.guardrail.recorded", &[redacted_level_field("guardrail.explanation")]),
    (
        "attention.answered",
        &[redacted_level_field("answer.text"), rewritten_field("answer.values", FieldRewrite::Values)],
    ),
    (
        "attention.requested",
        &[
            full_level_field("context"),
            rewritten_field("prompt", FieldRewrite::Prompt),
            rewritten_field("options[].label", FieldRewrite::Label),
            rewritten_field("fields[].label", FieldRewrite::Label),
            rewritten_field("fields[].choices[].label", FieldRewrite::Label),
        ],
    ),
    ("attention.resolved", &[]),
    ("attention.routed", &[]),
    ("attention.timeout", &[]),
    ("control.accepted", &[]),
    (
        "control.attention.respond",
        &[redacted_level_field("answer.text"), rewritten_field("answer.values", FieldRewrite::Values)],
    ),
    ("control.cancel", &[redacted_level_field("reason")]),
    ("control.pause", &[]),
    ("control.rejected", &[redacted_level_field("detail")]),
    ("control.resume", &[]),
    ("delegation.subagent.started", &[]),
    ("delegation.subagent.stopped", &[]),
    ("error.raised", &[redacted_level_field("error.message")]),
    ("progress.artifact.produced", &[redacted_level_field("artifact.name"), redacted_level_field("artifact.uri")]),
    ("progress.status", &[redacted_level_field("message")]),
    ("progress.task.completed", &[redacted_level_field("task.title")]),
    ("progress.task.planned", &[redacted_level_field("task.title")]),
    (
        "resource.citation.recorded",
        &[
            redacted_level_field("citations[].source.uri"),
            redacted_level_field("citations[].source.title"),
            redacted_level_field("citations[].cited_text_redacted"),
            full_level_field("citations[].cited_text"),
        ],
    ),
    ("resource.retrieval.requested", &[redacted_level_field("query")]),
    (
        "resource.retrieval.reranked",
        &[
            redacted_level_field("query"),
            redacted_level_field("input_documents[].content_redacted"),
            full_level_field("input_documents[].content"),
            redacted_level_field("output_documents[].content_redacted"),
            full_level_field("output_documents[].content"),
        ],
    ),
    (
        "resource.retrieval.returned",
        &[redacted_level_field("documents[].content_redacted"), full_level_field("documents[].content")],
    ),
    ("run.cancelled", &[redacted_level_field("reason")]),
    ("run.failed", &[redacted_level_field("error.message")]),
    ("run.finished", &[redacted_level_field("summary")]),
    ("run.started", &[redacted_level_field("prompt")]),
    ("run.step.finished", &[]),
    ("run.step.started", &[redacted_level_field("name")]),
    ("session.compacted", &[]),
    ("session.ended", &[]),
    ("session.started", &[redacted_level_field("label"), redacted_level_field("cwd")]),
    ("state.delta", &[redacted_level_field("delta")]),
    ("state.snapshot", &[redacted_level_field("state")]),
    ("tool.completed", &[redacted_level_field("result_redacted"), full_level_field("result")]),
    ("tool.denied", &[]),
    ("tool.failed", &[redacted_level_field("error.message")]),
    ("tool.requested", &[redacted_level_field("args_redacted"), full_level_field("args")]),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registered_types_are_sorted_and_all_found() {
        assert!(TYPES.is_sorted_by(|(a, _), (b, _)| a < b));
        for kind in registered_types() {
            assert!(sensitive_fields(kind).is_some(), "{kind}");
        }
        assert_eq!(sensitive_fields("x.acme.session.blob"), None);
    }

    #[test]
    fn no_annotated_path_is_nested_in_another() {
        for (kind, fields) in TYPES {
            for (a, b) in fields.iter().flat_map(|a| fields.iter().map(move |b| (a, b))) {
                let beyond = a.path.strip_prefix(b.path);
                assert!(
                    beyond
                        .is_none_or(|beyond| (beyond.is_empty() && a == b)
                            || !beyond.starts_with(['.', '[']) && !beyond.is_empty()),
                    "{kind}: {} in {}",
                    a.path,
                    b.path
                );
            }
        }
    }
}
