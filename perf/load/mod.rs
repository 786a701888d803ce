//! The load generator: parses the arguments, runs a [`scenario`] and prints its [`report`].
//!
//! A scenario uses a [`harness`] to run [`publishers`] and [`consumers`] against a [`target_server`], and to measure each phase as
//! [`phase_stats`]. [`event`] generates and verifies events, [`decode`] parses the server's output, and [`delivery_check`] detects
//! lost, duplicated and reordered events.

mod answer_arguments;
mod arguments;
mod client_settings;
mod command_line;
mod config_file;
mod consumers;
mod decode;
mod delivery_check;
mod event;
mod evictions;
mod failure;
mod harness;
mod history_check;
mod input_file;
mod interrupt;
mod latencies;
mod listeners;
mod network_probe;
mod output_file;
mod phase_stats;
mod process_stats;
mod progress;
mod publishers;
mod report;
mod restart;
mod run_state;
mod scenario;
mod schedule_stats;
mod server_processes;
mod source_addresses;
mod target_server;
mod transport;
mod unit_format;
mod url;
mod values;

use std::io::Write as _;
use std::process::ExitCode;

use clap::CommandFactory as _;

use arguments::{Arguments, Command};
use failure::Failure;
use output_file::OutputFile;
use report::Verdict;

/// Exit status if events were lost, duplicated, reordered or damaged.
const FAILED: u8 = 1;
/// Exit status if the run could not start or ended early.
const INCOMPLETE: u8 = 2;
/// Exit status if the latency was too high, or events that were due were not sent.
const TOO_SLOW: u8 = 3;

/// Runs the command line and returns the exit status.
pub(crate) fn run() -> ExitCode {
    match run_and_report(command_line::parse_or_exit()) {
        Ok(Verdict::Sound) => ExitCode::SUCCESS,
        Ok(Verdict::Failed) => ExitCode::from(FAILED),
        Ok(Verdict::TooSlow) => ExitCode::from(TOO_SLOW),
        Ok(Verdict::Incomplete(why)) => {
            print_message(&format!("incomplete: {why}"));
            ExitCode::from(INCOMPLETE)
        }
        Err(failure) => {
            print_message(&failure.to_string());
            ExitCode::from(INCOMPLETE)
        }
    }
}

fn print_message(what: &str) {
    // If stderr is closed, the exit status still reports the failure.
    let _unread = writeln!(std::io::stderr(), "aep-load: {what}");
}

/// Runs the scenario and writes its report.
fn run_and_report(Arguments { command, mut common }: Arguments) -> Result<Verdict, Failure> {
    if matches!(command, Command::Man) {
        return print_manual().map(|()| Verdict::Sound).map_err(|error| Failure::Local("printing the manual", error));
    }

    interrupt::install_signal_handlers(&common.interrupted, INCOMPLETE)
        .map_err(|error| Failure::Local("installing signal handlers", error))?;

    let has_target = !matches!(command, Command::Merge { .. });
    let mut target =
        has_target.then(|| client_settings::apply(&mut common, &|name| std::env::var_os(name))).transpose()?;
    if let Some(target) = &mut target {
        target.warnings.extend(url::warnings_on_unused_addresses(common.target()));
        print_message(&format!("the target is {}", target.urls));
        target.warnings.iter().for_each(|warning| print_message(&format!("warning: {warning}")));
    }

    let page = common.report.as_deref().map(OutputFile::open).transpose()?;
    let log = common.histograms.as_deref().map(OutputFile::open).transpose()?;
    // Raise the limit to the hard limit. `scenario::run` checks that it is enough.
    let descriptors = rlimit::increase_nofile_limit(u64::MAX).unwrap_or(0);

    common.progress.start(scenario::planned_duration(&command));
    let report = scenario::run(&command, &common, descriptors);
    common.progress.remove_bar();

    let mut report = report?;
    if let Some(target) = target {
        report.target = Some(target.urls);
        report.notes.extend(target.warnings);
    }

    let printed = report.print(common.json);
    if common.has_received_signal() && !report.has_measurements() {
        // Skip `--report` and `--histograms`, because the files may hold the results of an earlier run.
        return printed.map(|()| report.verdict());
    }

    // The files must be written even if the terminal has closed.
    let page = page.map_or(Ok(()), |page| page.write(Ok(report.to_html().into_bytes())));
    let log = log.map_or(Ok(()), |log| log.write(report.histogram_log()));
    printed.and(page).and(log).map(|()| report.verdict())
}

/// Prints the manual page, which refers to `--help` for each scenario's options.
fn print_manual() -> std::io::Result<()> {
    let scenarios =
        Arguments::command().get_subcommands().filter(|it| !it.is_hide_set()).fold(String::new(), |text, it| {
            format!("{text}{}: {}.\n\n", it.get_name(), it.get_about().unwrap_or_default())
        });
    let about = format!("Run `aep-load COMMAND --help` for a command's options. The commands are:\n\n{scenarios}");
    let page = clap_mangen::Man::new(Arguments::command().long_about(about));
    let out = &mut std::io::stdout();
    page.render_title(out)?;
    page.render_name_section(out)?;
    page.render_synopsis_section(out)?;
    page.render_description_section(out)?;
    page.render_options_section(out)?;
    // Without filling, the text keeps the layout that it has in `--help`.
    writeln!(out, ".SH NOTES\n.nf\n{}\n.fi", Arguments::command().get_after_help().unwrap_or_default())
}
