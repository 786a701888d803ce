//! Tests of settings: precedence, defaults, dependencies and errors.

use std::collections::HashMap;

use super::*;
use std::time::Duration;

use crate::limits::FRAMING_BYTES;

const MACHINE: Machine = Machine { cores: 2, descriptors: 20_000, memory: 20 << 30 };

fn resolve_with(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let raw = Flags::from_words(arguments.iter().copied());
    let environment: HashMap<_, _> = environment.iter().copied().collect();
    Config::resolve(&raw, &|name| environment.get(name).map(|value| OsString::from(*value)), MACHINE)
}

fn resolve_error_message(arguments: &[&str], environment: &[(&str, &str)]) -> String {
    resolve_with(arguments, environment).unwrap_err().to_string()
}

/// Returns each setting's flag (without dashes), environment variable and default, as its help text gives them.
fn documented_settings() -> Vec<(String, String, String)> {
    all_setting_rows().map(|row| (row.flag.to_owned(), row.variable_name(), row.default_text())).collect()
}

#[test]
fn empty_configuration_uses_the_documented_defaults() {
    let config = resolve_with(&[], &[]).unwrap();
    assert_eq!(config.address().to_string(), "127.0.0.1:8787");
    assert!(config.token.is_none());
    assert_eq!(config.cores, 2);
    assert_eq!(config.origins, Origins::Local);
    let expected = Limits { connections_max: MACHINE.connection_capacity(2), ..Limits::default() };
    assert_eq!(config.limits, expected);
    assert!(config.warnings().is_empty());
    assert_eq!(config.hosts, None);
}

#[test]
fn every_flag_names_its_variable_and_its_true_default() {
    let plain = resolve_with(&[], &[]).unwrap();
    for (flag, variable, default) in documented_settings() {
        assert_eq!(setting::flag_to_variable(&flag), variable);
        let Some(value) = default.strip_prefix("default ") else {
            assert!(default.starts_with("default: "), "{flag}: {default}");
            continue;
        };
        for config in [
            resolve_with(&[&format!("--{flag}"), value], &[]).unwrap(),
            resolve_with(&[], &[(&variable, value)]).unwrap(),
        ] {
            let listed = |config: &Config| config.listed.iter().map(|row| row.value.clone()).collect::<Vec<_>>();
            assert_eq!(listed(&config), listed(&plain), "{flag}");
            let rest = |config| format!("{:?}", Config { listed: Vec::new(), flags: Flags::default(), ..config });
            assert_eq!(rest(config), rest(plain.clone()), "{flag}");
        }
    }
}

/// Returns whether an error quotes the setting's value. The TLS files are only read as a pair, the map only with a
/// cell's name, a cluster URL may hold a password, and any text is a user name.
fn is_quoted_in_errors(flag: &str) -> bool {
    !["tls-cert", "tls-key", "cell-map", "cluster-url", "cluster-user"].contains(&flag)
}

#[test]
fn every_setting_is_read_from_its_flag_and_its_variable_and_refused_under_that_name() {
    for (flag, variable, _) in documented_settings().into_iter().filter(|(flag, ..)| is_quoted_in_errors(flag)) {
        let flag = format!("--{flag}");
        let nonsense = "a=b\n=c/";
        let by_flag = resolve_error_message(&[&format!("{flag}={nonsense}")], &[(&variable, "ignored")]);
        assert!(by_flag.starts_with(&format!("{flag} is \"a=b\\n=c/\"")), "{by_flag}");
        let by_variable = resolve_error_message(&[], &[(&variable, nonsense)]);
        assert!(by_variable.starts_with(&format!("{variable} is \"a=b\\n=c/\"")), "{by_variable}");
        assert!(by_variable.contains("; accepted: "), "{by_variable}");
    }
}

#[test]
fn the_url_of_a_database_is_checked_and_never_shown() {
    let url = "postgres://ada:hunter2@db.example/relay";
    let config = resolve_with(&[], &[("AEP_DATABASE_URL", url)]).unwrap();
    assert_eq!(config.database_url.as_ref().map(DatabaseUrl::secret), Some(url));
    assert!(!format!("{config:?}").contains("hunter2"));
    for url in ["ada:hunter2@db.example", "mysql://ada:hunter2@db", "postgres://ada:hunter2@db/a b"] {
        let line = resolve_error_message(&[], &[("AEP_DATABASE_URL", url)]);
        assert!(line.starts_with("AEP_DATABASE_URL "), "{line}");
        assert!(!line.contains("hunter2"));
    }
}

#[test]
fn the_admin_listener_needs_a_port_of_its_own() {
    assert!(resolve_error_message(&["--admin=8787"], &[]).starts_with("AEP_ADMIN uses the same port as AEP_PORT"));
    assert!(resolve_error_message(&["--admin=1", "--port=1"], &[]).contains("another port"));
    assert!(resolve_with(&["--admin=0", "--port=0"], &[]).is_ok());
}

#[test]
fn a_flag_wins_over_a_variable_and_an_empty_variable_is_unset() {
    let config = resolve_with(&["--port", "1"], &[("AEP_PORT", "2"), ("AEP_BUFFER", "")]).unwrap();
    assert_eq!(config.port, 1);
    assert_eq!(config.limits.buffer_events_max, 10_000);
    assert_eq!(resolve_with(&[], &[("AEP_PORT", "2")]).unwrap().port, 2);
    assert_eq!(resolve_with(&["--port=1", "--port=3"], &[]).unwrap().port, 3);
    assert!(resolve_error_message(&["--port="], &[]).starts_with("--port is \"\""));
    for (_, variable, _) in documented_settings() {
        assert!(resolve_with(&[], &[(&variable, "")]).is_ok(), "{variable}");
    }
}

#[test]
fn an_error_names_the_setting_its_value_and_the_accepted_values() {
    assert_eq!(
        resolve_error_message(&[], &[("AEP_PORT", "65536")]),
        "AEP_PORT is \"65536\"; accepted: 0 to 65535 (0 takes any free port)"
    );
    assert_eq!(
        resolve_error_message(&["--buffer", "0"], &[]),
        "--buffer is \"0\"; accepted: a count from 1 to 4294967295"
    );
    assert_eq!(
        resolve_error_message(&["--port", "-1"], &[]),
        "--port is \"-1\"; accepted: 0 to 65535 (0 takes any free port)"
    );
    assert_eq!(
        resolve_error_message(&[], &[("AEP_HEARTBEAT", "26")]),
        "AEP_HEARTBEAT is \"26\"; accepted: a duration in seconds, from 1 to 25, optionally with a unit such as \
         ms, s, m or h"
    );
}

#[test]
fn every_count_and_size_is_at_least_one() {
    for (flag, variable, default) in documented_settings() {
        let number =
            default.strip_prefix("default ").is_some_and(|value| value.starts_with(|c: char| c.is_ascii_digit()));
        if number
            && !["session-dedup-window", "session-reconnect-time", "write-delay", "drain-delay"].contains(&&*flag)
            && !["port", "host", "session-idle-time", "drain-spread", "subscription-expiry", "cluster-isolation-time"]
                .contains(&&*flag)
        {
            for value in ["0", "-1", "+1", "1 1", "99999999999999999999"] {
                assert!(resolve_with(&[], &[(&variable, value)]).is_err(), "{variable}={value}");
            }
        }
    }
}

#[test]
fn host_accepts_ipv4_ipv6_and_localhost() {
    for (text, address, shown) in [
        ("0.0.0.0", "0.0.0.0:8787", "0.0.0.0"),
        ("::1", "[::1]:8787", "[::1]"),
        ("[::1]", "[::1]:8787", "[::1]"),
        ("localhost", "127.0.0.1:8787", "localhost"),
        ("::ffff:127.0.0.1", "127.0.0.1:8787", "127.0.0.1"),
        ("[::ffff:10.1.2.3]", "10.1.2.3:8787", "10.1.2.3"),
    ] {
        let config = resolve_with(&["--host", text], &[]).unwrap();
        assert_eq!(config.address().to_string(), address);
        assert_eq!(config.host.to_string(), shown);
    }
    assert_eq!(Host::resolve_name("localhost"), Some(Ipv4Addr::LOCALHOST.into()));
    for text in ["0", "0x0", "127.0.0.1:80", "[127.0.0.1]", "::1]", "256.0.0.1", ":: 1"] {
        assert!(
            resolve_error_message(&[], &[("AEP_HOST", text)]).contains("accepted: an IPv4 or IPv6 address"),
            "{text}"
        );
    }
}

#[test]
fn the_session_limit_sizes_position_logs_only_if_it_is_set() {
    for (flags, expected) in [
        (&[][..], [10_000, 10_000, 500]),
        (&["--history"], [10_000, 10_000, 500]),
        (&["--max-from=7"], [10_000, 7, 500]),
        (&["--max-sessions=10000"], [10_000; 3]),
        (&["--history", "--max-sessions=2000"], [2000; 3]),
    ] {
        let limits = resolve_with(flags, &[("AEP_DATA_DIR", "/data")]).unwrap().limits;
        assert_eq!(
            [limits.sessions_max, limits.from_positions_max, limits.closing_sessions_max],
            expected,
            "{flags:?}"
        );
    }
}

#[test]
fn derived_defaults_follow_other_settings() {
    let limits = resolve_with(&["--max-sessions=7", "--max-body=1GiB", "--cores=4"], &[]).unwrap().limits;
    assert_eq!(limits.from_positions_max, 7);
    assert_eq!(limits.write_queue_bytes_max, (1 << 30) + FRAMING_BYTES);
    assert_eq!(limits.backlog_bytes_max, limits.write_queue_bytes_max);
    assert_eq!(limits.delivery_bytes_max, limits.write_queue_bytes_max);
    assert_eq!(limits.receiving_bytes_max, 1 << 30);
    assert_eq!(limits.replay_bytes_max, 16 << 30);
}

#[test]
fn a_limit_too_small_for_the_largest_event_is_refused_with_the_reason() {
    let body = 16usize << 20;
    for (variable, least, why) in [
        ("AEP_QUEUE_BYTES", body + FRAMING_BYTES, "AEP_MAX_BODY plus 65536 bytes of framing"),
        ("AEP_DELIVERY_BYTES", body + FRAMING_BYTES, "AEP_MAX_BODY plus 65536 bytes of framing"),
        ("AEP_BACKLOG_BYTES", body + FRAMING_BYTES, "AEP_QUEUE_BYTES"),
        ("AEP_RECEIVE_BYTES", body, "AEP_MAX_BODY"),
        ("AEP_SUBSCRIPTION_BYTES", body, "AEP_MAX_BODY"),
        ("AEP_BUFFER_BYTES", 2 * 4 * body, "four times AEP_MAX_BODY for each core"),
    ] {
        assert!(resolve_with(&[], &[(variable, &least.to_string())]).is_ok(), "{variable}");
        let line = resolve_error_message(&[], &[(variable, &(least - 1).to_string())]);
        assert!(line.contains(&format!("from {least} ({why})")), "{line}");
    }
    assert_eq!(FRAMING_BYTES, 65_536);
    assert_eq!(crate::limits::REPLAY_EVENTS_PER_CORE_MIN, 4);
}

#[test]
fn durations_may_be_fractions_of_a_second() {
    let limits = resolve_with(&["--head-time=0.2"], &[("AEP_HEARTBEAT", "1.5")]).unwrap().limits;
    assert_eq!(limits.head_time, Duration::from_millis(200));
    assert_eq!(limits.heartbeat_interval, Duration::from_millis(1500));
}

#[test]
fn a_token_that_cannot_be_sent_is_refused_without_being_shown() {
    for token in ["two words", "tab\there", "ünicode-hunter2", &"x".repeat(1025)] {
        let line = resolve_error_message(&[], &[("AEP_TOKEN", token)]);
        assert!(line.starts_with("AEP_TOKEN is invalid; accepted: 1 to 1024"), "{line}");
        assert!(!line.contains(token));
    }
    let config = resolve_with(&[], &[("AEP_TOKEN", "hunter2")]).unwrap();
    assert!(config.token.is_some());
    assert!(!format!("{config:?}").contains("hunter2"));
}

#[cfg(feature = "cluster")]
#[test]
fn a_cluster_url_needs_a_valid_port() {
    assert!(resolve_with(&["--cluster-url", "nats://a:65535,tls://[::1]"], &[]).is_ok());
    assert!(resolve_with(&["--cluster-url", "nats://a:4222,nats://b:80800"], &[]).is_err());
}

#[test]
fn a_push_url_is_http_or_https_without_a_path() {
    let push_url = |url: &str| resolve_with(&["--push-url", url], &[]).map(|config| config.push_url);
    for url in ["http://gorush", "https://gorush:8088", "http://127.0.0.1:8088", "http://[::1]:8088"] {
        assert_eq!(push_url(url), Ok(Some(url.to_owned())));
    }
    for url in ["ftp://gorush:8088", "gorush:8088", "http://gorush:8088/api/push", "http://me:word@gorush", "http://"] {
        assert!(push_url(url).is_err(), "{url}");
    }
}

#[test]
fn two_variables_for_one_token_are_refused() {
    let line = resolve_error_message(&[], &[("AEP_TOKEN", "hunter2"), ("AEP_TOKEN_FILE", "hunter3")]);
    assert_eq!(line, "AEP_TOKEN_FILE and AEP_TOKEN are both set; unset one of them");
}

#[test]
fn too_few_descriptors_are_warned_of() {
    let many = resolve_with(&["--max-connections=50000"], &[]).unwrap().warnings();
    assert!(many.len() == 1 && many[0].contains("AEP_MAX_CONNECTIONS is 50000"), "{many:?}");
}

#[test]
fn without_a_token_a_notice_reports_the_open_access() {
    let notices = |arguments: &[&str]| resolve_with(arguments, &[]).unwrap().notices().concat();
    assert!(notices(&[]).contains("every program on this machine"));
    assert!(notices(&["--host=::ffff:127.0.0.1"]).contains("every program on this machine"));
    assert_eq!(notices(&["--host=::ffff:10.1.2.3"]), "");
    assert!(resolve_with(&[], &[("AEP_TOKEN", "t")]).unwrap().notices().is_empty());
}

#[test]
fn a_port_variable_set_by_kubernetes_is_rejected_with_an_explanation() {
    let line = resolve_error_message(&[], &[("AEP_PORT", "tcp://10.0.0.1:8787")]);
    assert!(line.contains("Kubernetes") && line.contains("enableServiceLinks"), "{line}");
    assert!(!resolve_error_message(&["--port=tcp://10.0.0.1:8787"], &[]).contains("Kubernetes"));
    assert!(!resolve_error_message(&[], &[("AEP_PORT", "http")]).contains("Kubernetes"));
    assert!(resolve_with(&["--port=1"], &[("AEP_PORT", "tcp://10.0.0.1:8787")]).is_ok());
}

#[test]
fn the_listen_address_is_an_allowed_host() {
    for (host, own) in
        [("127.0.0.1", "127.0.0.1:8787"), ("localhost", "localhost"), ("localhost", "127.0.0.1"), ("::1", "[::1]:1")]
    {
        let hosts = resolve_with(&["--host", host, "--hosts=relay.example"], &[]).unwrap().hosts.unwrap();
        assert!(
            hosts.allows(own.as_bytes()) && hosts.allows(b"relay.example") && !hosts.allows(b"evil.test"),
            "{host}"
        );
    }
}

#[test]
fn documented_descriptor_headroom_matches_the_code() {
    let machine = Machine { cores: 1, descriptors: 1000, memory: 64 << 30 };
    assert_eq!(machine.connection_capacity(3), 1000 - 64 - 3 * 16);
}

fn config_with_memory(memory: &str, arguments: &[&str]) -> Config {
    resolve_with(arguments, &[("AEP_MEMORY", memory)]).unwrap()
}

#[test]
fn unset_limits_shrink_to_fit_the_memory_budget() {
    let whole = resolve_with(&[], &[]).unwrap();
    assert_eq!(whole.memory, 15 << 30);
    for memory in [100, 225, 768, 3000usize] {
        let config = config_with_memory(&format!("{memory}MiB"), &[]);
        let total = config.budget().total_bytes();
        assert!(total <= memory << 20 && total > (memory << 20) / 100 * 98, "{memory}: {}", config.budget());
        assert!(config.warnings().is_empty(), "{:?}", config.warnings());
        assert!(config.notices().iter().any(|line| line.contains("AEP_MEMORY")));
        // All defaults shrink by the same factor, unless the body size sets a minimum or descriptors set a maximum.
        let scaled = 100_000 * config.limits.backlog_bytes_max / whole.limits.backlog_bytes_max;
        let expected =
            scaled.min(MACHINE.connection_capacity_with_reserve(2))..=scaled.min(whole.limits.connections_max);
        assert!(expected.contains(&config.limits.connections_max) || memory < 300, "{memory}");
    }
    for (memory, connections) in [("256MiB", 4296), ("768MiB", 14_843), ("2048MiB", 17_706), ("4096MiB", 19_904)] {
        assert_eq!(config_with_memory(memory, &[]).limits.connections_max, connections, "{memory}");
    }
    assert!(!whole.notices().iter().any(|line| line.contains("AEP_MEMORY")));
    assert_eq!(config_with_memory("3000MiB", &[]).limits.body_bytes_max, 16 << 20);
    assert!(config_with_memory("225MiB", &[]).limits.body_bytes_max > 4 << 20);
}

#[test]
fn default_process_wide_byte_limits_grow_with_the_memory_budget() {
    let resolve = |cores: &str, memory: &str, more: &str| {
        let raw = Flags::from_words(["--cores", cores, "--memory", memory, more]);
        let config = Config::resolve(&raw, &|_| None, Machine { descriptors: 1 << 20, ..MACHINE }).unwrap();
        assert!(config.budget().total_bytes() <= config.memory && !config.is_scaled, "{memory}");
        config.limits
    };
    for (cores, memory, times) in [("2", "15GiB", 1), ("2", "16GiB", 2), ("8", "64GiB", 8), ("64", "512GiB", 64)] {
        let limits = resolve(cores, memory, "--port=0");
        let totals = [limits.subscription_bytes_max, limits.backlog_bytes_max, limits.receiving_bytes_max];
        assert_eq!((totals, limits.replay_bytes_max), ([times * (512 << 20); 3], times << 30), "{memory}");
        assert_eq!(limits.connections_max, (times * 100_000).min(1_000_000), "{memory}");
        assert_eq!((limits.sessions_max, limits.delivery_bytes_max), (10_000, 64 << 20), "{memory}");
    }
    // An explicit limit is kept, and the others grow only as far as the rest of the budget allows.
    let beside = resolve("2", "64GiB", "--buffer-bytes=56GiB");
    assert!(((1 << 30)..(2 << 30)).contains(&beside.subscription_bytes_max), "{}", beside.subscription_bytes_max);
    assert_eq!(config_with_memory("512GiB", &[]).limits.connections_max, MACHINE.connection_capacity(2));
}

#[test]
fn explicit_limits_are_kept_and_defaults_shrink() {
    let alone = config_with_memory("768MiB", &[]).limits;
    let beside = config_with_memory("768MiB", &["--backlog-bytes=300MiB"]);
    assert_eq!(beside.limits.backlog_bytes_max, 300 << 20);
    assert!(beside.limits.replay_bytes_max < alone.replay_bytes_max);
    assert!(beside.budget().total_bytes() <= 768 << 20 && beside.warnings().is_empty());

    let over = config_with_memory("225MiB", &["--backlog-bytes=300MiB"]).warnings();
    assert!(
        over.len() == 1
            && over[0].contains("AEP_MEMORY is 225 MiB, but the other limits let the relay use more (at most "),
        "{over:?}"
    );
    assert!(over[0].contains("backlogs of slow consumers 300 MiB"), "{over:?}");
}

#[test]
fn memory_budget_defaults_to_three_quarters_of_the_machines_memory() {
    let small = Machine { memory: 400 << 20, ..MACHINE };
    let config = Config::resolve(&Flags::default(), &|_| None, small).unwrap();
    assert_eq!(config.memory, 300 << 20);
    assert!(config.budget().total_bytes() <= 300 << 20);
}

/// A temporary configuration file, removed on drop.
struct TomlFile(PathBuf);

impl TomlFile {
    fn with_text(name: &str, text: &str) -> Self {
        let path = std::env::temp_dir().join(format!("aep-relay-{name}-{}.toml", uuid::Uuid::new_v4()));
        std::fs::write(&path, text).unwrap();
        Self(path)
    }

    fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }
}

impl Drop for TomlFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[test]
fn ten_times_the_named_tokens_cost_at_most_twice_as_much_each_and_errors_keep_their_line() {
    let token = TomlFile::with_text("token", "0123456789abcdef0123456789abcdef");
    let entry = |path: &str| format!("[[auth.token]]\nname = \"a\"\nfile = {path:?}\n");

    let searched_bytes = |count: usize| {
        let file = TomlFile::with_text("tokens", &(entry(token.path()).repeat(count) + &entry("/missing")));
        let error = resolve_error_message(&["--config", file.path()], &[]);
        assert!(error.contains(&format!("{}:{}: file", file.path(), 3 * count + 1)), "{error}");
        file::SEARCHED_BYTES.take()
    };

    let [few, many] = [80, 800].map(searched_bytes);
    assert!(many <= 20 * few, "{few} bytes searched for line breaks, then {many}");
}

#[test]
fn flags_override_variables_and_variables_override_the_file() {
    let file = TomlFile::with_text("order", "buffer = 1\nmax-batch = 1\nport = 1\nmax-body = 1048576\n");
    let config = resolve_with(
        &["--buffer=3", "--config", file.path()],
        &[("AEP_BUFFER", "2"), ("AEP_MAX_BATCH", "2"), ("AEP_PORT", "")],
    )
    .unwrap();
    let limits = &config.limits;
    assert_eq!((limits.buffer_events_max, limits.batch_events_max, config.port), (3, 2, 1));
    let listed = |name| config.settings().iter().find(|row| row.name == name).map(|row| (&*row.value, row.source));
    for (name, value, source) in [
        ("buffer", "3", Source::Flag),
        ("max-batch", "2", Source::Environment),
        ("port", "1", Source::File),
        ("max-body", "1MiB", Source::File),
        ("cores", "2", Source::Default),
        ("host", "127.0.0.1", Source::Default),
        ("hosts", "unset", Source::Default),
        ("token", "unset", Source::Default),
    ] {
        assert_eq!(listed(name), Some((value, source)), "{name}");
    }
}

#[test]
fn every_setting_is_read_from_the_file_and_refused_with_its_line() {
    for (flag, ..) in
        documented_settings().into_iter().filter(|(flag, ..)| flag != "config" && is_quoted_in_errors(flag))
    {
        let file = TomlFile::with_text(&flag, &format!("\n{flag} = \"a=b\\n=c/\""));
        let line = resolve_error_message(&[], &[("AEP_CONFIG", file.path())]);
        assert!(line.starts_with(&format!("{}:2: {flag} is \"a=b\\n=c/\"", file.path())), "{line}");
        assert!(line.contains("; accepted: "), "{line}");
    }
}

#[test]
fn token_variable_overrides_token_file_in_the_configuration_file() {
    let file = TomlFile::with_text("token", "token-file = \"/nowhere\"");
    let config = resolve_with(&["--config", file.path()], &[("AEP_TOKEN", "hunter2")]).unwrap();
    let token = config.settings().iter().find(|row| row.name == "token").unwrap();
    assert_eq!((&*token.value, token.source), ("set", Source::Environment));
    assert!(resolve_error_message(&["--config", file.path()], &[]).contains(":1: token-file is \"/nowhere\": "));
}

#[test]
fn an_endless_missing_or_unreadable_file_is_refused() {
    for path in ["/dev/zero", "/nowhere/relay.toml", "/"] {
        let line = resolve_error_message(&["--config", path], &[]);
        assert!(
            line.starts_with(&format!("--config is {path:?}: ")) && line.contains("; accepted: the path"),
            "{line}"
        );
    }
}

/// Starts with the file `before`, then reloads it as `after`.
fn start_and_reload(
    environment: &[(&str, &str)],
    before: &str,
    after: &str,
) -> Result<(Config, Vec<&'static str>), String> {
    let file = TomlFile::with_text("reload", before);
    let raw = Flags::from_words(["--config", file.path()]);
    let variable = |name: &str| environment.iter().find(|(of, _)| *of == name).map(|(_, value)| OsString::from(value));
    let running = Config::resolve(&raw, &variable, MACHINE).unwrap();
    std::fs::write(file.path(), after).unwrap();
    running.resolve_reload(&raw, &variable).map_err(|error| error.to_string())
}

#[test]
fn a_reload_keeps_defaults_that_need_a_restart() {
    // With little memory, each default depends on all other limits.
    let short = [("AEP_MEMORY", "300MiB")];
    let (config, changed) = start_and_reload(&short, "max-body = \"4MiB\"", "max-body = \"2MiB\"\nbuffer = 7").unwrap();
    assert_eq!(changed, ["buffer", "max-body"]);
    assert_eq!(config.limits.body_bytes_max, 2 << 20);
    assert_eq!(config.limits.write_queue_bytes_max, (4 << 20) + FRAMING_BYTES);
    let raised = start_and_reload(&short, "max-body = \"2MiB\"", "max-body = \"3MiB\"").unwrap_err();
    assert!(
        raised.starts_with("queue-bytes (which cannot change without a restart) is \"2112KiB\"; accepted: a size "),
        "{raised}"
    );
    let unset = start_and_reload(&short, "session-max-open = 5", "").unwrap_err();
    assert_eq!(unset, "session-max-open was changed, which needs a restart");
    assert_eq!(
        start_and_reload(&short, "buffer = 10000", "").unwrap().1,
        Vec::<&str>::new(),
        "the old value equals the default"
    );
}

#[test]
fn a_refused_reload_names_the_edited_setting_instead_of_a_default_that_no_longer_fits() {
    let small = [("AEP_MEMORY", "800MiB")];
    for (edit, name) in [("sessions = true", "sessions"), ("devices = true", "devices"), ("cores = 4", "cores")] {
        assert_eq!(
            start_and_reload(&small, "", edit).unwrap_err(),
            format!("{name} was changed, which needs a restart")
        );
    }
}

#[test]
fn every_switch_accepts_the_usual_words_in_any_case() {
    for (words, expected) in [(["ON", "True", "yes\r", " 1"], true), (["Off", "FALSE", "No", "0"], false)] {
        for word in words {
            let environment = ["AEP_METRICS", "AEP_PAGE", "AEP_SESSIONS", "AEP_DEVICES"].map(|name| (name, word));
            let Config { metrics, page, limits, .. } = resolve_with(&[], &environment).unwrap();
            assert_eq!([metrics, page, limits.sessions, limits.devices.on], [expected; 4], "{word}");
        }
    }
}

#[test]
fn values_are_accepted_in_common_notations() {
    let file =
        TomlFile::with_text("typed", "idle-time = '5m'\nlog-format = 'JSON'\nhosts = ['a.example', 'b.example']");
    let arguments = ["--config", file.path(), "--head-time", "20s", "--memory", "1GB", "--data-dir", "sessions"];
    let config = resolve_with(&arguments, &[("AEP_TOKEN", "\u{feff}hunter2\r\n")]).unwrap();
    assert_eq!([config.limits.head_time.as_secs(), config.limits.keep_alive_time.as_secs()], [20, 300]);
    assert_eq!((config.memory, config.log_format), (1_000_000_000, LogFormat::Json));
    assert_eq!(config.data_dir, Path::new("sessions"));
    assert_eq!(config.token, Token::parse(b"hunter2"));
    assert!(config.hosts.unwrap().allows(b"b.example"));
}

#[test]
fn a_blank_secret_is_refused_rather_than_treated_as_unset() {
    for name in ["AEP_TOKEN", "AEP_TOKEN_FILE", "AEP_ADMIN_TOKEN", "AEP_METRICS_TOKEN", "AEP_CONFIG"] {
        assert!(resolve_error_message(&[], &[(name, "\r\n")]).starts_with(name));
    }
}

#[test]
fn a_tilde_that_cannot_be_expanded_is_refused() {
    assert!(resolve_error_message(&["--snapshot=~/s"], &[]).contains("HOME is not set"));
}

#[test]
fn a_flag_without_effect_causes_a_warning() {
    let warnings = |arguments: &[&str]| resolve_with(arguments, &[]).unwrap().warnings();
    assert_eq!(warnings(&["--listen=unix:/a", "--port=1"]), ["--port has no effect with --listen"]);
    assert_eq!(warnings(&["--device-rate=1"]), ["--device-rate has no effect without --devices"]);
    assert!(warnings(&["--device-rate=1", "--devices", "--data-dir=x", "--sessions=off"]).is_empty());
}
