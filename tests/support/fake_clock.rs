//! Sets a program's wall clock with `libfaketime`, or makes all its clocks run faster.

use std::fs;
use std::path::PathBuf;

use super::relay::Options;

/// The wall clock of one program. The monotonic clock is not affected.
#[derive(Debug)]
pub struct FakeClock {
    library: PathBuf,
    directory: PathBuf,
}

impl FakeClock {
    /// Returns a clock that shows the real time.
    #[track_caller]
    pub fn new() -> Self {
        let clock = Self { library: require_libfaketime(), directory: super::scratch_directory("clock") };
        clock.set_offset_seconds(0);
        clock
    }

    fn offset_file_path(&self) -> PathBuf {
        self.directory.join("offset")
    }

    /// Sets the clock to `offset` seconds after the real time.
    pub fn set_offset_seconds(&self, offset: i64) {
        self.write_offset_file(&format!("{offset:+}"));
    }

    /// Stops the clock at a fixed time.
    pub fn freeze(&self) {
        self.write_offset_file("2026-01-01 12:00:00");
    }

    fn write_offset_file(&self, setting: &str) {
        // The program can read the file at any moment, so it is replaced in one step.
        let next = self.directory.join("next");
        fs::write(&next, format!("{setting}\n")).expect("the clock can be written");
        fs::rename(&next, self.offset_file_path()).expect("the clock can be set");
    }

    /// Makes a relay use this clock.
    pub fn apply_to_relay_options<'a>(&self, options: &'a mut Options) -> &'a mut Options {
        self.environment_variables().into_iter().fold(options, |options, (name, value)| options.env(name, value))
    }

    /// Returns the environment variables that make a program use this clock.
    pub fn environment_variables(&self) -> [(&'static str, String); 6] {
        [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", self.offset_file_path().display().to_string()),
            ("FAKETIME_NO_CACHE", "1".into()),
            ("FAKETIME_DISABLE_SHM", "1".into()),
            // Older versions of libfaketime use the second name.
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
            ("DONT_FAKE_MONOTONIC", "1".into()),
        ]
    }
}

impl Drop for FakeClock {
    fn drop(&mut self) {
        let _left_behind = fs::remove_dir_all(&self.directory);
    }
}

/// Makes a relay's clocks and timers run `factor` times as fast, so that a fixed timeout ends sooner. The kernel's
/// timeouts are not affected.
#[track_caller]
pub fn accelerate_time(options: &mut Options, factor: u32) -> &mut Options {
    options.env("LD_PRELOAD", require_libfaketime().display()).env("FAKETIME", format!("+0 x{factor}"));
    options.env("FAKETIME_DISABLE_SHM", 1).env("FAKETIME_DONT_FAKE_MONOTONIC", 0)
}

#[track_caller]
fn require_libfaketime() -> PathBuf {
    super::require::unwrap_or_panic_with_remedy("libfaketime", "apt install faketime", find_libfaketime())
}

/// Finds the thread-safe library of Debian's `faketime` package.
fn find_libfaketime() -> Option<PathBuf> {
    let directories = fs::read_dir("/usr/lib").ok()?.filter_map(Result::ok);
    directories.map(|entry| entry.path().join("faketime/libfaketimeMT.so.1")).find(|file| file.is_file())
}
