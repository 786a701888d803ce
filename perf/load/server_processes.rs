//! The processes that `--pid` measures: those that it names and their descendants, each once.
//!
//! A wrapper such as `timeout`, or the master process of nginx, leaves the work to its children.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use aep_relay::internals::ListenAddress;

use super::failure::Failure;
use super::listeners;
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
    /// The ids of the processes that had a listening socket.
    listening: Vec<u32>,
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
        let processes = read_with_descendants(&roots);
        let mut server = Self { roots, processes, listening: Vec::new(), initial_cpu: Duration::ZERO };
        server.initial_cpu = process_stats::cpu_time(&server.pids());

        let listeners = listeners::read(&server.pids());
        server.listening = listeners.iter().flatten().map(|listener| listener.pid).collect();
        if !pids.is_empty() && listeners.is_some_and(|listeners| listeners.is_empty()) {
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
        // Other descendants, such as the `sleep` of a wrapper script, may come and go.
        let exited = missing_from(&current, &self.processes)
            .find(|(pid, _)| self.roots.contains(pid) || self.listening.contains(pid));
        let started = missing_from(&self.processes, &current)
            .find(|(pid, _)| listeners::read(&[**pid]).is_some_and(|listeners| !listeners.is_empty()));

        let problem = if let Some(process) = exited {
            format!("{} exited", describe(process))
        } else if let Some(process) = started {
            format!("{} started", describe(process))
        } else if !self.roots.is_empty() && process_stats::cpu_time(&self.pids()) == self.initial_cpu {
            format!("{} used no CPU time", self.names())
        } else {
            return None;
        };
        Some(format!("--pid did not measure the server, because {problem} during the run"))
    }

    /// Returns a warning unless the processes evidently serve all `targets`. A server behind a proxy gets one too.
    pub(crate) fn find_doubt(&self, targets: &[ListenAddress], expects_relay: bool) -> Option<String> {
        let doubt = match listeners::read(&self.pids()) {
            None => "its sockets cannot be read".into(),
            Some(listeners) => {
                let is_served = |target| listeners.iter().any(|listener| listener.accepts(target));
                match targets.iter().find(|target| !is_served(*target)) {
                    Some(target) => format!("it does not listen on {target}"),
                    None if expects_relay && !self.processes.keys().any(|pid| is_relay(*pid)) => {
                        "it includes no relay".into()
                    }
                    None => return None,
                }
            }
        };
        Some(format!("--pid may not have measured the server, because {doubt}"))
    }

    fn names(&self) -> String {
        self.processes.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the processes of `all` that `others` lacks.
fn missing_from<'a>(
    others: &'a BTreeMap<u32, Process>,
    all: &'a BTreeMap<u32, Process>,
) -> impl Iterator<Item = (&'a u32, &'a Process)> {
    all.iter().filter(|(pid, process)| others.get(pid).is_none_or(|other| other.started != process.started))
}

/// Recognizes a relay by the thread of its first core, because its program may have any name.
fn is_relay(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"core-0\n"))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_holds_the_port_of_a_relay_but_is_none_is_doubted() {
        let forwarder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let targets = [forwarder.local_addr().unwrap().into()];
        let server = ServerProcesses::find(&[std::process::id()]).unwrap();
        assert!(server.find_doubt(&targets, true).unwrap().ends_with("it includes no relay"));
        assert_eq!(server.find_doubt(&targets, false), None);
    }
}
