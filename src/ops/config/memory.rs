//! Derives the defaults of the limits from the memory budget, the cores and the enabled features.
//!
//! The defaults give way in this order: the totals and the connection limit shrink together, down to what a useful
//! relay needs, and then the largest request shrinks. If even that does not fit, the server refuses to start. A limit
//! that the operator has set never changes, and turns that refusal into a warning.

use super::command::scope::SettingScope;
use super::setting::{ConfigError, Settings};
use super::table::{BYTES_MAX, resolve_limit_rows, rows};
use crate::limits::core_settings::{AllLimits, CoreSettings};
use crate::limits::{self, CONNECTION_BYTES, DeviceLimits, Limits, RECEIVE_BYTES_FREE};
use crate::ops::machine::Machine;

/// The resolution at which defaults are scaled to fit the memory budget.
const SHARES: usize = 1 << 10;
/// The defaults of the total memory limits and of the connection limit are multiplied by the memory budget divided by
/// this, rounded down. They then take about half of the budget.
const GROWTH_BYTES: usize = 8 << 30;
/// The default connection limit, if the descriptor limit allows it.
const CONNECTIONS_DEFAULT: usize = 100_000;
/// A useful relay admits one connection for each this many bytes of the budget, up to [`USEFUL_CONNECTIONS_MAX`].
const BUDGET_BYTES_PER_CONNECTION: usize = 20 * (CONNECTION_BYTES + RECEIVE_BYTES_FREE);
const USEFUL_CONNECTIONS_MAX: usize = 5000;
/// The subscription memory that a useful relay has for each of those connections.
const USEFUL_SUBSCRIPTION_BYTES: usize = 2 << 10;
/// The smallest default of `AEP_MAX_BODY` with which a relay is useful.
const USEFUL_BODY_BYTES: usize = 256 << 10;

/// Returns the limits, the memory budget in bytes, and whether defaults were reduced to fit it.
pub(super) fn resolve_limits(
    settings: &Settings<'_>,
    scope: SettingScope,
    cores: usize,
    machine: Machine,
) -> Result<(AllLimits, usize, bool), ConfigError> {
    let available = usize::try_from(machine.memory / 4 * 3).unwrap_or(usize::MAX).clamp(1, BYTES_MAX);
    let memory = settings.bytes("memory", available, 1..=BYTES_MAX, "")?;
    let plan = MemoryPlan { settings, cores, machine, memory };
    let body_bytes = plan.largest_body()?;
    let has_set_limit = rows().any(|row| row.takes_memory() && settings.given(row.flag).is_some());
    if body_bytes.is_none() && !has_set_limit && scope == SettingScope::Server {
        return Err(plan.too_small()?);
    }
    let body_bytes = body_bytes.unwrap_or(plan.preferred_body());
    let (least, most) = (plan.least_share(), SHARES * (memory / GROWTH_BYTES).max(1));
    let share = largest(least, most, |share| plan.fits(share, body_bytes))?.unwrap_or(least);
    let mut limits = plan.limits(share, body_bytes)?;
    limits.strict_validation = settings.either("validate", "compatible", "strict")?;
    Ok((limits, memory, share < SHARES))
}

#[derive(Clone, Copy)]
struct MemoryPlan<'a, 'b> {
    settings: &'a Settings<'b>,
    cores: usize,
    machine: Machine,
    memory: usize,
}

impl MemoryPlan<'_, '_> {
    /// Returns the connections that the relay must admit, or 0 if the operator has chosen their number.
    fn useful_connections(&self) -> usize {
        if self.settings.given("max-connections").is_some() {
            return 0;
        }
        (self.memory / BUDGET_BYTES_PER_CONNECTION).clamp(1, USEFUL_CONNECTIONS_MAX)
    }

    /// Returns the smallest share of the defaults that leaves those connections enough memory to subscribe.
    fn least_share(&self) -> usize {
        let needed = self.useful_connections() * USEFUL_SUBSCRIPTION_BYTES;
        (needed * SHARES).div_ceil(Limits::default().remembered_bytes_max)
    }

    /// Returns the default of `AEP_MAX_BODY` that gives the buffers for whole bodies at most half of the memory.
    fn preferred_body(&self) -> usize {
        (self.memory / 2 / Limits::bodies_min(self.cores)).clamp(1, Limits::default().body_bytes_max)
    }

    /// Returns the largest default of `AEP_MAX_BODY` that leaves room for a useful relay, if there is one.
    fn largest_body(&self) -> Result<Option<usize>, ConfigError> {
        if self.useful_connections() == 0 {
            return Ok(Some(self.preferred_body()));
        }
        let most = self.preferred_body().max(USEFUL_BODY_BYTES);
        largest(USEFUL_BODY_BYTES, most, |bytes| self.fits(self.least_share(), bytes))
    }

    fn fits(&self, share: usize, body_bytes: usize) -> Result<bool, ConfigError> {
        Ok(self.limits(share, body_bytes)?.memory_budget(self.cores).total_bytes() <= self.memory)
    }

    /// Returns the error for a budget that cannot hold a useful relay. It names a budget that can.
    fn too_small(&self) -> Result<ConfigError, ConfigError> {
        let is_too_small = |mib: usize| Ok(Self { memory: mib << 20, ..*self }.largest_body()?.is_none());
        let needed = largest(self.memory >> 20, BYTES_MAX >> 20, is_too_small)?.unwrap_or(self.memory >> 20) + 1;
        Ok(ConfigError::new(format!(
            "AEP_MEMORY is {} MiB, but with AEP_CORES={} and these features the relay needs at least {needed} MiB; \
             raise AEP_MEMORY or the container's memory limit, or lower AEP_CORES",
            self.memory >> 20,
            self.cores
        )))
    }

    /// Resolves the limits, scaling the defaults that affect memory by `share / SHARES`.
    fn limits(&self, share: usize, body_bytes_max: usize) -> Result<AllLimits, ConfigError> {
        let Self { settings, cores, machine, memory } = *self;
        let scaled = |default: usize| default * share / SHARES;
        let (sessions, has_devices) = (settings.switch("sessions", false)?, settings.switch("devices", false)?);
        let [tls, cluster] = ["tls-cert", "cluster-url"].map(|flag| settings.given(flag).is_some());
        let defaults = Limits { tls, cluster, sessions, body_bytes_max, ..Limits::default() };
        let possible = machine.connections(cores).min(limits::CONNECTIONS_MAX);
        let wanted = scaled(possible.min(CONNECTIONS_DEFAULT)).max(self.useful_connections());
        let waiting_bytes_max = defaults.devices.waiting_bytes_max.max(scaled(defaults.devices.waiting_bytes_max));
        let devices = DeviceLimits { on: has_devices, waiting_bytes_max, ..defaults.devices };
        // A write queue default of 0 is raised to its minimum, whatever the share.
        let released =
            Limits { devices, connections_max: wanted.clamp(1, possible), write_queue_bytes_max: 0, ..defaults };
        let core = CoreSettings { history: settings.switch("history", false)?, ..CoreSettings::default() };
        let core = core.with_compression_within(memory / 4 / cores);
        resolve_limit_rows(settings, AllLimits { released, core }, cores, scaled)
    }
}

/// Returns the largest value from `least` to `most` for which `holds` is true. It must be true for all smaller values.
fn largest(
    least: usize,
    most: usize,
    holds: impl Fn(usize) -> Result<bool, ConfigError>,
) -> Result<Option<usize>, ConfigError> {
    if holds(most)? {
        return Ok(Some(most));
    }
    if !holds(least)? {
        return Ok(None);
    }
    let (mut low, mut high) = (least, most);
    while high - low > 1 {
        let middle = usize::midpoint(low, high);
        if holds(middle)? { low = middle } else { high = middle }
    }
    Ok(Some(low))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ops::config::{CommandLine, Config};

    const FEATURES: [&str; 5] =
        ["--compression", "--history", "--sessions", "--devices", "--cluster-url=nats://127.0.0.1:4222"];

    fn arguments(mib: usize, cores: usize, features: &[&str]) -> CommandLine {
        let sizes = [format!("--memory={mib}MiB"), format!("--cores={cores}")];
        let sizes = sizes.iter().map(String::as_str);
        CommandLine::parse(["aep-relay"].into_iter().chain(sizes).chain(features.iter().copied())).unwrap()
    }

    fn resolve(mib: usize, cores: usize, features: &[&str], descriptors: u64) -> Result<Config, ConfigError> {
        Config::resolve(&arguments(mib, cores, features), &|_| None, Machine { cores, descriptors, memory: 1 << 40 })
    }

    #[track_caller]
    fn assert_useful(config: &Config, mib: usize, descriptors: u64) {
        let limits = &config.limits;
        assert!(config.budget().total_bytes() <= mib << 20, "{}", config.budget());
        let connections = (3 * mib).min(5000).min(config.machine.connections(config.cores));
        assert!(limits.connections_max >= connections, "{} of {descriptors} descriptors", limits.connections_max);
        assert!(limits.remembered_bytes_max >= connections * 2048, "{}", config.budget());
        assert!(limits.body_bytes_max >= 256 << 10, "{}", limits.body_bytes_max);
    }

    #[test]
    fn any_memory_cores_and_features_give_a_useful_relay_or_name_the_memory_that_does() {
        let sizes = [1, 16, 48, 96, 192, 256, 384, 768, 1536, 2200, 6144, 40_000];
        let mut outcomes = [0, 0];
        for (case, set) in (0..1 << FEATURES.len()).flat_map(|set| [set; 24]).enumerate() {
            let features: Vec<_> = (0..FEATURES.len()).filter(|bit| set >> bit & 1 == 1).map(|i| FEATURES[i]).collect();
            if features.contains(&FEATURES[1]) && features.contains(&FEATURES[4]) {
                continue;
            }
            // The lengths of the lists have no common factor, so the cases cover their combinations evenly.
            let (mib, cores) = (sizes[case % 12], [1, 2, 3, 8, 16, 32, 64][case % 7]);
            let descriptors = [2048, 20_000, 65_536, 1 << 19, 1 << 20][case % 5];
            eprintln!("{mib} MiB, {cores} cores, {descriptors} descriptors, {features:?}");
            let resolved = resolve(mib, cores, &features, descriptors);
            outcomes[usize::from(resolved.is_err())] += 1;
            let error = match resolved {
                Ok(config) => {
                    assert_useful(&config, mib, descriptors);
                    continue;
                }
                Err(error) => error.to_string(),
            };
            let needed = error.split_once("at least ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
            let needed: usize = needed.unwrap_or_else(|| panic!("{error}"));
            assert!((mib + 1..1536).contains(&needed), "{error}");
            assert_useful(&resolve(needed, cores, &features, descriptors).unwrap(), needed, descriptors);
        }
        assert!(outcomes.iter().all(|count| *count > 100), "{outcomes:?}");
    }

    #[test]
    fn compression_on_many_cores_costs_no_connections() {
        let [plain, compressed] =
            [&[][..], &FEATURES[..1]].map(|features| resolve(1536, 32, features, 20_000).unwrap());
        assert!(plain.limits.connections_max >= 4192);
        assert_eq!(compressed.limits.connections_max, plain.limits.connections_max);
        assert_eq!(compressed.limits.body_bytes_max, plain.limits.body_bytes_max);
        assert_eq!(resolve(256, 2, &FEATURES[..1], 20_000).unwrap().core_settings.compressors_max, 32);
    }

    #[test]
    fn a_set_limit_turns_the_refusal_into_a_warning() {
        for limit in ["--max-connections=50", "--max-body=1MiB", "--buffer-bytes=64MiB"] {
            let config = resolve(96, 2, &["--sessions", limit], 20_000).unwrap();
            assert!(config.warnings().iter().any(|warning| warning.contains("raise AEP_MEMORY")), "{limit}");
            assert!(config.limits.connections_max >= 50, "{limit}");
        }
    }

    #[test]
    fn a_reload_keeps_a_body_size_that_was_reduced_to_fit() {
        let running = resolve(128, 2, &["--history"], 20_000).unwrap();
        assert!(running.limits.body_bytes_max < (64 << 20) / Limits::bodies_min(2));
        let (reloaded, changed) =
            running.resolve_reload(&arguments(128, 2, &["--history", "--heartbeat=3"]), &|_| None).unwrap();
        assert_eq!(changed, ["heartbeat"]);
        assert_eq!(reloaded.limits, Limits { heartbeat_interval: Duration::from_secs(3), ..running.limits });
    }
}
