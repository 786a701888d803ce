//! The manual's `docs/examples/chat/agent.py` shows its users no exception's text.

use std::process::Command;

use crate::support::program::expect_success;
use crate::support::require;

#[test]
#[ignore = "needs Python"]
fn errors_of_the_provider_and_of_tools_reach_only_the_log() {
    let python = require::python_with_modules(&["fastapi", "httpx", "pydantic_ai"]);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/interop/chat_agent.py");
    expect_success(Command::new(python).args(["-B", script]));
}
