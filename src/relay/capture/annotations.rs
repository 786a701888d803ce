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
    pub below: Below,
}

/// How a field is rewritten below its minimum capture level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Below {
    /// The field is removed.
    Removed,
    /// The value is replaced by a sentence built from the event's agent, the sibling `kind` and the subject.
    Prompt,
    /// The value is replaced by the sibling `id`.
    Label,
    /// Only the object's numbers and booleans are kept.
    Values,
}

const fn redacted(path: &'static str) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Redacted, below: Below::Removed }
}

const fn full(path: &'static str) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Full, below: Below::Removed }
}

const fn lowered(path: &'static str, below: Below) -> AnnotatedField {
    AnnotatedField { path, minimum: Capture::Redacted, below }
}

/// Returns the fields of event type `kind` that are above `metadata`, or `None` if the type is not registered.
#[must_use]
pub fn fields(kind: &str) -> Option<&'static [AnnotatedField]> {
    let at = TYPES.binary_search_by(|(registered, _)| (*registered).cmp(kind)).ok()?;
    TYPES.get(at).map(|(_, fields)| *fields)
}

/// Returns the registered event types in sorted order.
pub fn registered_types() -> impl Iterator<Item = &'static str> {
    TYPES.iter().map(|(kind, _)| *kind)
}

static TYPES: &[(&str, &[AnnotatedField])] = &[
    ("agent.health", &[redacted("detail")]),
    ("agent.heartbeat", &[]),
    ("agent.idle", &[]),
    ("agent.presence", &[]),
    ("assessment.evaluation.recorded", &[redacted("gen_ai.evaluation.explanation")]),
    ("assessment.feedback.received", &[redacted("comment"), redacted("correction")]),
    ("assessment.guardrail.recorded", &[redacted("guardrail.explanation")]),
    ("attention.answered", &[redacted("answer.text"), lowered("answer.values", Below::Values)]),
    (
        "attention.requested",
        &[
            full("context"),
            lowered("prompt", Below::Prompt),
            lowered("options[].label", Below::Label),
            lowered("fields[].label", Below::Label),
            lowered("fields[].choices[].label", Below::Label),
        ],
    ),
    ("attention.resolved", &[]),
    ("attention.routed", &[]),
    ("attention.timeout", &[]),
    ("control.accepted", &[]),
    ("control.attention.respond", &[redacted("answer.text"), lowered("answer.values", Below::Values)]),
    ("control.cancel", &[redacted("reason")]),
    ("control.pause", &[]),
    ("control.rejected", &[redacted("detail")]),
    ("control.resume", &[]),
    ("delegation.subagent.started", &[]),
    ("delegation.subagent.stopped", &[]),
    ("error.raised", &[redacted("error.message")]),
    ("progress.artifact.produced", &[redacted("artifact.name"), redacted("artifact.uri")]),
    ("progress.status", &[redacted("message")]),
    ("progress.task.completed", &[redacted("task.title")]),
    ("progress.task.planned", &[redacted("task.title")]),
    (
        "resource.citation.recorded",
        &[
            redacted("citations[].source.uri"),
            redacted("citations[].source.title"),
            redacted("citations[].cited_text_redacted"),
            full("citations[].cited_text"),
        ],
    ),
    ("resource.retrieval.requested", &[redacted("query")]),
    (
        "resource.retrieval.reranked",
        &[
            redacted("query"),
            redacted("input_documents[].content_redacted"),
            full("input_documents[].content"),
            redacted("output_documents[].content_redacted"),
            full("output_documents[].content"),
        ],
    ),
    ("resource.retrieval.returned", &[redacted("documents[].content_redacted"), full("documents[].content")]),
    ("run.cancelled", &[redacted("reason")]),
    ("run.failed", &[redacted("error.message")]),
    ("run.finished", &[redacted("summary")]),
    ("run.started", &[redacted("prompt")]),
    ("run.step.finished", &[]),
    ("run.step.started", &[redacted("name")]),
    ("session.compacted", &[]),
    ("session.ended", &[]),
    ("session.started", &[redacted("label"), redacted("cwd")]),
    ("state.delta", &[redacted("delta")]),
    ("state.snapshot", &[redacted("state")]),
    ("tool.completed", &[redacted("result_redacted"), full("result")]),
    ("tool.denied", &[]),
    ("tool.failed", &[redacted("error.message")]),
    ("tool.requested", &[redacted("args_redacted"), full("args")]),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_ascend_so_that_each_is_found() {
        assert!(TYPES.is_sorted_by(|(a, _), (b, _)| a < b));
        for kind in registered_types() {
            assert!(fields(kind).is_some(), "{kind}");
        }
        assert_eq!(fields("x.acme.session.blob"), None);
    }

    #[test]
    fn no_path_lies_inside_another() {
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
