//! Reads the system's table of processes: from `/proc` on Linux, and from `ps` on other systems.

use std::path::PathBuf;
use std::process::Command;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::base::time::whole_ms;
use crate::ops::clock::now_ms;
use crate::ops::platform::{is_linux, read_proc};

/// Identifies a process even after its id has been reused or the machine has rebooted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProcessIdentity {
    pub(super) pid: u32,
    /// The start time, as the boot id and clock ticks since then, or as `ps` prints it.
    started: String,
}

impl ProcessIdentity {
    /// Returns the start time in Unix milliseconds.
    pub(super) fn start_time_ms(&self) -> Option<u64> {
        const MONTHS: &str = "JanFebMarAprMayJunJulAugSepOctNovDec";

        match self.started.split(' ').collect::<Vec<_>>()[..] {
            // A tick is a hundredth of a second, and the uptime has two decimals.
            [_boot, ticks] => {
                let uptime: u64 = read_proc("uptime")?.split(' ').next()?.replace('.', "").parse().ok()?;
                now_ms().checked_sub(uptime.checked_sub(ticks.parse().ok()?)? * 10)
            }
            [_weekday, month, day, time, year] => {
                let date = format!("{year}-{:02}-{day:0>2}T{time}Z", MONTHS.find(month)? / 3 + 1);
                humantime::parse_rfc3339(&date).ok()?.duration_since(UNIX_EPOCH).ok().map(whole_ms)
            }
            _ => None,
        }
    }

    pub(super) fn has_exited(&self) -> bool {
        if is_linux() {
            return read_stat(self.pid).is_none_or(|stat| stat.identity != *self);
        }
        // A failure to run `ps` says nothing about the process.
        run_ps(&["-p", &self.pid.to_string()]).is_ok_and(|found| found.iter().all(|entry| entry.identity != *self))
    }
}

/// A process that has not exited.
pub(super) struct ProcessEntry {
    pub(super) identity: ProcessIdentity,
    pub(super) parent: u32,
    pub(super) arguments: Vec<String>,
    /// The controlling terminal, unless the process is known to read its input from elsewhere.
    pub(super) terminal: Option<PathBuf>,
}

impl ProcessEntry {
    pub(super) fn has_argument(&self, word: &str) -> bool {
        self.arguments.iter().any(|argument| argument == word)
    }
}

/// Returns the process with this id.
pub(super) fn read_process(pid: u32) -> Option<ProcessEntry> {
    if is_linux() {
        read_stat(pid).map(add_arguments_and_check_terminal)
    } else {
        run_ps(&["-p", &pid.to_string()]).ok()?.pop()
    }
}

/// Returns this user's processes that read a terminal.
pub(super) fn terminal_processes() -> Vec<ProcessEntry> {
    let has_terminal = |entry: &ProcessEntry| entry.terminal.is_some();
    if !is_linux() {
        return run_ps(&["-x"]).unwrap_or_default().into_iter().filter(has_terminal).collect();
    }
    let user_of = |process: &str| {
        let status = read_proc(&format!("{process}/status"))?;
        status.lines().find(|line| line.starts_with("Uid:")).map(str::to_owned)
    };
    let user = user_of("self");
    let own = read_all_stats().filter(|entry| has_terminal(entry) && user_of(&entry.identity.pid.to_string()) == user);
    own.map(add_arguments_and_check_terminal).filter(has_terminal).collect()
}

/// Returns the children of a process.
pub(super) fn children(parent: u32) -> Vec<ProcessEntry> {
    let is_child = |entry: &ProcessEntry| entry.parent == parent;
    if !is_linux() {
        return run_ps(&["-x"]).unwrap_or_default().into_iter().filter(is_child).collect();
    }
    read_all_stats().filter(is_child).map(add_arguments_and_check_terminal).collect()
}

fn read_all_stats() -> impl Iterator<Item = ProcessEntry> {
    let files = fs::read_dir("/proc").into_iter().flatten().flatten();
    files.filter_map(|file| read_stat(file.file_name().to_str()?.parse().ok()?))
}

/// Reads `/proc/PID/stat`, which has everything but the arguments.
fn read_stat(pid: u32) -> Option<ProcessEntry> {
    let stat = read_proc(&format!("{pid}/stat"))?;
    // The fields follow the program's name, which may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let state = *fields.first()?;
    let parent = fields.get(1)?;
    let device = fields.get(4)?;
    let ticks = fields.get(19)?;
    if state == "Z" {
        return None;
    }
    let boot = read_proc("sys/kernel/random/boot_id").unwrap_or_default();
    let device: i32 = device.parse().ok()?;
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xfff00);
    let terminal = match (major, minor) {
        (136, number) => Some(format!("/dev/pts/{number}").into()),
        (4, number @ ..64) => Some(format!("/dev/tty{number}").into()),
        _ => None,
    };
    let identity = ProcessIdentity { pid, started: format!("{} {ticks}", boot.trim()) };
    Some(ProcessEntry { identity, parent: parent.parse().ok()?, arguments: Vec::new(), terminal })
}

/// Adds the arguments to the result of [`read_stat`], and removes a terminal that is not the standard input.
fn add_arguments_and_check_terminal(mut entry: ProcessEntry) -> ProcessEntry {
    let pid = entry.identity.pid;
    let command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    entry.arguments = String::from_utf8_lossy(&command_line).split('\0').map(str::to_owned).collect();
    // An editor that was started from a shell passes that terminal on to its agent.
    if let Ok(input) = fs::read_link(format!("/proc/{pid}/fd/0")) {
        entry.terminal.take_if(|terminal| *terminal != input && input.as_os_str() != "/dev/tty");
    }
    entry
}

/// Returns the processes that `ps` lists for the flags in `selection`.
fn run_ps(selection: &[&str]) -> io::Result<Vec<ProcessEntry>> {
    let mut ps = Command::new("/bin/ps");
    ps.args(selection).arg("-ww").env("LC_ALL", "C").env("TZ", "UTC0");
    for column in ["pid=", "ppid=", "state=", "tty=", "lstart=", "args="] {
        ps.args(["-o", column]);
    }
    Ok(String::from_utf8_lossy(&ps.output()?.stdout).lines().filter_map(parse_ps_line).collect())
}

fn parse_ps_line(line: &str) -> Option<ProcessEntry> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let ([pid, parent, state, terminal, started @ ..], arguments) = words.split_first_chunk::<9>()?;
    if state.starts_with('Z') {
        return None;
    }
    Some(ProcessEntry {
        identity: ProcessIdentity { pid: pid.parse().ok()?, started: started.join(" ") },
        parent: parent.parse().ok()?,
        arguments: arguments.iter().map(|word| (*word).to_owned()).collect(),
        terminal: (!terminal.starts_with(['?', '-'])).then(|| format!("/dev/{terminal}").into()),
    })
}
