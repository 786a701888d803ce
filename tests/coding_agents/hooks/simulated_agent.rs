//! A shell that has an agent's name and runs its hooks, for the tests that depend on the agent's process.

use std::fs::File;
use std::os::unix::fs::symlink;

use super::*;
use crate::agents::set_terminal_idle;

/// Runs each line of the pipe `commands` in a shell of its own, as an agent runs a hook.
const SCRIPT: &str = r#"while read -r -u 3 line; do /bin/sh -c "$line" & done 3< commands"#;

pub(super) enum AgentInput {
    Terminal,
    /// The agent has a controlling terminal but does not read it, like an editor that was started from a shell.
    Elsewhere,
    /// The agent is Codex's daemon. Every other `codex` of the same [`HookFixture`] is one of its clients.
    Clients,
    /// The agent reads its terminal, and has these arguments.
    TerminalWith(&'static str),
    /// The agent reads its terminal, and has this title in place of its name.
    TerminalAs(&'static str),
}

pub(super) struct SimulatedAgent {
    terminal: Child,
    commands: File,
    directory: PathBuf,
    /// The hook's command line.
    hook: String,
}

/// A hook that a simulated agent has started. Holds the path of its files, without the extension.
pub(super) struct SimulatedHook(PathBuf);

impl SimulatedAgent {
    /// Starts the agent `program`. `variables` are assignments for the shell that runs each hook.
    pub(super) fn start(setup: &HookFixture, program: &str, input: &AgentInput, variables: &str) -> Self {
        crate::support::require::installed_programs(&["bash", "script", "setsid", "ps"]);
        let directory = scratch_directory("agent");
        fs::create_dir_all(directory.join(program).parent().unwrap()).unwrap();
        symlink("/bin/bash", directory.join(program)).unwrap();
        fs::write(directory.join("script"), SCRIPT).unwrap();
        assert!(Command::new("mkfifo").arg(directory.join("commands")).status().unwrap().success());
        let arguments = match input {
            AgentInput::Terminal | AgentInput::TerminalAs(_) => "",
            AgentInput::TerminalWith(arguments) => arguments,
            AgentInput::Elsewhere => "< /dev/null",
            AgentInput::Clients => "app-server --listen unix:// < /dev/null",
        };
        let line = match input {
            AgentInput::TerminalAs(title) => format!("tty > terminal; exec bash -c 'exec -a \"{title}\" bash script'"),
            _ => format!("tty > terminal; exec ./{program} script {arguments}"),
        };
        let mut script = setup.home.command_in_home("script");
        script.args(["-qfec", &line, "/dev/null"]).current_dir(&directory).env("AEP_TOKEN", TOKEN);
        let terminal = script.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let commands = File::options().write(true).open(directory.join("commands")).unwrap();
        let relay = env!("CARGO_BIN_EXE_aep-relay");
        let url = setup.relay.address();
        let hook = format!("{variables} setsid -w '{relay}' hook {} --url=http://{url} {PATIENT}", setup.agent);
        Self { terminal, commands, directory, hook }
    }

    pub(super) fn start_hook(&mut self, input: &Value, flags: &str) -> SimulatedHook {
        let name = fs::read_dir(&self.directory).unwrap().count().to_string();
        fs::write(self.directory.join(&name), input.to_string()).unwrap();
        let line = format!("{} {flags} < {name} > {name}.part 2>&1; mv {name}.part {name}.out", self.hook);
        writeln!(self.commands, "{line}").unwrap();
        SimulatedHook(self.directory.join(name))
    }

    /// Runs a hook that must print nothing.
    pub(super) fn run_hook(&mut self, input: &Value) {
        assert_eq!(self.start_hook(input, "").wait_for_output(), "");
    }

    /// Types a line, and waits until the agent has read it.
    pub(super) fn press_key(&mut self) {
        let done = self.directory.join(format!("key{}", fs::read_dir(&self.directory).unwrap().count()));
        writeln!(self.terminal.stdin.as_mut().unwrap()).unwrap();
        // The hooks take a child process for an approved command, unless it looks like a hook.
        let read = format!("read -r line < \"$(cat terminal)\"; touch '{}' # hook codex .", done.display());
        writeln!(self.commands, "{read}").unwrap();
        wait_until("the agent has read the key", || done.exists());
    }

    /// Runs a command for this many seconds.
    pub(super) fn run_command_for_seconds(&mut self, seconds: u32) {
        let done = self.directory.join(format!("command{}", fs::read_dir(&self.directory).unwrap().count()));
        writeln!(self.commands, "sleep {seconds}; touch '{}'", done.display()).unwrap();
        wait_until("the command has ended", || done.exists());
    }

    /// Starts a command that runs until the terminal is closed.
    pub(super) fn start_endless_command(&mut self) {
        let started = self.directory.join(format!("command{}", fs::read_dir(&self.directory).unwrap().count()));
        writeln!(self.commands, "touch '{}'; while kill -0 $PPID; do sleep 1; done", started.display()).unwrap();
        wait_until("the command has started", || started.exists());
    }

    pub(super) fn set_terminal_idle_seconds(&self, seconds: u32) {
        set_terminal_idle(&self.directory.join("terminal"), seconds);
    }
}

impl Drop for SimulatedAgent {
    /// Closes the terminal.
    fn drop(&mut self) {
        let _ = self.terminal.kill();
        let _ = self.terminal.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl SimulatedHook {
    /// Waits for the hook, and returns what it has written to standard output and standard error.
    pub(super) fn wait_for_output(self) -> String {
        let output = self.0.with_extension("out");
        wait_until("the hook has exited", || output.exists());
        fs::read_to_string(output).unwrap()
    }

    #[track_caller]
    pub(super) fn expect_no_decision(self, explanation: &str) {
        let output = self.wait_for_output();
        assert!(output.contains(explanation) && !output.contains("hookSpecificOutput"), "{output}");
    }
}
