//! Asks Codex whether it runs our hooks. It skips untrusted hooks, and `codex exec` does so silently.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use serde::Deserialize;

const TIMEOUT: Duration = Duration::from_secs(20);
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
const INITIALIZE: &str = r#"{"id":1,"method":"initialize","params":{"clientInfo":{"name":"aep-relay","version":"1"}}}"#;
const LIST_HOOKS: &str = r#"{"id":2,"method":"hooks/list","params":{"cwds":["/"]}}"#;

#[derive(Deserialize)]
struct CodexResponse {
    id: u8,
    result: Option<CodexResult>,
}

#[derive(Deserialize)]
struct CodexResult {
    #[serde(default)]
    data: Vec<CodexDirectory>,
}

#[derive(Deserialize)]
struct CodexDirectory {
    hooks: Vec<CodexHook>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CodexHook {
    command: Option<String>,
    enabled: bool,
    trust_status: String,
}

/// Returns whether Codex runs all of our hooks, or `None` if it does not say.
pub(super) fn codex_runs_all_our_hooks(program: &Path, codex_home: &Path) -> Option<bool> {
    let mut server = Command::new(program);
    server
        .arg("app-server")
        .env("CODEX_HOME", codex_home)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut server = server.spawn().ok()?;
    let (mut input, output) = server.stdin.take().zip(server.stdout.take())?;

    let (sender, listed) = mpsc::channel();
    thread::spawn(move || {
        let lines = BufReader::new(output.take(OUTPUT_BYTES_MAX)).lines().map_while(Result::ok);
        let mut responses =
            lines.filter_map(|line| simd_json::from_slice::<CodexResponse>(&mut line.into_bytes()).ok());
        let mut call = |id, request| {
            writeln!(input, "{request}").ok()?;
            responses.find(|response| response.id == id)?.result
        };
        sender.send(call(1, INITIALIZE).and_then(|_| call(2, LIST_HOOKS)))
    });

    let listed = listed.recv_timeout(TIMEOUT);
    // The server also ends by itself when its input closes.
    let _already_ended = server.kill().and_then(|()| server.wait());

    let hooks = listed.ok()??.data.into_iter().flat_map(|directory| directory.hooks);
    let is_ours = |command: &str| command.contains("aep-relay") && command.contains(" hook codex ");
    let ours: Vec<CodexHook> = hooks.filter(|hook| hook.command.as_deref().is_some_and(is_ours)).collect();
    let runs = |hook: &CodexHook| hook.enabled && matches!(hook.trust_status.as_str(), "trusted" | "managed");
    Some(!ours.is_empty() && ours.iter().all(runs))
}
