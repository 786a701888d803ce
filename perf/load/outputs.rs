//! Where a run's report goes: standard output, `--report` and `--histograms`.
//!
//! The files never keep the verdict of an earlier run. They are marked as incomplete before the run begins, so that
//! this also holds if the process is killed.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use super::failure::Failure;
use super::report::Report;

/// Renders a report in the format of one file.
type Render = fn(&Report) -> io::Result<Vec<u8>>;

#[derive(Debug)]
pub(crate) struct Outputs {
    pub(crate) is_json: bool,
    files: Vec<OutputFile>,
}

#[derive(Debug)]
struct OutputFile {
    path: PathBuf,
    render: Render,
    /// Whether the run also reads this file, as `merge` may. Only results replace it then.
    is_input: bool,
}

impl Outputs {
    /// Creates the outputs of a run that reads the files `inputs`.
    pub(crate) fn new(is_json: bool, page: Option<PathBuf>, log: Option<PathBuf>, inputs: &[PathBuf]) -> Self {
        let inputs: Vec<PathBuf> = inputs.iter().filter_map(|path| path.canonicalize().ok()).collect();
        let file = |path: Option<PathBuf>, render: Render| {
            let is_input = path.as_ref()?.canonicalize().is_ok_and(|path| inputs.contains(&path));
            Some(OutputFile { path: path?, render, is_input })
        };
        let files = [file(page, |report| Ok(report.to_html().into_bytes())), file(log, Report::histogram_log)];
        Self { is_json, files: files.into_iter().flatten().collect() }
    }

    /// Returns the outputs that an invalid command line names. The parser cannot, because it stops at the first error.
    pub(crate) fn of_invalid_arguments() -> Self {
        let words: Vec<OsString> = std::env::args_os().skip(1).take_while(|word| word != "--").collect();
        let path_after = |flag: &str| {
            let joined = words.iter().find_map(|word| word.to_str()?.strip_prefix(flag)?.strip_prefix('='));
            let separate = words.iter().skip_while(|word| *word != flag).nth(1);
            let separate = separate.filter(|word| !word.as_encoded_bytes().starts_with(b"-"));
            joined.map(PathBuf::from).or_else(|| separate.map(PathBuf::from))
        };

        // A log that the command line names a second time may be an input.
        let is_named_once = |path: &PathBuf| words.iter().filter(|word| *word == path.as_os_str()).count() <= 1;
        let is_json = words.iter().any(|word| word == "--json");
        Self::new(is_json, path_after("--report"), path_after("--histograms").filter(is_named_once), &[])
    }

    /// Writes `placeholder` before the run, which also checks that the files are writable.
    pub(crate) fn prepare_files(&self, placeholder: &Report) -> Result<(), Failure> {
        self.files.iter().try_for_each(|file| {
            // The reader of a pipe or a device must get only one report.
            let is_stream = file.path.metadata().is_ok_and(|found| !found.is_file());
            if file.is_input || is_stream { check_writable(&file.path) } else { file.write(placeholder) }
        })
    }

    /// Writes every file, and returns the first error.
    pub(crate) fn write_files(&self, report: &Report) -> Result<(), Failure> {
        let files = self.files.iter().filter(|file| !file.is_input || report.has_measurements());
        let results: Vec<_> = files.map(|file| file.write(report)).collect();
        results.into_iter().collect()
    }
}

impl OutputFile {
    fn write(&self, report: &Report) -> Result<(), Failure> {
        let written = (self.render)(report).and_then(|content| fs::write(&self.path, content));
        written.map_err(|error| Failure::Output(self.path.clone(), error))
    }
}

fn check_writable(path: &Path) -> Result<(), Failure> {
    OpenOptions::new().append(true).open(path).map(drop).map_err(|error| Failure::Output(path.into(), error))
}
