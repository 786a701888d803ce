//! Lets tests change timeouts that have no setting. Release builds always use the defaults.

use std::collections::BTreeMap;
use std::env;
use std::sync::LazyLock;
use std::time::Duration;

/// Returns `default`, unless this is a debug build and `TEST_AEP_{name}_MS` holds a number of milliseconds.
#[inline]
pub(crate) fn test_override_or_default(name: &str, default: Duration) -> Duration {
    static OVERRIDES: LazyLock<BTreeMap<String, Duration>> = LazyLock::new(read_overrides);
    if cfg!(debug_assertions) { OVERRIDES.get(name).copied().unwrap_or(default) } else { default }
}

fn read_overrides() -> BTreeMap<String, Duration> {
    let overrides = env::vars_os().filter_map(|(variable, value)| {
        let name = variable.to_str()?.strip_prefix("TEST_AEP_")?.strip_suffix("_MS")?;
        let milliseconds = value.to_str()?.parse().ok()?;
        Some((name.to_owned(), Duration::from_millis(milliseconds)))
    });
    overrides.collect()
}
