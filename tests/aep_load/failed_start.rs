//! What a run that cannot start reports, and that it leaves no earlier verdict in its files.

use std::fs;

use super::support::two_cells::TwoCells;
use super::*;

const FILES: [&str; 2] = ["page.html", "run.hlog"];
const OUTPUTS: &str = "--report page.html --histograms=run.hlog";

fn write_earlier_files(directory: &Path) {
    FILES.iter().for_each(|name| fs::write(directory.join(name), "PASSED").unwrap());
}

#[track_caller]
fn assert_incomplete(path: &Path, why: &str) {
    let content = fs::read_to_string(path).unwrap();
    assert!(content.contains("INCOMPLETE") && content.contains(why) && !content.contains("PASSED"), "{why}: {content}");
}

#[test]
fn every_way_of_not_starting_replaces_the_earlier_verdict_in_every_output() {
    let directory = scratch_directory("load-failed-start");
    let relay = Relay::start(|options| _ = options.token("secret"));
    let gone = free_address();
    for (words, address, why) in [
        ("fanout", gone, "nothing is listening"),
        ("capacity", gone, "nothing is listening"),
        ("crowd", relay.address(), "401"),
        ("fanout --size 1", gone, "--size: must be at least"),
        ("fanout --token-file absent", gone, "--token-file"),
        ("fanout --baseline absent", gone, "--baseline"),
        ("fanout --pid 4000000000", gone, "there is no process"),
        ("fanout --trace absent", gone, "--trace"),
        ("fanout --consumers many", gone, "invalid value"),
        ("fanout --no-such-option", gone, "unexpected argument"),
        ("fanuot", gone, "unrecognized subcommand"),
        ("merge absent", gone, "cannot read absent"),
    ] {
        write_earlier_files(&directory);
        let mut command = command_from_words(&format!("{words} {OUTPUTS}"), address);
        let (status, report, stderr) = run_and_parse_report(command.current_dir(&directory));
        assert_eq!((status, &report["verdict"]), (Some(2), &"INCOMPLETE".into()), "{words}: {stderr}");
        assert!(report["incomplete"].to_string().contains(why) && stderr.contains(why), "{words}: {report:#}");
        FILES.iter().for_each(|name| assert_incomplete(&directory.join(name), why));
    }

    write_earlier_files(&directory);
    let mut command = command_from_words("fanout --report absent/page.html --histograms run.hlog", gone);
    assert_eq!(run_and_parse_report(command.current_dir(&directory)).0, Some(2));
    assert_incomplete(&directory.join("run.hlog"), "cannot write absent/page.html");

    let (_, _, stderr) = run_and_parse_report(command_from_words("merge run.hlog", gone).current_dir(&directory));
    assert!(stderr.contains("its run reports: INCOMPLETE"), "{stderr}");
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_killed_run_leaves_incomplete_files() {
    let directory = scratch_directory("load-killed");
    let relay = Relay::start_default();
    write_earlier_files(&directory);
    let [page, log] = FILES.map(|name| directory.join(name).display().to_string());
    let mut child = start_long_run(&[&LONG[..], &["--report", &page, "--histograms", &log]].concat(), &relay);
    child.kill().unwrap();
    child.wait().unwrap();
    FILES.iter().for_each(|name| assert_incomplete(&directory.join(name), "was killed"));
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn help_and_a_failed_merge_into_one_of_its_logs_change_no_file() {
    let directory = scratch_directory("load-kept");
    let relay = Relay::start_default();
    let log = directory.join("all.hlog");
    let run = |words: &str| run_and_parse_report(command_from_words(words, relay.address()).current_dir(&directory));
    assert_eq!(run("fanout --consumers 1 --events 5 --histograms all.hlog").0, Some(0));
    let recorded = fs::read(&log).unwrap();

    for words in ["fanout --help", "merge ./all.hlog absent", "merge all.hlog --p99 fast"] {
        run(&format!("{words} --histograms all.hlog"));
        assert_eq!(fs::read(&log).unwrap(), recorded, "{words}");
    }
    assert_eq!(run("merge all.hlog --histograms all.hlog").1["figures"]["latencies"], 5);
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_refusal_of_the_wrong_cell_is_named_on_every_transport() {
    let cells = TwoCells::start();
    for words in [
        "ingest --publish ws",
        "ingest --publish http",
        "fanout --consumers 1 --filter one --binding ws",
        "crowd --consumers 1 --viewers 1 --preload 0",
    ] {
        let mut command = command_from_words(&format!("{words} --session-prefix acme/"), cells.east.address());
        let (status, _, stderr) = run_and_parse_report(command.env("AEP_TOKEN", cells.east.token().unwrap()));
        assert!(status == Some(2) && stderr.contains("wrong-cell") && stderr.contains("west"), "{words}: {stderr}");
    }
}
