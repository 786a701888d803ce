//! Files that are too large for the memory of `aep-load` get a refusal that names the limit.

use std::fs::{self, File};

use super::*;

/// Runs `aep-load` in `directory` with 1 GiB of address space, and expects this status and this text in its errors.
#[track_caller]
fn expect_with_one_gibibyte(words: &str, directory: &Path, status: i32, text: &str) {
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -v 1048576 && exec "$0" "$@""#, env!("CARGO_BIN_EXE_aep-load")]);
    let (found, _, stderr) = run_and_parse_report(command.args(words.split(' ')).current_dir(directory));
    assert!(found == Some(status) && stderr.contains(text), "{words}: {found:?}: {stderr}");
}

#[test]
fn an_oversized_or_endless_file_is_refused() {
    let directory = support::scratch_directory("load-limits");
    let gone = free_address();
    File::create(directory.join("large")).unwrap().set_len(280_000_000).unwrap();
    for file in ["large", "/dev/zero"] {
        for (words, limit) in [
            (format!("fanout --target http://{gone} --trace {file}"), "the limit of 64 MiB"),
            (format!("merge {file}"), "the limit of 64 MiB"),
            (format!("ingest --target https://{gone} --tls-ca {file}"), "larger than 16777216 bytes"),
        ] {
            expect_with_one_gibibyte(&words, &directory, 2, limit);
        }
    }

    let event = event("s", 1).build();
    let padded = format!("{event}\n{}", " ".repeat((64 << 20) - event.len() - 1));
    fs::write(directory.join("largest"), padded).unwrap();
    let words = format!("fanout --target http://{gone} --trace largest");
    expect_with_one_gibibyte(&words, &directory, 2, "nothing is listening");
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_smaller_trace_that_needs_too_much_memory_is_refused() {
    let directory = support::scratch_directory("load-dense");
    let line =
        |data: String| format!("{{\"aep\":\"0.1\",\"type\":\"a.b\",\"session\":\"s\",\"seq\":1,\"data\":{data}}}\n");
    for (trace, limit) in [
        (line(format!("[{}1]", "1,".repeat(4 << 20))), "line 1 exceeds the limit of 8 MiB"),
        (line(format!("\"{}\"", "1 ".repeat(1 << 20))).repeat(17), "the limit of 512 MiB"),
    ] {
        fs::write(directory.join("trace"), trace).unwrap();
        let words = format!("fanout --target http://{} --trace trace", free_address());
        expect_with_one_gibibyte(&words, &directory, 2, limit);
    }
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn small_logs_with_oversized_histograms_are_refused() {
    /// One value in a histogram with three digits for up to 2^62 nanoseconds, which takes 432 KiB.
    const WIDE: &str = "HISTFAAAAB54nJNpmSzMwMDAxAABzFCa0QHKsP8AoTmZAEPnAsc=";
    /// Histograms that claim 4 GiB of counts, without and with compression.
    const DAMAGED: [&str; 2] = [
        "HISTE/////8AAAAAAAAAAwAAAAAAAAABQAAAAAAAAAA/8AAAAAAAAA==",
        "HISTFAAAABt4nJNpmSz8HwgYIIAZSjM6QBn2HyA0AMePBrY=",
    ];

    let directory = support::scratch_directory("load-histograms");
    let write = |name: &str, histogram: &str, seconds: std::ops::Range<u32>| {
        let lines: String = seconds.map(|second| format!("{second}.000,1.000,1.000,{histogram}\n")).collect();
        fs::write(directory.join(name), lines).unwrap();
    };
    write("first", WIDE, 0..700);
    write("second", WIDE, 700..1400);
    expect_with_one_gibibyte("merge first", &directory, 0, "");
    expect_with_one_gibibyte("merge first second", &directory, 2, "the limit of 512 MiB");
    for histogram in DAMAGED {
        write("damaged", histogram, 0..1);
        expect_with_one_gibibyte("merge damaged", &directory, 2, "it is damaged");
    }
    fs::remove_dir_all(directory).unwrap();
}
