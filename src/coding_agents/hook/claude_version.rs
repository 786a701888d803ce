//! Decides whether Claude Code's settings may have the `Interrupt` hook.
//!
//! An old Claude Code ignores a whole settings file that names an unknown hook, including the user's permission rules.
//! Every `claude` in `PATH` must accept the hook. If a version is unknown and none is too old, the hook is
//! neither added nor removed.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use crate::cli::CodingAgent;
use crate::client::installation::find_programs_in_path;

/// The first version that skips an unknown hook.
const VERSION_MIN: [u32; 3] = [2, 1, 101];
/// After this time without output, the version is unknown.
const TIMEOUT: Duration = Duration::from_secs(5);
const OUTPUT_BYTES_MAX: u64 = 256;

pub(super) const NO_INTERRUPT_HOOK: &str = "claude-code gets no Interrupt hook, because not every `claude` in PATH \
    (`which -a claude`) shows version 2.1.101 or later. After Esc, a run can stay open until the next prompt.";

/// The version of each `claude` in `PATH`. They run in parallel, so [`TIMEOUT`] limits the total wait.
static VERSIONS: LazyLock<Vec<Option<[u32; 3]>>> = LazyLock::new(|| {
    let readers = Vec::from_iter(find_programs_in_path("claude").into_iter().filter_map(|path| {
        let mut claude = Command::new(path);
        let child = claude.arg("--version").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        child.ok().map(|child| thread::spawn(|| read_version(child)))
    }));
    readers.into_iter().map(|reader| reader.join().ok()?).collect()
});

/// Returns whether only some versions of an agent accept this hook.
pub(in crate::coding_agents) fn depends_on_version(agent: CodingAgent, hook: &str) -> bool {
    agent == CodingAgent::ClaudeCode && hook == "Interrupt"
}

/// Returns whether an agent's settings may have this hook. For an unknown version, that is whether it `is_installed`.
pub(in crate::coding_agents) fn may_have(agent: CodingAgent, hook: &str, is_installed: bool) -> bool {
    let accepts = |version: &Option<_>| version.map_or(is_installed, |version| version >= VERSION_MIN);
    !depends_on_version(agent, hook) || VERSIONS.iter().map(accepts).min().unwrap_or(is_installed)
}

/// Reads the output of `claude --version`, which is a line such as `2.1.101 (Claude Code)`.
fn read_version(mut child: Child) -> Option<[u32; 3]> {
    let output = BufReader::new(child.stdout.take()?.take(OUTPUT_BYTES_MAX));
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || sender.send(output.lines().next()));

    let line = receiver.recv_timeout(TIMEOUT);
    let _already_ended = child.kill().and_then(|()| child.wait());
    let line = line.ok()??.ok()?;
    let numbers = line.split_whitespace().next()?.split('.').map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()
}
