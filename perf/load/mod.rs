//! The load generator: parses the arguments, runs a [`scenario`] and prints its [`report`].
//!
//! A scenario uses a [`harness`] to run [`publishers`] and [`consumers`] against a [`target_server`], and to measure each phase as
//! [`phase_stats`]. [`event`] generates and verifies events, [`decode`] parses the server's output, and [`delivery_check`] detects
//! lost, duplicated and reordered events.

mod answer_arguments;
mod arguments;
mod baseline;
mod client_settings;
mod command_line;
mod config_file;
mod consumers;
mod crowd_state;
mod decode;
mod delivery_check;
mod event;
mod evictions;
mod failure;
mod harness;
mod history_check;
mod input_file;
mod interrupt;
mod join_check;
mod jwt;
mod latencies;
mod listeners;
mod network_probe;
mod outputs;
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
mod server_usage;
mod source_addresses;
mod target_server;
mod threshold;
mod transport;
mod unit_format;
mod url;
mod values;

use std::io::Write as _;
use std::process::ExitCode;

use clap::CommandFactory as _;

use arguments::{Arguments, Command, CommonArgs};
use baseline::Baseline;
use failure::Failure;
use outputs::Outputs;
use report::{Report, Verdict};

/// Exit status if events were lost, duplicated, reordered or damaged.
const FAILED: u8 = 1;
/// Exit status if the run could not start or ended early.
const INCOMPLETE: u8 = 2;
/// Exit status if the latency was too high, events that were due were not sent, or a `--fail-if` condition holds.
const TOO_SLOW: u8 = 3;

/// Runs the command line and returns the exit status.
pub(crate) fn run() -> ExitCode {
    let arguments = command_line::parse_arguments().unwrap_or_else(|error| {
        // `--help` and `--version` are errors too, but go to standard output.
        if error.use_stderr() {
            report_usage_error(&error);
        }
        error.exit()
    });

    match run_and_report(arguments) {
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

/// Marks the outputs of an invalid command line as incomplete.
fn report_usage_error(error: &clap::Error) {
    let message = error.to_string();
    let paragraph = message.trim_start_matches("error:").split("\n\n").next().unwrap_or_default();
    let report = Report::without_results("", paragraph.split_whitespace().collect::<Vec<_>>().join(" "));

    let outputs = Outputs::of_invalid_arguments();
    let printed = if outputs.is_json { report.print(true) } else { Ok(()) };
    if let Err(failure) = printed.and(outputs.write_files(&report)) {
        print_message(&failure.to_string());
    }
}

/// Runs the scenario and writes its report, even if it cannot start.
fn run_and_report(Arguments { command, common }: Arguments) -> Result<Verdict, Failure> {
    if matches!(command, Command::Man) {
        return print_manual().map(|()| Verdict::Sound).map_err(|error| Failure::Local("printing the manual", error));
    }

    let name = scenario::name(&command);
    let mut inputs = if let Command::Merge { files } = &command { files.clone() } else { Vec::new() };
    inputs.extend(common.baseline.clone());
    let outputs = Outputs::new(common.json, common.report.clone(), common.histograms.clone(), &inputs);
    let outcome = outputs
        .prepare_files(&Report::without_results(name, "the run is still going on, or was killed".into()))
        .and_then(|()| run_and_judge(&command, common));
    let report = outcome.unwrap_or_else(|failure| Report::without_results(name, failure.to_string()));

    // The files must be written even if the terminal has closed.
    let written = report.print(outputs.is_json).and(outputs.write_files(&report));
    match (written, report.verdict()) {
        (Err(failure), Verdict::Incomplete(why)) if why != failure.to_string() => {
            Ok(Verdict::Incomplete(format!("{why}; {failure}")))
        }
        (written, verdict) => written.map(|()| verdict),
    }
}

/// Runs the scenario, and compares its results with `--baseline` and `--fail-if`.
fn run_and_judge(command: &Command, mut common: CommonArgs) -> Result<Report, Failure> {
    interrupt::install_signal_handlers(&common.interrupted, INCOMPLETE)
        .map_err(|error| Failure::Local("installing signal handlers", error))?;

    let baseline = common.baseline.as_deref().map(|path| Baseline::read(path, scenario::name(command))).transpose()?;
    let checks = common.fail_if.iter().map(|threshold| threshold.resolve(baseline.as_ref()));
    let checks: Vec<_> = checks.collect::<Result<_, _>>()?;

    let has_target = !matches!(command, Command::Merge { .. });
    let mut target =
        has_target.then(|| client_settings::apply(&mut common, &|name| std::env::var_os(name))).transpose()?;
    if let Some(target) = &mut target {
        target.warnings.extend(url::warnings_on_unused_addresses(common.target()));
        print_message(&format!("the target is {}", target.urls));
        target.warnings.iter().for_each(|warning| print_message(&format!("warning: {warning}")));
    }

    common.metrics_token = server_usage::read_metrics_token(&common)?;

    // Raise the limit to the hard limit. `scenario::run` checks that it is enough.
    let descriptors = rlimit::increase_nofile_limit(u64::MAX).unwrap_or(0);

    common.progress.start(scenario::planned_duration(command));
    let report = scenario::run(command, &common, descriptors);
    common.progress.remove_bar();

    let mut report = report?;
    if let Some(target) = target {
        report.target = Some(target.urls);
        report.notes.extend(target.warnings);
    }
    if let Some(baseline) = baseline {
        report.compare_with(baseline);
    }
    report.evaluate_thresholds(&checks);
    Ok(report)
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
