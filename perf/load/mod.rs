//! The load generator: parses the arguments, runs a [`scenario`] and prints its [`report`].
//!
//! A scenario uses a [`rig`] to run [`publishers`] and [`consumers`] against a [`target`], and to measure each phase as
//! a [`span`]. [`event`] generates and verifies events, [`decode`] parses the server's output, and [`check`] detects
//! lost, duplicated and reordered events.

mod arguments;
mod check;
mod consumers;
mod decode;
mod event;
mod failure;
mod interrupt;
mod process;
mod progress;
mod publishers;
mod report;
mod rig;
mod scenario;
mod shared;
mod sources;
mod span;
mod target;
mod transport;

use std::io::Write as _;
use std::process::ExitCode;

use clap::Parser as _;

use arguments::Arguments;
use failure::Failure;
use report::{Page, Verdict};

/// Exit status if events were lost, duplicated, reordered or damaged.
const FAULTY: u8 = 1;
/// Exit status if the run could not start or ended early.
const INCOMPLETE: u8 = 2;

/// Runs the command line and returns the exit status.
pub(crate) fn run() -> ExitCode {
    match load(Arguments::parse()) {
        Ok(Verdict::Sound) => ExitCode::SUCCESS,
        Ok(Verdict::Faulty) => ExitCode::from(FAULTY),
        Ok(Verdict::Incomplete(why)) => {
            print_error(&format!("incomplete: {why}"));
            ExitCode::from(INCOMPLETE)
        }
        Err(Failure::Interrupted) => {
            print_error("interrupted before anything was measured");
            ExitCode::from(INCOMPLETE)
        }
        Err(failure) => {
            print_error(&failure.to_string());
            ExitCode::from(INCOMPLETE)
        }
    }
}

fn print_error(what: &str) {
    // If stderr is closed, the exit status still reports the failure.
    let _unread = writeln!(std::io::stderr(), "aep-load: {what}");
}

/// Runs the scenario and writes its report.
fn load(Arguments { command, mut common }: Arguments) -> Result<Verdict, Failure> {
    interrupt::on_signals(&common.interrupted, INCOMPLETE)
        .map_err(|error| Failure::Local("installing signal handlers", error))?;
    let page = common.report.as_deref().map(Page::open).transpose()?;
    // Raise the limit to the hard limit. `scenario::run` checks that it is enough.
    let descriptors = rlimit::increase_nofile_limit(u64::MAX).unwrap_or(0);
    common.progress.start(scenario::planned(&command));
    let report = scenario::run(&command, &common, descriptors);
    common.progress.end();
    let report = report?;
    report.print(common.json)?;
    page.map_or(Ok(()), |page| page.write(&report))?;
    Ok(report.verdict())
}
