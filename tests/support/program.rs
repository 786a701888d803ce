//! Finds, runs and signals other programs.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Finds the first of these programs that is on the search path.
pub fn find(names: &[&str]) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let directories: Vec<PathBuf> = std::env::split_paths(&path).collect();
    names
        .iter()
        .flat_map(|name| directories.iter().map(move |directory| directory.join(name)))
        .find(|file| file.is_file())
}

/// Finds a program, or skips the current test. Also searches `/usr/sbin`, where Debian installs servers.
#[track_caller]
pub fn find_or_skip(name: &str) -> Option<PathBuf> {
    let found = find(&[name]).or_else(|| Some(Path::new("/usr/sbin").join(name)).filter(|path| path.is_file()));
    if found.is_none() {
        skip(name);
    }
    found
}

/// Skips the current test because a program is missing, and names the Debian package that has it.
#[track_caller]
pub fn skip(program: &str) {
    let package = match program {
        "promtool" => "prometheus",
        "libfaketime" => "faketime",
        "script" => "bsdutils",
        "chromedriver" => "chromium-driver",
        "node" => "nodejs",
        other => other,
    };
    super::skip(program, &format!("apt install {package}"));
}

/// Runs a command that must succeed. Returns its standard output, followed by its standard error.
#[track_caller]
pub fn expect_success(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");
    printed
}

/// Returns the message of an `aep-relay` command that failed with status 1 and printed only one line.
#[track_caller]
pub fn error_line(arguments: &[&str], output: Output) -> String {
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0), "{arguments:?}: {output:?}");
    let line = String::from_utf8(output.stderr).unwrap();
    assert!(line.ends_with('\n') && line.lines().count() == 1, "{line:?}");
    line.strip_prefix("aep-relay: ").expect("the line should name the program").trim_end().to_owned()
}

/// Sends a signal by name, such as `TERM`. Uses the shell's `kill`, which every machine has.
#[track_caller]
pub fn signal(pid: u32, name: &str) {
    let status = Command::new("sh").arg("-c").arg(format!("kill -{name} {pid}")).status();
    assert!(status.expect("a shell").success(), "the signal could not be sent");
}
