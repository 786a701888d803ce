//! The sensitive payload fields of each registered event type (docs/reference/protocol-activity.md §5).
//!
//! A path joins member names with dots; `[]` means each item of an array. Unlisted fields are of level `metadata`. An
//! unlisted type loses its whole payload when its label is lowered, unless it has an allow-list (`allowed_fields.rs`).
//!
//! Invariants: the types are sorted, and no path of a type is nested in another.

use crate::relay::event::Capture;

/// A field whose level is above `metadata`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AnnotatedField {
    /// The field's path in `data`.
    pub path: &'static str,
    /// The lowest level at which the field is delivered unchanged.
    pub(crate) minimum: Capture,
    /// How the field is rewritten below that level.
    pub below: FieldRewrite,
}

/// How a field is rewritten below its minimum capture level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldRewrite {
    /// The field is removed.
    Removed,
    /// The value is replaced by a sentence built from the event's agent, the sibling `kind` and the subject.
    Prompt,
    /// The value is replaced by the sibling `id`.
    Label,
    /// Only the object's numbers and booleans are kept.
    Values,
}

const fn field_removed_below_redacted(path: &'static str) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Redacted, below: FieldRewrite::Removed }
}

const fn field_removed_below_full(path: &'static str) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Full, below: FieldRewrite::Removed }
}

const fn field_rewritten_below_redacted(path: &'static str, below: FieldRewrite) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Redacted, below }
}

/// Returns the fields of event type `kind` that are above `metadata`, or `None` if the type is not registered.
#[must_use]
pub(crate) fn sensitive_fields(kind: &str) -> Option<&'static [AnnotatedField]> {
    let at = TYPES.binary_search_by(|(registered, _)| (*registered).cmp(kind)).ok()?;
    TYPES.get(at).map(|(_, fields)| *fields)
}

pub(in crate::relay) static TYPES: &[(&str, &[AnnotatedField])] = &[
    ("agent.health", &[field_removed_below_redacted("detail")]),
    ("agent.heartbeat", &[]),
    ("agent.idle", &[]),
    ("agent.presence", &[]),
    ("assessment.evaluation.recorded", &[field_removed_below_redacted("gen_ai.evaluation.explanation")]),
    (
        "assessment.feedback.received",
        &[field_removed_below_redacted("comment"), field_removed_below_redacted("correction")],
    ),
    ("assessment.guardrail.recorded", &[field_removed_below_redacted("guardrail.explanation")]),
    (
        "attention.answered",
        &[
            field_removed_below_redacted("answer.text"),
            field_rewritten_below_redacted("answer.values", FieldRewrite::Values),
        ],
    ),
    (
        "attention.requested",
        &[
            field_removed_below_full("context"),
            field_rewritten_below_redacted("prompt", FieldRewrite::Prompt),
            field_rewritten_below_redacted("options[].label", FieldRewrite::Label),
            field_rewritten_below_redacted("fields[].label", FieldRewrite::Label),
            field_rewritten_below_redacted("fields[].choices[].label", FieldRewrite::Label),
        ],
    ),
    ("attention.resolved", &[]),
    ("attention.routed", &[]),
    ("attention.timeout", &[]),
    ("control.accepted", &[]),
    (
        "control.attention.respond",
        &[
            field_removed_below_redacted("answer.text"),
            field_rewritten_below_redacted("answer.values", FieldRewrite::Values),
        ],
    ),
    ("control.cancel", &[field_removed_below_redacted("reason")]),
    ("control.pause", &[]),
    ("control.rejected", &[field_removed_below_redacted("detail")]),
    ("control.resume", &[]),
    ("delegation.subagent.started", &[]),
    ("delegation.subagent.stopped", &[]),
    ("error.raised", &[field_removed_below_redacted("error.message")]),
    (
        "progress.artifact.produced",
        &[field_removed_below_redacted("artifact.name"), field_removed_below_redacted("artifact.uri")],
    ),
    ("progress.status", &[field_removed_below_redacted("message")]),
    ("progress.task.completed", &[field_removed_below_redacted("task.title")]),
    ("progress.task.planned", &[field_removed_below_redacted("task.title")]),
    (
        "resource.citation.recorded",
        &[
            field_removed_below_redacted("citations[].source.uri"),
            field_removed_below_redacted("citations[].source.title"),
            field_removed_below_redacted("citations[].cited_text_redacted"),
            field_removed_below_full("citations[].cited_text"),
        ],
    ),
    ("resource.retrieval.requested", &[field_removed_below_redacted("query")]),
    (
        "resource.retrieval.reranked",
        &[
            field_removed_below_redacted("query"),
            field_removed_below_redacted("input_documents[].content_redacted"),
            field_removed_below_full("input_documents[].content"),
            field_removed_below_redacted("output_documents[].content_redacted"),
            field_removed_below_full("output_documents[].content"),
        ],
    ),
    (
        "resource.retrieval.returned",
        &[
            field_removed_below_redacted("documents[].content_redacted"),
            field_removed_below_full("documents[].content"),
        ],
    ),
    ("run.cancelled", &[field_removed_below_redacted("reason")]),
    ("run.failed", &[field_removed_below_redacted("error.message")]),
    ("run.finished", &[field_removed_below_redacted("summary")]),
    ("run.started", &[field_removed_below_redacted("prompt")]),
    ("run.step.finished", &[]),
    ("run.step.started", &[field_removed_below_redacted("name")]),
    ("session.compacted", &[]),
    ("session.ended", &[]),
    ("session.started", &[field_removed_below_redacted("label"), field_removed_below_redacted("cwd")]),
    ("state.delta", &[field_removed_below_redacted("delta")]),
    ("state.snapshot", &[field_removed_below_redacted("state")]),
    ("tool.completed", &[field_removed_below_redacted("result_redacted"), field_removed_below_full("result")]),
    ("tool.denied", &[]),
    ("tool.failed", &[field_removed_below_redacted("error.message")]),
    ("tool.requested", &[field_removed_below_redacted("args_redacted"), field_removed_below_full("args")]),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registered_types_are_sorted_and_all_found() {
        assert!(TYPES.is_sorted_by(|(a, _), (b, _)| a < b));
        for (kind, _) in TYPES {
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
