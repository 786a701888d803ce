//! The fixed scripts of the simulated agents.

/// An event's type, severity and `data`.
pub(super) type ScriptedEvent = (&'static str, &'static str, &'static str);

/// Each agent's name, the `data` of its `session.started`, and the events of one run. A run waits for an answer after
/// `attention.requested`.
pub(super) const AGENTS: [(&str, &str, &[ScriptedEvent]); 3] = [
    ("coder", r#"{"label":"shop (main)","cwd":"~/shop","client":{"name":"aep-relay demo (simulated)"}}"#, CODER),
    ("tester", r#"{"label":"Fix the failing test","client":{"name":"aep-relay demo (simulated)"}}"#, TESTER),
    (
        "researcher",
        r#"{"label":"Compare retry strategies","client":{"name":"aep-relay demo (simulated)"}}"#,
        RESEARCHER,
    ),
];

const CODER: &[ScriptedEvent] = &[
    ("run.started", "info", r#"{"trigger":"user","prompt":"Simulated task: clean the build directory"}"#),
    ("tool.requested", "info", r#"{"tool":{"name":"Bash"},"args":{"command":"rm -rf build"}}"#),
    (
        "attention.requested",
        "notice",
        r#"{"kind":"permission","command_range":[29,41],
            "prompt":"Permission requested: Bash — rm -rf build (Simulated: nothing will be run)\nWorking directory: ~/shop\nGit branch: main",
            "options":[{"id":"allow","label":"Allow"},{"id":"deny","label":"Deny"}],"respond_via":["control"]}"#,
    ),
];

/// The rest of the coder's run for each option of its question.
pub(super) const REACTIONS: [(&str, &[ScriptedEvent]); 2] = [("allow", ALLOWED), ("deny", DENIED)];

const ALLOWED: &[ScriptedEvent] = &[
    ("tool.completed", "info", r#"{"tool":{"name":"Bash"},"status":"success"}"#),
    ("progress.status", "info", r#"{"message":"You allowed the command. The simulated build directory is gone."}"#),
    ("run.finished", "info", "{}"),
];

const DENIED: &[ScriptedEvent] = &[
    ("tool.denied", "warning", r#"{"tool":{"name":"Bash"},"by":"runtime"}"#),
    ("progress.status", "info", r#"{"message":"You denied the command. The simulated build directory stays."}"#),
    ("run.finished", "info", "{}"),
];

const TESTER: &[ScriptedEvent] = &[
    ("run.started", "info", r#"{"trigger":"schedule","prompt":"Simulated task: fix the failing test"}"#),
    ("tool.requested", "info", r#"{"tool":{"name":"Bash"},"args":{"command":"cargo test"}}"#),
    ("tool.failed", "error", r#"{"tool":{"name":"Bash"},"error":{"message":"1 of 48 simulated tests failed"}}"#),
    ("progress.status", "info", r#"{"message":"Fixing an off-by-one error in the parser","percent":50}"#),
    ("tool.requested", "info", r#"{"tool":{"name":"Edit"},"args":{"file_path":"src/parser.rs"}}"#),
    ("tool.completed", "info", r#"{"tool":{"name":"Edit"},"status":"success"}"#),
    ("tool.requested", "info", r#"{"tool":{"name":"Bash"},"args":{"command":"cargo test"}}"#),
    ("tool.completed", "info", r#"{"tool":{"name":"Bash"},"status":"success"}"#),
    ("run.finished", "info", r#"{"summary":"All 48 simulated tests pass"}"#),
];

const RESEARCHER: &[ScriptedEvent] = &[
    ("run.started", "info", r#"{"trigger":"user","prompt":"Simulated task: compare retry strategies"}"#),
    ("tool.requested", "info", r#"{"tool":{"name":"Search"},"args":{"query":"exponential backoff with jitter"}}"#),
    ("tool.completed", "info", r#"{"tool":{"name":"Search"},"status":"success"}"#),
    ("progress.status", "info", r#"{"message":"Reading the results","percent":40}"#),
    ("progress.status", "info", r#"{"message":"Writing a summary","percent":80}"#),
    ("run.finished", "info", r#"{"summary":"The simulated comparison is ready"}"#),
];
