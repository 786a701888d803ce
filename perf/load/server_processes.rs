//! The processes that `--pid` measures: those that it names and their descendants, each once.
//!
//! A wrapper such as `timeout`, or the master process of nginx, leaves the work to its children.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use super::failure::Failure;
use super::process_stats;

#[derive(Debug, Clone)]
struct Process {
    name: String,
    parent: u32,
    /// The start time in ticks, which distinguishes processes that have had the same id.
    started: u64,
}

/// The server's processes at the start of a run.
#[derive(Debug)]
pub(crate) struct ServerProcesses {
    roots: Vec<u32>,
    processes: BTreeMap<u32, Process>,
    initial_cpu: Duration,
}

impl ServerProcesses {
    /// Finds these processes and their descendants. Fails if one does not exist, or if they cannot be a server.
    pub(crate) fn find(pids: &[u32]) -> Result<Self, Failure> {
        let root = |&pid: &u32| {
            // `/proc` also accepts the id of a thread.
            let running = process_stats::process_of_thread(pid).filter(|pid| read_process(*pid).is_some());
            running.ok_or_else(|| Failure::Usage(format!("--pid: there is no process {pid}")))
        };
        let roots: Vec<u32> = pids.iter().map(root).collect::<Result<_, _>>()?;
        let mut server = Self { processes: read_with_descendants(&roots), roots, initial_cpu: Duration::ZERO };
        server.initial_cpu = process_stats::cpu_time(&server.pids());

        if !pids.is_empty() && server.has_listening_socket() == Some(false) {
            return Err(Failure::Usage(format!(
                "--pid: no server is listening in {}; give the id of the running server, not of a client such as `docker`",
                server.names()
            )));
        }
        Ok(server)
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.keys().copied().collect()
    }

    /// Returns a note that lists the processes, if they include some that `--pid` did not name.
    pub(crate) fn describe_descendants(&self) -> Option<String> {
        let has_descendants = self.processes.keys().any(|pid| !self.roots.contains(pid));
        has_descendants.then(|| format!("--pid includes child processes, so it measured {}", self.names()))
    }

    /// Returns why the CPU time and memory that were read since the start do not describe the server, if they do not.
    pub(crate) fn find_measurement_problem(&self) -> Option<String> {
        let current = read_with_descendants(&self.roots);
        let first_missing = |all: &BTreeMap<u32, Process>, from: &BTreeMap<u32, Process>| {
            let is_missing =
                |(pid, process): &(&u32, &Process)| from.get(pid).is_none_or(|other| other.started != process.started);
            all.iter().find(is_missing).map(describe)
        };

        let problem = if let Some(process) = first_missing(&self.processes, &current) {
            format!("{process} exited")
        } else if let Some(process) = first_missing(&current, &self.processes) {
            format!("{process} started")
        } else if !self.roots.is_empty() && process_stats::cpu_time(&self.pids()) == self.initial_cpu {
            format!("{} used no CPU time", self.names())
        } else {
            return None;
        };
        Some(format!("--pid did not measure the server, because {problem} during the run"))
    }

    fn names(&self) -> String {
        self.processes.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Returns whether any of the processes listens, or `None` if the system does not say, as for another user's.
    fn has_listening_socket(&self) -> Option<bool> {
        for pid in self.processes.keys() {
            let listeners = read_listening_sockets(*pid)?;
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
            for descriptor in descriptors.flatten() {
                match fs::read_link(descriptor.path()) {
                    Ok(target) if target.to_str().is_some_and(|target| listeners.contains(target)) => {
                        return Some(true);
                    }
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => return None,
                    _ => {}
                }
            }
        }
        Some(false)
    }
}

fn describe((pid, process): (&u32, &Process)) -> String {
    format!("{} ({pid})", process.name)
}

/// Reads the running processes among `roots`, and their descendants other than `aep-load` itself.
fn read_with_descendants(roots: &[u32]) -> BTreeMap<u32, Process> {
    let with_id = |pid: u32| Some((pid, read_process(pid)?));
    let mut unvisited: Vec<_> = roots.iter().copied().filter_map(with_id).collect();
    let mut found = BTreeMap::new();
    if unvisited.is_empty() {
        return found;
    }

    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let others: Vec<_> = pids.filter(|pid| *pid != std::process::id()).filter_map(with_id).collect();
    while let Some((pid, process)) = unvisited.pop() {
        if found.insert(pid, process).is_none() {
            unvisited.extend(others.iter().filter(|(_, other)| other.parent == pid).cloned());
        }
    }
    found
}

/// Reads a process, unless it has exited. It has an entry until its parent has collected its status.
fn read_process(pid: u32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The name may contain anything, including parentheses.
    let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    fields.next().filter(|state| !matches!(*state, "Z" | "X"))?;
    let parent = fields.next()?.parse().ok()?;
    let started = fields.nth(17)?.parse().ok()?;
    Some(Process { name: name.replace(char::is_control, " "), parent, started })
}

/// Returns the listening sockets in a process's network namespace, as the links in `/proc/PID/fd` name them. Returns
/// `None` if there are none, because some systems leave these tables empty.
fn read_listening_sockets(pid: u32) -> Option<HashSet<String>> {
    /// The column that marks a listener, in each table.
    const STATE_COLUMN: usize = 3;

    let mut sockets = HashSet::new();
    for (table, listening, inode_column) in [("tcp", "0A", 9), ("tcp6", "0A", 9), ("unix", "00010000", 6)] {
        let Ok(file) = fs::File::open(format!("/proc/{pid}/net/{table}")) else { continue };
        for line in BufReader::new(file).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            let column = |index| line.split_whitespace().nth(index);
            if column(STATE_COLUMN) == Some(listening) {
                sockets.extend(column(inode_column).map(|inode| format!("socket:[{inode}]")));
            }
        }
    }
    (!sockets.is_empty()).then_some(sockets)
}
