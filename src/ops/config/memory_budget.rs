//! Derives the defaults of the limits from the memory budget, the cores and the enabled features.
//!
//! The budget is spent in this order: on the fewest connections of a useful relay, on the largest messages, on more
//! connections, and on the totals. If the first step does not fit with small messages, the default number of cores
//! is lowered. If that is not enough, the server refuses to start. A limit that the operator has set never changes,
//! and turns that refusal into a warning.
//!
//! The device relay's fixed costs can leave few connections. It pays for more from the phones' queues.
//!
//! Each core needs several buffers of `AEP_MAX_BODY`, so a small budget lowers that too. With 192 MiB, the default is
//! 12 of 64 cores. `AEP_DEVICE_WAITING_BYTES` takes at most a third of the budget, and does not pay for connections if
//! `AEP_MAX_CONNECTIONS` is set.
//!
//! A large budget raises the defaults: with 64 GiB, replay buffers get 8 GiB. `AEP_MAX_SESSIONS`, `AEP_QUEUE_BYTES`,
//! `AEP_DELIVERY_BYTES` and `AEP_CLUSTER_PUBLISH_BYTES` do not grow.
//!
//! Resumes may exceed `AEP_SUBSCRIPTION_BYTES`, so that admitted consumers can return after a restart. That allowance
//! is outside the budget. It covers any cursor, or about 20 positions in `from`. Equal filters share memory only within
//! a core: `{"agent":"a"}` needs 1.6 KB on 2 cores and 9.4 KB on 64.

use super::setting::{ConfigError, Settings};
use super::setting_scope::SettingScope;
use super::table::{BYTES_MAX, all_setting_rows, resolve_limit_rows};
use crate::limits::{self, DeviceLimits, Limits};
use crate::ops::machine_resources::Machine;

/// The resolution at which defaults are scaled to fit the memory budget.
const SHARES: usize = 1 << 10;
/// The defaults of the total memory limits and of the connection limit are multiplied by the memory budget divided by
/// this, rounded down. They then take about half of the budget.
const GROWTH_BYTES: usize = 8 << 30;
/// The default connection limit, if the descriptor limit allows it.
const CONNECTIONS_DEFAULT: usize = 100_000;
/// The connections that a useful relay admits: this many per MiB of the budget, up to this number.
const CONNECTIONS_REQUIRED: (usize, usize) = (1, 1000);
/// The connections, counted likewise, that come before larger totals.
const CONNECTIONS_PREFERRED: (usize, usize) = (3, 5000);
/// The connections, counted likewise, that come before the second half of `AEP_DEVICE_WAITING_BYTES`.
const CONNECTIONS_WITH_DEVICES: (usize, usize) = (5, 5000);
/// The largest frames that the phones' queues must still hold after paying for connections.
const WAITING_FRAMES_MIN: usize = 4;
/// The subscription memory for each of those connections.
const SUBSCRIPTION_BYTES: usize = 2 << 10;
/// The smallest default of `AEP_MAX_BODY` and `AEP_DEVICE_FRAME_BYTES` with which a relay is useful.
const MESSAGE_BYTES_MIN: usize = 256 << 10;
/// If the cores must be reduced, they leave room for messages of this size, and each gets this much of the budget.
const MESSAGE_BYTES_PREFERRED: usize = 1 << 20;
const CORE_BYTES_PREFERRED: usize = 16 << 20;

/// Returns the number of cores. The default is one per CPU, and is lowered only if the relay could not start otherwise.
/// A relay with a memory limit set by the operator always starts, with a warning if it exceeds the budget.
pub(super) fn resolve_cores(settings: &Settings<'_>, machine: Machine) -> Result<usize, ConfigError> {
    let cores = settings.read_count("cores", machine.cores, 1..=limits::CORES_MAX)?;
    if settings.find_by_precedence("cores").is_some() || has_explicit_limit(settings) {
        return Ok(cores);
    }
    let plan = MemoryPlan::for_smallest_useful_relay(settings, cores, machine, resolve_budget(settings, machine)?);
    if plan.fits_budget()? {
        return Ok(cores);
    }
    let connections = connections_for_memory(plan.memory, CONNECTIONS_PREFERRED);
    let fits = |cores| MemoryPlan { cores, connections, message_bytes: MESSAGE_BYTES_PREFERRED, ..plan }.fits_budget();
    let most = cores.min(plan.memory / CORE_BYTES_PREFERRED).max(1);
    Ok(find_largest_satisfying(1, most, fits)?.unwrap_or(1))
}

fn resolve_budget(settings: &Settings<'_>, machine: Machine) -> Result<usize, ConfigError> {
    let available = usize::try_from(machine.memory / 4 * 3).unwrap_or(usize::MAX).clamp(1, BYTES_MAX);
    settings.read_size("memory", available, 1..=BYTES_MAX, "")
}

fn has_explicit_limit(settings: &Settings<'_>) -> bool {
    all_setting_rows().any(|row| row.counts_toward_memory_budget() && settings.find_by_precedence(row.flag).is_some())
}

/// The limits, and how the memory budget has shaped them.
pub(super) struct BudgetedLimits {
    pub(super) limits: Limits,
    /// The memory budget, in bytes.
    pub(super) memory: usize,
    /// Whether defaults were reduced to fit the budget.
    pub(super) is_scaled: bool,
    /// The most replay memory that any release has had with these settings.
    pub(super) snapshot_bytes_max: usize,
}

/// Resolves the limits, and divides the memory budget among those that are not set.
pub(super) fn resolve_limits(
    settings: &Settings<'_>,
    scope: SettingScope,
    cores: usize,
    machine: Machine,
) -> Result<BudgetedLimits, ConfigError> {
    let memory = resolve_budget(settings, machine)?;
    let mut plan = MemoryPlan::for_smallest_useful_relay(settings, cores, machine, memory);
    if !has_explicit_limit(settings) && scope == SettingScope::Server && !plan.fits_budget()? {
        return Err(plan.budget_too_small_error()?);
    }

    let message_bytes_max = DeviceLimits::default().frame_bytes_max;
    if settings.find_by_precedence("max-connections").is_some() {
        plan.connections = 0;
        plan.message_bytes = message_bytes_max;
    } else {
        let fits = |message_bytes| MemoryPlan { message_bytes, ..plan }.fits_budget();
        plan.message_bytes =
            find_largest_satisfying(plan.message_bytes, message_bytes_max, fits)?.unwrap_or(message_bytes_max);
        let fits = |connections| MemoryPlan { connections, ..plan }.fits_budget();
        let preferred = connections_for_memory(memory, CONNECTIONS_PREFERRED);
        plan.connections = find_largest_satisfying(plan.connections, preferred, fits)?.unwrap_or(plan.connections);
    }

    let plan = plan.with_largest_share()?;
    let mut limits = plan.trade_phone_queues_for_connections(plan.resolve_planned_limits()?)?;
    limits.strict_validation = settings.read_binary_choice("validate", "compatible", "strict")?;

    let snapshot_bytes_max = plan.replay_bytes_of_earlier_releases()?.max(limits.replay_bytes_max);
    Ok(BudgetedLimits { limits, memory, is_scaled: plan.share < SHARES, snapshot_bytes_max })
}

fn connections_for_memory(memory: usize, (per_mib, most): (usize, usize)) -> usize {
    ((memory >> 20) * per_mib).clamp(1, most)
}

/// One way to divide the budget among the limits that are not set.
#[derive(Clone, Copy)]
struct MemoryPlan<'a, 'b> {
    settings: &'a Settings<'b>,
    cores: usize,
    machine: Machine,
    memory: usize,
    /// Caps the sizes of a request body and of a device's frame.
    message_bytes: usize,
    /// The connections that must be admitted and able to subscribe, whatever the share.
    connections: usize,
    /// The totals and the connection limit are their defaults multiplied by `share / SHARES`.
    share: usize,
}

impl<'a, 'b> MemoryPlan<'a, 'b> {
    /// Returns the plan of the smallest useful relay.
    fn for_smallest_useful_relay(settings: &'a Settings<'b>, cores: usize, machine: Machine, memory: usize) -> Self {
        let connections = connections_for_memory(memory, CONNECTIONS_REQUIRED);
        Self { settings, cores, machine, memory, message_bytes: MESSAGE_BYTES_MIN, connections, share: 0 }
    }

    fn fits_budget(&self) -> Result<bool, ConfigError> {
        Ok(self.resolve_planned_limits()?.memory_budget(self.cores).total_bytes() <= self.memory)
    }

    fn with_largest_share(self) -> Result<Self, ConfigError> {
        let fits = |share| Self { share, ..self }.fits_budget();
        let most = SHARES * (self.memory / GROWTH_BYTES).max(1);
        Ok(Self { share: find_largest_satisfying(0, most, fits)?.unwrap_or(0), ..self })
    }

    /// Raises a low connection limit, and lowers `AEP_DEVICE_WAITING_BYTES` by what that costs.
    fn trade_phone_queues_for_connections(&self, limits: Limits) -> Result<Limits, ConfigError> {
        let is_set = |flag| self.settings.find_by_precedence(flag).is_some();
        if !limits.devices.on || is_set("max-connections") || is_set("device-waiting-bytes") {
            return Ok(limits);
        }

        let possible = self.machine.connection_capacity_with_reserve(self.cores);
        let wanted = connections_for_memory(self.memory, CONNECTIONS_WITH_DEVICES).min(possible);
        if wanted <= limits.connections_max {
            return Ok(limits);
        }

        let with_connections = |connections: usize| {
            let mut raised = limits.clone();
            raised.connections_max = connections;
            if !is_set("subscription-bytes") {
                raised.subscription_bytes_max = limits.subscription_bytes_max.max(connections * SUBSCRIPTION_BYTES);
            }
            raised
        };
        let total = |limits: &Limits| limits.memory_budget(self.cores).total_bytes();
        let cost = |connections| total(&with_connections(connections)) - total(&limits);

        let DeviceLimits { waiting_bytes_max, frame_bytes_max, .. } = limits.devices;
        let spare = waiting_bytes_max.saturating_sub(WAITING_FRAMES_MIN * frame_bytes_max).min(waiting_bytes_max / 2);
        let is_affordable = |connections| Ok(cost(connections) <= spare);
        let Some(connections) = find_largest_satisfying(limits.connections_max, wanted, is_affordable)? else {
            return Ok(limits);
        };

        let mut traded = with_connections(connections);
        traded.devices.waiting_bytes_max -= cost(connections);
        Ok(traded)
    }

    /// Returns an upper bound for the `AEP_BUFFER_BYTES` that earlier releases derived from these settings.
    fn replay_bytes_of_earlier_releases(&self) -> Result<usize, ConfigError> {
        // Up to 0.5.0, the default connections took less of the budget, and almost nothing with few descriptors.
        let few_connections = Self { connections: 0, machine: Machine { descriptors: 0, ..self.machine }, ..*self };
        // Up to 0.3.0, the largest body did not shrink for connections, and the buffers must hold several.
        let large_bodies = Self { message_bytes: DeviceLimits::default().frame_bytes_max, ..few_connections };

        let replay_bytes = |plan: Self| -> Result<usize, ConfigError> {
            Ok(plan.with_largest_share()?.resolve_planned_limits()?.replay_bytes_max)
        };
        Ok(replay_bytes(few_connections)?.max(replay_bytes(large_bodies)?))
    }

    /// Returns the error for a budget that cannot hold a useful relay. It names a budget that can.
    fn budget_too_small_error(&self) -> Result<ConfigError, ConfigError> {
        let Self { settings, cores, machine, memory, .. } = *self;
        let is_too_small =
            |mib: usize| Ok(!Self::for_smallest_useful_relay(settings, cores, machine, mib << 20).fits_budget()?);
        let given = memory >> 20;
        let needed = find_largest_satisfying(given, BYTES_MAX >> 20, is_too_small)?.unwrap_or(given) + 1;
        let or_fewer_cores = if cores > 1 { ", or lower AEP_CORES" } else { "" };
        Ok(ConfigError::new(format!(
            "AEP_MEMORY is {given} MiB, but with AEP_CORES={cores} and these features the relay needs at least {needed} \
             MiB; raise AEP_MEMORY or the container's memory limit{or_fewer_cores}"
        )))
    }

    /// Resolves the limits, with this plan's defaults.
    fn resolve_planned_limits(&self) -> Result<Limits, ConfigError> {
        let Self { settings, cores, machine, memory, message_bytes, connections, share } = *self;
        let defaults = Limits::default();
        let share = share.max((connections * SUBSCRIPTION_BYTES * SHARES).div_ceil(defaults.subscription_bytes_max));
        let scaled = |default: usize| default * share / SHARES;

        let sessions = settings.read_switch("sessions", false)?;
        let has_devices = settings.read_switch("devices", false)?;
        let [tls, cluster] = ["tls-cert", "cluster-url"].map(|flag| settings.find_by_precedence(flag).is_some());

        let possible = machine.connection_capacity(cores).min(limits::CONNECTIONS_MAX);
        let proportional = scaled(possible.min(CONNECTIONS_DEFAULT));
        // A plan without a share sizes the messages, which come before further connections.
        let affordable = if self.share == 0 { 0 } else { scaled(CONNECTIONS_DEFAULT) };
        // Connections beyond the plan's proportion of the descriptors must not take those of the reserve.
        let with_reserve = affordable.min(machine.connection_capacity_with_reserve(cores));
        let connections_max = proportional.max(with_reserve).max(connections).clamp(1, possible);

        // Buffers that must hold whole bodies get at most half of the memory.
        let body_bytes = (memory / 2 / Limits::bodies_min(cores)).clamp(MESSAGE_BYTES_MIN, defaults.body_bytes_max);
        let waiting_bytes = defaults.devices.waiting_bytes_max;
        let devices = DeviceLimits {
            on: has_devices,
            frame_bytes_max: if has_devices { message_bytes } else { defaults.devices.frame_bytes_max },
            waiting_bytes_max: waiting_bytes.min(memory / 3).max(scaled(waiting_bytes)).max(1),
            ..defaults.devices
        };

        let limits = Limits {
            history: settings.read_switch("history", false)?,
            anonymous_clients: settings.has_anonymous_clients,
            tls,
            cluster,
            sessions,
            devices,
            connections_max,
            body_bytes_max: body_bytes.min(message_bytes),
            // A default of 0 is raised to its minimum, whatever the share.
            write_queue_bytes_max: 0,
            ..defaults
        };

        resolve_limit_rows(settings, limits.with_compression_memory_limit(memory / 4 / cores), cores, scaled)
    }
}

/// Returns the largest value from `least` to `most` for which `holds` is true. It must be true for all smaller values.
fn find_largest_satisfying(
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
    let mut low = least;
    let mut high = most;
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
    use crate::ops::config::{Config, Flags};

    const FEATURES: [&str; 5] =
        ["--compression", "--history", "--sessions", "--devices", "--cluster-url=nats://127.0.0.1:4222"];

    fn flags_with_memory_and_cores(mib: usize, cores: usize, features: &[&str]) -> Flags {
        let sizes = [format!("--memory={mib}MiB"), format!("--cores={cores}")];
        let sizes = sizes.iter().map(String::as_str);
        Flags::from_words(sizes.chain(features.iter().copied()))
    }

    fn resolve_test_config(
        mib: usize,
        cores: usize,
        features: &[&str],
        descriptors: u64,
    ) -> Result<Config, ConfigError> {
        Config::resolve(
            &flags_with_memory_and_cores(mib, cores, features),
            &|_| None,
            Machine { cores, descriptors, memory: 1 << 40 },
        )
    }

    #[track_caller]
    fn assert_usable_limits(config: &Config, mib: usize, descriptors: u64) {
        let limits = &config.limits;
        assert!(config.budget().total_bytes() <= mib << 20, "{}", config.budget());
        let connections = mib.min(1000).min(config.machine.connection_capacity(config.cores));
        assert!(limits.connections_max >= connections, "{} of {descriptors} descriptors", limits.connections_max);
        assert!(limits.subscription_bytes_max >= connections * 2048, "{}", config.budget());
        assert!(limits.body_bytes_max.min(limits.devices.frame_bytes_max) >= 256 << 10, "{limits:?}");
    }

    #[test]
    #[ignore = "slow"]
    fn any_budget_gives_usable_limits_or_an_error_naming_a_sufficient_budget() {
        let sizes = [1, 16, 48, 96, 192, 256, 384, 768, 1536, 2200, 6144, 40_000];
        let mut outcomes = [0, 0];
        for (case, set) in (0..1 << FEATURES.len()).flat_map(|set| [set; 24]).enumerate() {
            let features: Vec<_> = (0..FEATURES.len()).filter(|bit| set >> bit & 1 == 1).map(|i| FEATURES[i]).collect();
            if features.contains(&FEATURES[1]) && features.contains(&FEATURES[4]) {
                continue;
            }

            // The lengths of the lists have no common factor, so the cases cover their combinations evenly.
            let mib = sizes[case % 12];
            let cores = [1, 2, 3, 8, 16, 32, 64][case % 7];
            let descriptors = [2048, 20_000, 65_536, 1 << 19, 1 << 20][case % 5];
            eprintln!("{mib} MiB, {cores} cores, {descriptors} descriptors, {features:?}");

            let resolved = resolve_test_config(mib, cores, &features, descriptors);
            outcomes[usize::from(resolved.is_err())] += 1;
            let error = match resolved {
                Ok(config) => {
                    assert_usable_limits(&config, mib, descriptors);
                    continue;
                }
                Err(error) => error.to_string(),
            };

            let needed = error.split_once("at least ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
            let needed: usize = needed.unwrap_or_else(|| panic!("{error}"));
            assert!((mib + 1..1536).contains(&needed), "{error}");
            assert_usable_limits(
                &resolve_test_config(needed, cores, &features, descriptors).unwrap(),
                needed,
                descriptors,
            );
        }

        assert!(outcomes.iter().all(|count| *count > 100), "{outcomes:?}");
    }

    fn resolve_on_64_cpus(flags: &[&str]) -> (Flags, Result<Config, ConfigError>) {
        let arguments = Flags::from_words(flags.iter().copied());
        let config =
            Config::resolve(&arguments, &|_| None, Machine { cores: 64, descriptors: 20_000, memory: 1 << 40 });
        (arguments, config)
    }

    #[test]
    fn a_small_budget_on_many_cpus_lowers_the_default_cores() {
        assert_eq!(resolve_on_64_cpus(&["--memory=192MiB"]).1.unwrap().cores, 12);
        for feature in ["--compression", "--history", "--sessions", "--devices"] {
            let config = resolve_on_64_cpus(&["--memory=256MiB", feature]).1.unwrap();
            assert_usable_limits(&config, 256, 20_000);
            assert!((2..=16).contains(&config.cores), "{} cores with {feature}", config.cores);
            assert!(config.limits.body_bytes_max >= 1 << 20, "{feature}");
            assert!(config.notices().iter().any(|notice| notice.contains("of 64 CPUs")));
            let (edited, _) = resolve_on_64_cpus(&["--memory=256MiB", feature, "--heartbeat=3"]);
            assert_eq!(config.resolve_reload(&edited, &|_| None).unwrap().1, ["heartbeat"]);
        }
    }

    #[test]
    fn a_relay_with_an_explicit_limit_starts_without_lowering_its_core_count() {
        for limit in ["--max-connections=500", "--max-body=16MiB", "--buffer-bytes=180MiB"] {
            assert_eq!(resolve_on_64_cpus(&["--memory=192MiB", limit]).1.unwrap().cores, 64, "{limit}");
        }
    }

    #[test]
    fn cores_that_fit_or_are_set_are_not_lowered() {
        assert_eq!(resolve_on_64_cpus(&["--memory=256MiB"]).1.unwrap().cores, 64);
        let error = resolve_on_64_cpus(&["--memory=192MiB", "--cores=64"]).1.unwrap_err().to_string();
        assert!(error.contains("lower AEP_CORES"), "{error}");
    }

    #[test]
    fn compression_on_many_cores_keeps_the_preferred_connections_and_the_body_size() {
        let [plain, compressed] =
            [&[][..], &FEATURES[..1]].map(|features| resolve_test_config(1536, 32, features, 20_000).unwrap());
        assert!(plain.limits.connections_max.min(compressed.limits.connections_max) >= 3 * 1536);
        assert_eq!(compressed.limits.body_bytes_max, plain.limits.body_bytes_max);
        assert_eq!(resolve_test_config(256, 2, &FEATURES[..1], 20_000).unwrap().limits.compressors_max, 32);
    }

    #[test]
    fn message_size_limit_shrinks_only_if_too_few_connections_would_fit() {
        let roomy = resolve_test_config(768, 2, &["--devices"], 20_000).unwrap().limits;
        assert_eq!((roomy.body_bytes_max, roomy.devices.frame_bytes_max), (16 << 20, 32 << 20));
        assert!(roomy.connections_max >= 1244, "{}", roomy.connections_max);
        let tight = resolve_test_config(768, 8, &["--devices"], 20_000).unwrap().limits;
        assert!(tight.devices.frame_bytes_max < 32 << 20 && tight.connections_max >= 768);
        let chosen = resolve_test_config(768, 8, &["--devices", "--max-connections=10"], 20_000).unwrap().limits;
        assert_eq!(chosen.devices.frame_bytes_max, 32 << 20);
    }

    #[test]
    fn only_the_phones_queues_pay_for_the_device_relays_connections() {
        for features in [&FEATURES[3..4], &FEATURES[2..4], &FEATURES[..4], &FEATURES[2..]] {
            for (mib, cores, descriptors) in [(768, 2, 20_000), (768, 8, 1 << 20), (768, 2, 1024), (1024, 4, 4096)] {
                let config = resolve_test_config(mib, cores, features, descriptors).unwrap();
                let whole_queues = [features, &["--device-waiting-bytes=256MiB"]].concat();
                let untraded = resolve_test_config(mib, cores, &whole_queues, descriptors).unwrap();
                let Limits { connections_max, subscription_bytes_max, .. } = config.limits;

                assert_usable_limits(&config, mib, descriptors);
                assert!(connections_max >= config.machine.connection_capacity_with_reserve(cores).min(3840));
                assert!(subscription_bytes_max >= untraded.limits.subscription_bytes_max.max(connections_max * 2048));
                assert!(config.reserved_publisher_connections() >= untraded.reserved_publisher_connections());
                assert!(config.limits.devices.waiting_bytes_max >= 128 << 20);
                assert_eq!(untraded.limits.devices.waiting_bytes_max, 256 << 20);

                let mut expected = Limits { connections_max, subscription_bytes_max, ..untraded.limits };
                expected.devices.waiting_bytes_max = config.limits.devices.waiting_bytes_max;
                assert_eq!(config.limits, expected);

                let same_flags = flags_with_memory_and_cores(mib, cores, features);
                assert_eq!(config.resolve_reload(&same_flags, &|_| None).unwrap().0.limits, expected);
            }
        }
    }

    #[test]
    fn descriptors_only_cap_the_connection_limit() {
        for mib in [512, 768, 1024, 3072, 20_000] {
            for features in [&[][..], &FEATURES[..3]] {
                let unlimited = resolve_test_config(mib, 2, features, 1 << 30).unwrap();

                for descriptors in [1024, 4096, 20_000, 65_536] {
                    let config = resolve_test_config(mib, 2, features, descriptors).unwrap();
                    let least =
                        unlimited.limits.connections_max.min(config.machine.connection_capacity_with_reserve(2));
                    let most = unlimited.limits.connections_max.min(config.machine.connection_capacity(2));

                    assert_usable_limits(&config, mib, descriptors);
                    assert!(
                        (least..=most).contains(&config.limits.connections_max),
                        "{mib} MiB, {descriptors} descriptors"
                    );
                    assert!(config.limits.replay_bytes_max >= unlimited.limits.replay_bytes_max);
                }
            }
        }
    }

    #[test]
    fn the_default_connection_limit_follows_the_memory_and_the_descriptors() {
        for (mib, descriptors, expected) in [
            (256, 1024, 839),
            (768, 1024, 928),
            (768, 4096, 3569),
            (768, 20_000, 14_843),
            (2048, 20_000, 17_706),
            (4096, 20_000, 19_904),
        ] {
            let config = resolve_test_config(mib, 2, &[], descriptors).unwrap();

            assert_eq!(config.limits.connections_max, expected, "{mib} MiB, {descriptors} descriptors");
        }
    }

    #[test]
    fn a_small_budget_leaves_descriptors_for_the_whole_reserve() {
        for (mib, descriptors) in [(768, 4096), (768, 20_000), (1024, 8192), (1024, 20_000), (2048, 20_000)] {
            let config = resolve_test_config(mib, 2, &[], descriptors).unwrap();
            let whole = config.limits.connections_max / 8;

            assert_eq!(config.reserved_publisher_connections(), whole, "{mib} MiB, {descriptors} descriptors");
        }
    }

    #[test]
    fn deduplication_costs_a_small_budget_no_other_limit() {
        for (mib, cores, features) in [
            (200, 1, &FEATURES[2..3]),
            (384, 2, &FEATURES[1..3]),
            (768, 2, &FEATURES[1..4]),
            (768, 64, &FEATURES[2..3]),
        ] {
            let config = resolve_test_config(mib, cores, features, 20_000).unwrap();
            assert_usable_limits(&config, mib, 20_000);
            assert!(config.limits.session_dedup_bytes_max / cores >= 1000 * 128);

            let disabled = [features, &["--session-dedup-window=0"]].concat();
            let disabled = resolve_test_config(mib, cores, &disabled, 20_000).unwrap().limits;
            let Limits { session_dedup_window, session_dedup_bytes_max, .. } = config.limits;
            assert_eq!(config.limits, Limits { session_dedup_window, session_dedup_bytes_max, ..disabled });
        }
    }

    #[test]
    fn an_explicit_limit_turns_the_budget_error_into_a_warning() {
        for limit in ["--max-connections=50", "--max-body=1MiB", "--buffer-bytes=64MiB"] {
            let config = resolve_test_config(96, 2, &["--sessions", limit], 20_000).unwrap();
            assert!(config.warnings().iter().any(|warning| warning.contains("raise AEP_MEMORY")), "{limit}");
            assert!(config.limits.connections_max >= 50, "{limit}");
        }
    }

    #[test]
    fn a_reload_keeps_a_body_size_that_was_reduced_to_fit() {
        let running = resolve_test_config(128, 2, &["--history"], 20_000).unwrap();
        assert!(running.limits.body_bytes_max < (64 << 20) / Limits::bodies_min(2));
        let (reloaded, changed) = running
            .resolve_reload(&flags_with_memory_and_cores(128, 2, &["--history", "--heartbeat=3"]), &|_| None)
            .unwrap();
        assert_eq!(changed, ["heartbeat"]);
        assert_eq!(reloaded.limits, Limits { heartbeat_interval: Duration::from_secs(3), ..running.limits });
    }
}
