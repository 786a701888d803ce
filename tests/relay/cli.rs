//! The relay's command line: exit statuses, stdout and stderr (protocol §1).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::support::*;

/// Runs the relay until it exits. This hangs if the arguments let the relay start serving.
fn run_relay_to_exit(arguments: &[&str], environment: &[(&str, &str)]) -> Output {
    let mut command = Command::new(Relay::binary_path());
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AEP_")) {
        command.env_remove(name);
    }
    command.args(arguments).envs(environment.iter().copied()).stdin(Stdio::null()).output().unwrap()
}

/// Asserts that startup fails with status 2 and one error line. Returns that line.
fn expect_startup_error_line(arguments: &[&str], environment: &[(&str, &str)]) -> String {
    let output = run_relay_to_exit(arguments, environment);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
    let line = String::from_utf8(output.stderr).unwrap();
    assert!(line.ends_with('\n') && line.lines().count() == 1, "{line:?}");
    line.trim_end().to_owned()
}

/// A file that is removed on drop.
struct TempFile(PathBuf);

impl TempFile {
    fn with_content(name: &str, content: &[u8]) -> Self {
        let path = crate::support::scratch_path(name);
        fs::write(&path, content).unwrap();
        Self(path)
    }

    fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

#[test]
fn help_goes_to_standard_output_and_names_every_setting() {
    let output = run_relay_to_exit(&["--help"], &[("AEP_PORT", "not even read")]);
    assert_eq!(output.status.code(), Some(0));
    assert!(output.stderr.is_empty());
    let help = String::from_utf8(output.stdout).unwrap();
    for word in ["--port", "AEP_PORT", "8787", "--max-body", "AEP_MAX_BODY", "--token-file", "AEP_TOKEN", "--version"] {
        assert!(help.contains(word), "{word}\n{help}");
    }
    assert!(!help.contains("--token "), "{help}");
}

#[test]
fn version_goes_to_standard_output() {
    // `AEP_TEST_RELAY` may have been built for another target.
    let output = Command::new(env!("CARGO_BIN_EXE_aep-relay")).arg("--version").output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    let said = String::from_utf8(output.stdout).unwrap();
    let build =
        said.strip_prefix(concat!("aep-relay ", env!("CARGO_PKG_VERSION"), " (")).unwrap_or_else(|| panic!("{said}"));
    assert!(build.ends_with(&format!("{}-unknown-linux-gnu)\n", std::env::consts::ARCH)), "{said}");
}

#[test]
fn bad_value_gives_one_line_with_the_setting_value_and_accepted_values() {
    for (variable, value, accepted) in [
        ("AEP_PORT", "65536", "0 to 65535"),
        ("AEP_PORT", "http", "0 to 65535"),
        ("AEP_HOST", "not a host", "an IPv4 or IPv6 address"),
        ("AEP_BUFFER", "0", "a count from 1"),
        ("AEP_MAX_SESSIONS", "-1", "a count from 1"),
        ("AEP_MAX_BODY", "0", "bytes, from 1"),
        ("AEP_MAX_BATCH", "many", "a count from 1"),
        ("AEP_MAX_FROM", "1.5", "a count from 1"),
        ("AEP_CORES", "65", "a count from 1 to 64"),
        ("AEP_HEARTBEAT", "0", "seconds, from 1 to 25"),
        ("AEP_ORIGINS", "good.example", "scheme://host"),
        ("AEP_HOSTS", "http://relay.example", "names or addresses"),
        ("AEP_HOSTS", ".example.com", "leading dot"),
        ("AEP_HISTORY_AGE", "1M", "M is ambiguous"),
        ("AEP_LOG", "a=b=c", "filter directives"),
        ("AEP_METRICS", "maybe", "on or off"),
    ] {
        let line = expect_startup_error_line(&[], &[(variable, value)]);
        assert!(line.starts_with(&format!("aep-relay: {variable} is {value:?}; accepted: ")), "{line}");
        assert!(line.contains(accepted), "{line}");

        let flag = format!("--{}", variable[4..].to_lowercase().replace('_', "-"));
        let line = expect_startup_error_line(&[&format!("{flag}={value}")], &[]);
        assert!(line.starts_with(&format!("aep-relay: {flag} is {value:?}; accepted: ")), "{line}");
    }
}

#[test]
fn port_url_set_by_kubernetes_is_rejected_with_an_explanation() {
    let line = expect_startup_error_line(&[], &[("AEP_PORT", "tcp://10.0.0.1:8787")]);
    assert!(line.starts_with("aep-relay: AEP_PORT is \"tcp://10.0.0.1:8787\"; accepted: 0 to 65535"), "{line}");
    assert!(line.contains("Kubernetes sets AEP_PORT to a tcp:// URL"), "{line}");
}

/// Makes thread creation fail by asking for a stack larger than the address space.
#[test]
fn failure_to_start_a_thread_is_reported() {
    let output = run_relay_to_exit(&["--port=0", "--cores=2"], &[("RUST_MIN_STACK", &(1_u64 << 50).to_string())]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.lines().any(|line| line.starts_with("aep-relay: cannot start a thread")), "{said}");
    assert!(!said.contains("cannot listen"), "{said}");
}

#[test]
fn port_in_use_is_named_in_the_error() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let output = run_relay_to_exit(&["--port", &address.port().to_string()], &[]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains(&format!("aep-relay: cannot listen on {address}: ")), "{said}");
}

#[test]
fn unknown_or_incomplete_flag_gives_a_one_line_error() {
    let line = expect_startup_error_line(&["--prot", "1"], &[]);
    assert!(line.contains("'--prot'") && line.contains("did you mean '--port'?"), "{line}");
    assert!(expect_startup_error_line(&["stray"], &[]).contains("'stray'"));
    assert!(expect_startup_error_line(&["--port"], &[]).contains("--port"));
    assert!(expect_startup_error_line(&["--buffer", "--port"], &[]).contains("--buffer"));
}

#[test]
fn a_token_has_no_flag_and_is_never_shown() {
    for arguments in [&["--token", "hunter2"][..], &["--token=hunter2"]] {
        let line = expect_startup_error_line(arguments, &[]);
        assert!(line.contains("'--token'") && line.contains("'--token-file'") && !line.contains("hunter2"), "{line}");
    }
    let line = expect_startup_error_line(&[], &[("AEP_TOKEN", "hunter2 with spaces")]);
    assert!(line.starts_with("aep-relay: AEP_TOKEN ") && !line.contains("hunter2"), "{line}");
    // An error in another setting does not reveal the token either.
    assert!(!expect_startup_error_line(&["--port=x"], &[("AEP_TOKEN", "hunter2")]).contains("hunter2"));
}

#[test]
fn a_token_file_must_hold_exactly_one_usable_token() {
    for (name, content) in [
        ("empty", &b""[..]),
        ("blank", b"\n"),
        ("two-lines", b"hunter2\nhunter3\n"),
        ("spaces", b"hunter2 hunter3"),
        ("binary", b"hunter2\xff"),
        ("too-long", &[b'h'; 1025]),
    ] {
        let file = TempFile::with_content(name, content);
        let line = expect_startup_error_line(&["--token-file", file.path()], &[]);
        assert!(
            line.starts_with("aep-relay: --token-file is ") && line.contains("a file that holds 1 to 1024"),
            "{line}"
        );
        assert!(!line.contains("hunter2"), "{line}");
        let line = expect_startup_error_line(&[], &[("AEP_TOKEN_FILE", file.path())]);
        assert!(line.starts_with("aep-relay: AEP_TOKEN_FILE is "), "{line}");
    }
    let line = expect_startup_error_line(&["--token-file", "/nonexistent/token"], &[]);
    assert!(line.contains("\"/nonexistent/token\": No such file"), "{line}");
}

#[test]
fn configuration_and_token_files_work_as_windows_saves_them() {
    let encodings: [fn(String) -> Vec<u8>; 2] =
        [String::into_bytes, |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect()];
    for encode in encodings {
        let token = TempFile::with_content("windows-token", &encode("\u{feff}hunter2 \r\n\r\n".to_owned()));
        let file =
            TempFile::with_content("windows.toml", &encode(format!("\u{feff}token-file = {:?}\r\n\r\n", token.path())));
        let relay = Relay::start(|options| {
            options.env("AEP_CONFIG", format!("{}\r", file.path()));
        });
        assert_eq!(relay.get("/metrics").status, 401);
        assert_eq!(relay.request("GET", "/metrics", &[("Authorization", "Bearer hunter2")], b"").status, 200);
    }
}

/// The occupied port makes the relay exit, after it has logged its startup warnings.
#[test]
fn misspelt_variable_gets_a_warning_without_its_value() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let environment = [("AEP_TOEKN", "hunter2"), ("AEP_SOURCE", "hunter3"), ("AEP_PORT", &port)];
    let output = run_relay_to_exit(&[], &environment);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    let line = |text: &str| said.lines().find(|line| line.contains(text)).unwrap_or_else(|| panic!("{said}"));
    assert!(line("ignoring unknown variable AEP_TOEKN; did you mean AEP_TOKEN?").contains("WARN"), "{said}");
    assert!(line("ignoring variables that are not relay settings: AEP_SOURCE").contains("INFO"), "{said}");
    assert!(!said.contains("hunter"), "{said}");
}

#[test]
fn non_unicode_variable_is_rejected_not_ignored() {
    use std::os::unix::ffi::OsStrExt;
    let mut command = Command::new(Relay::binary_path());
    command.env("AEP_PORT", std::ffi::OsStr::from_bytes(b"80\xff"));
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(
        String::from_utf8(output.stderr).unwrap().starts_with("aep-relay: AEP_PORT is \"80"),
        "{:?}",
        output.stdout
    );
}

#[test]
fn invalid_config_fails_startup_and_check_config_with_the_same_error() {
    let file = TempFile::with_content("wrong.toml", b"buffer = 5\nmax-conections = 10\n");
    let expected =
        format!("aep-relay: {}:2: unknown setting max-conections; did you mean max-connections?", file.path());
    assert_eq!(expect_startup_error_line(&["--config", file.path()], &[]), expected);
    assert_eq!(expect_startup_error_line(&["check-config", file.path()], &[]), expected);
}

#[test]
#[cfg(feature = "client")]
fn a_refused_url_is_quoted_without_its_secrets() {
    for (url, quoted) in [
        ("http://relay.example/?access_token=hunter2", "http://relay.example/?…"),
        ("http://relay.example/stream&access_token=hunter2", "http://relay.example/stream&…"),
        ("http://ann:hunter2@relay.example", "http://…@relay.example"),
        ("http://ann:hunter2=@relay.example", "http://…"),
        ("http://relay.example/&token=hunter2", "http://relay.example/&…"),
        ("relay.example:8787/#token=hunter2", "relay.example:8787/#…"),
        ("ann:hunter2@relay.example", "…@relay.example"),
    ] {
        for line in [
            expect_startup_error_line(&["tail", "--url", url], &[]),
            expect_startup_error_line(&["tail"], &[("AEP_URL", url)]),
            expect_startup_error_line(&["check-config", "--push-url", url], &[]),
        ] {
            assert!(line.contains(quoted) && !line.contains("hunter2"), "{line}");
        }
    }
}

#[test]
fn check_config_prints_the_source_of_each_setting_and_no_secrets() {
    let file = TempFile::with_content("right.toml", b"buffer = 5\nmax-batch = 5\n");
    let output = run_relay_to_exit(
        &["check-config", file.path(), "--host=0.0.0.0"],
        &[("AEP_MAX_BATCH", "7"), ("AEP_TOKEN", "hunter2")],
    );
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    let rows: Vec<Vec<&str>> = said.lines().map(|line| line.split_whitespace().collect()).collect();
    for row in [
        ["buffer", "5", "file"],
        ["max-batch", "7", "environment"],
        ["host", "0.0.0.0", "flag"],
        ["heartbeat", "15", "default"],
        ["token", "set", "environment"],
    ] {
        assert!(rows.iter().any(|said| said.starts_with(&row)), "{row:?}\n{said}");
    }
    assert!(!said.contains("hunter2"));
}

#[track_caller]
fn run_for_stdout(arguments: &[&str], environment: &[(&str, &str)]) -> String {
    let output = run_relay_to_exit(arguments, environment);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn short_help_fits_in_60_lines_with_three_examples() {
    let help = run_for_stdout(&["-h"], &[]);
    assert!(help.lines().count() <= 60, "{help}");
    assert!(help.contains("--port") && !help.contains("--max-scalars"), "{help}");
    assert_eq!(help.lines().filter(|line| line.starts_with("  aep-relay ")).count(), 3, "{help}");
    assert_eq!(run_for_stdout(&["help"], &[]), run_for_stdout(&["--help"], &[]));
}

#[cfg(feature = "client")]
#[test]
fn both_forms_of_the_help_list_every_command_that_has_a_man_page_with_the_everyday_ones_first() {
    let man = run_for_stdout(&["generate", "man"], &[]);
    let titles = man.lines().filter_map(|line| line.strip_prefix(".TH aep-relay-")?.split(' ').next());
    let mut commands: Vec<&str> = Vec::new();
    for title in titles {
        // The pages of a command's own subcommands follow its page.
        let is_nested = commands.last().is_some_and(|last| title.starts_with(&format!("{last}-")));
        commands.extend((!is_nested).then_some(title));
    }
    assert!(commands.len() > 30 && commands.starts_with(&["demo", "setup", "doctor", "serve", "tail"]), "{commands:?}");
    for flag in ["-h", "--help"] {
        let help = run_for_stdout(&[flag], &[]);
        let groups = help.split_once("Get started:").unwrap().1.split_once("Options:").unwrap().0;
        let mut words = groups.split([' ', ',', '\n']);
        assert!(commands.iter().all(|command| words.any(|word| word == *command)), "{commands:?}\n{help}");
    }
}

#[test]
fn serve_accepts_flags_before_and_after_it_and_reloads() {
    let file = TempFile::with_content("serve.toml", b"max-batch = 1\n");
    let mut relay = Relay::start(|options| {
        options.run_shell_before_start(&format!(
            "set -- --host 127.0.0.1 --metrics serve --page off --config {:?}",
            file.path()
        ));
    });
    let batch = numbered_events("s", 0..2);
    relay.post_ndjson(batch.join("\n")).expect_error(413, "too-many-events");
    fs::write(&file.0, "max-batch = 2\n").unwrap();
    relay.reload();
    relay.publish(&batch);
    assert!(relay.terminate().success());
    assert!(expect_startup_error_line(&["serve", "--max-body", "x"], &[]).contains("--max-body"));
    assert!(run_for_stdout(&["serve", "--help"], &[]).contains("--max-scalars"));
    assert!(run_for_stdout(&["serve", "-h"], &[]).lines().count() <= 60);
}

#[test]
fn a_small_plain_number_for_a_long_duration_gets_a_warning() {
    let warns = |flag: &str| run_for_stdout(&["check-config", flag], &[]).contains("add a unit");
    for setting in ["history-age", "cluster-age", "subscription-expiry", "device-resume-time"] {
        let warned = ["90", "90s", "12h", "3600"].map(|value| warns(&format!("--{setting}={value}")));
        assert_eq!(warned, [true, false, false, false], "{setting}");
    }
    assert!(!warns("--subscription-expiry=0") && !warns("--idle-time=30"));
    let relay = Relay::start(|options| _ = options.env("AEP_HISTORY_AGE", 30));
    wait_until("the warning is logged", || relay.stderr().contains("AEP_HISTORY_AGE is 30, which means 30 seconds"));
}

#[test]
fn the_unit_capital_m_is_refused_in_settings_and_typed_commands() {
    let home = scratch_directory("capital-m");
    let file = TempFile::with_content("units.toml", b"history-age = '1M'");
    let home = home.to_str().unwrap();
    let environment = [("HOME", home), ("XDG_CONFIG_HOME", home), ("XDG_STATE_HOME", home), ("CODEX_HOME", home)];
    for (command, value) in [
        ("check-config", file.path()),
        ("check-config --cluster-age", "1y 6M"),
        ("token sign --sub ann --expires-in", "5M"),
        ("token issue ann --expires-in", "5M"),
        ("key issue ann --scopes read --expires-in", "5M"),
        ("send s cancel --wait", "1M"),
        ("drain --spread", "1M"),
        ("log debug --for", "1M"),
        ("check --warn", "1M"),
        ("notify --format json --max-age", "1M"),
        ("hook install codex --no-check --wait", "5M"),
        ("hook install codex --no-check --wait-while-away", "--away-after=1M"),
        ("setup --dry-run --hook-flags", "--timeout 1M"),
        ("setup --dry-run --add-hook-flags", "--wait-unattended=1M"),
    ] {
        let arguments: Vec<&str> = command.split(' ').chain([value]).collect();
        let line = expect_startup_error_line(&arguments, &environment);
        assert!(line.contains("M is ambiguous; write m for minutes, or months"), "{command}: {line}");
    }
}

#[test]
fn values_in_variables_and_the_file_get_unit_warnings() {
    let report = |[age, cluster_age, rate]: [&str; 3]| {
        let text = format!("history-age = {age}\n[[auth.limit]]\nprincipal = 'token:a'\nbyte-rate = {rate}\n");
        let file = TempFile::with_content("units.toml", text.as_bytes());
        run_for_stdout(&["check-config", file.path()], &[("AEP_CLUSTER_AGE", cluster_age)])
    };
    let suspect = report(["100", "200", "10"]);
    let healthy = report(["'1month'", "2m", "'10MB'"]);
    for warning in ["history-age is 1", "AEP_CLUSTER_AGE is 2", "the byte-rate of auth.limit"] {
        assert!(suspect.contains(warning), "{suspect}");
        assert!(!healthy.contains(warning), "{healthy}");
    }
}

#[test]
#[ignore = "slow"]
fn the_help_of_every_subcommand_has_an_example() {
    let mut paths = vec![String::new()];
    let mut checked = 0;
    let mut missing = Vec::new();
    while let Some(path) = paths.pop() {
        let words: Vec<&str> = path.split_whitespace().collect();
        let help = run_for_stdout(&[&["help"], &words[..]].concat(), &[]);
        for help in [&help, &run_for_stdout(&[&words[..], &["-h"]].concat(), &[])] {
            if !help.split_once("Example").is_some_and(|(_, examples)| examples.contains(&format!("aep-relay{path}"))) {
                missing.push(path.clone());
            }
        }
        let first_heading = if path.is_empty() { "Get started:" } else { "Commands:" };
        let listed = help.lines().skip_while(|line| *line != first_heading);
        let listed = listed.take_while(|line| if path.is_empty() { *line != "Options:" } else { !line.is_empty() });
        let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        paths.extend(names.filter(|name| !["", "help"].contains(name)).map(|name| format!("{path} {name}")));
        checked += 1;
    }
    assert!(checked > 15 && missing.is_empty(), "of {checked} commands, these have no example: {missing:?}");
}

#[test]
fn startup_and_check_config_refuse_unusable_files_alike() {
    let file = TempFile::with_content("plain-file", b"not JSON");
    let missing = format!("{}-missing/file", file.path());
    let data = format!("{}-data", file.path());
    for (variable, value, reason) in [
        ("AEP_DATA_DIR", file.path(), "Not a directory"),
        ("AEP_DATA_DIR", &format!("{}/below", file.path()), "Not a directory"),
        ("AEP_SNAPSHOT", &missing, "No such file"),
        ("AEP_SNAPSHOT", env!("CARGO_TARGET_TMPDIR"), "is a directory"),
        ("AEP_DEVICE_POLICY", file.path(), "minimumVersion"),
        ("AEP_DEVICE_POLICY", &missing, "No such file"),
        ("AEP_DATABASE_URL", "postgres://ada:hunter2@127.0.0.1:port/relay", "port"),
        ("AEP_LISTEN", &format!("unix:{missing}"), &missing),
    ] {
        let environment = [("AEP_PORT", "0"), ("AEP_DEVICES", "on"), ("AEP_DATA_DIR", &data), (variable, value)];
        let checked = expect_startup_error_line(&["check-config"], &environment);
        assert!(!Path::new(&data).exists(), "check-config creates nothing");
        let started = run_relay_to_exit(&[], &environment);
        let _missing = fs::remove_dir_all(&data);
        assert!(!started.status.success() && started.stdout.is_empty(), "{started:?}");
        for message in [checked, String::from_utf8(started.stderr).unwrap()] {
            assert!(message.contains(reason) && !message.contains("hunter2"), "{variable}: {message}");
        }
    }
    let unused = run_for_stdout(&["check-config"], &[("AEP_DATA_DIR", file.path())]);
    assert!(unused.contains("warning: cannot use "), "{unused}");
}

#[test]
fn a_tilde_is_the_home_directory_unless_data_is_already_stored_under_that_name() {
    let root = crate::support::scratch_path("tilde");
    fs::create_dir_all(root.join("~/old")).unwrap();
    for (setting, expected) in [("~/data", "home/data"), ("~/old", "~/old")] {
        let _relay = Relay::start(|options| {
            options.run_shell_before_start(&format!("cd {root:?}")).env("HOME", root.join("home").display());
            options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", setting);
        });
        assert!(root.join(expected).join("delivery.db").exists(), "{setting}");
    }
    fs::remove_dir_all(root).unwrap();
}

#[cfg(feature = "client")]
#[test]
fn drain_stops_the_relay_that_the_admin_flag_names() {
    let [(first, first_url), (mut second, second_url)] = [(); 2].map(|()| {
        let relay = Relay::start(|options| {
            options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TOKEN", "operator");
        });
        wait_until("the admin address is printed", || relay.stdout().ends_with('\n'));
        let url = relay.stdout().trim_end().strip_prefix("admin on ").unwrap().to_owned();
        (relay, url)
    });
    let environment = [("AEP_ADMIN_URL", first_url.as_str()), ("AEP_ADMIN_TOKEN", "operator")];
    let port = second_url.rsplit(':').next().unwrap();
    assert!(
        expect_startup_error_line(&["drain", "--admin", port, "--admin-url", &first_url], &environment)
            .contains("both name")
    );
    assert!(expect_startup_error_line(&["drain", "--port", port], &environment).contains("--port does not apply"));
    assert!(
        expect_startup_error_line(&["--drain-spread=5", "drain"], &environment)
            .contains("--drain-spread does not apply")
    );
    run_for_stdout(&["drain", "--admin", port], &environment);
    assert!(second.wait_for_exit().success());
    assert_eq!(first.post_event(event("s", 1).build()).status, 202);
}

#[cfg(feature = "client")]
#[test]
fn client_commands_do_not_validate_server_settings() {
    let relay = Relay::start_default();
    let sent = event("s", 1).build();
    relay.publish(&[&sent]);
    let file = TempFile::with_content("server.toml", b"buffer = 0\nadmin-token-file = '/nonexistent'");
    let link = format!("tcp://{}", relay.address());
    let environment = [("AEP_PORT", link.as_str()), ("AEP_DATABASE_URL", "x"), ("AEP_CONFIG", file.path())];
    let url = format!("http://{}", relay.address());
    assert_eq!(run_for_stdout(&["tail", "--url", &url, "--from=all", "-n1"], &environment).trim_end(), sent);
}

#[cfg(feature = "client")]
#[test]
fn the_demo_uses_loopback_and_a_fresh_token_whatever_the_environment() {
    let tokens = ["TERM", "HUP"].map(|signal| {
        let mut demo = Relay::start(|options| {
            options
                .run_shell_before_start("set -- demo")
                .env("AEP_HOST", "127.0.0.2")
                .env("AEP_CONFIG", "/nonexistent")
                .token("own");
        });
        wait_until("the instructions are printed", || demo.stdout().contains("Ctrl-C"));
        let stdout = demo.stdout();
        let prefix = format!("http://127.0.0.1:{}/#token=", demo.address().port());
        let token = stdout
            .split_whitespace()
            .find_map(|word| word.strip_prefix(&prefix)?.split('&').next())
            .unwrap()
            .to_owned();
        assert_eq!(demo.get("/metrics").status, 401);
        let url = format!("http://{}", demo.address());
        let event = run_for_stdout(&["tail", "--url", &url, "--from=all", "-n1"], &[("AEP_TOKEN", &token)]);
        assert!(event.to_lowercase().contains("simulated"), "{event}");
        demo.signal(signal);
        assert!(demo.wait_for_exit().success());
        token
    });
    assert_ne!(tokens[0], tokens[1]);
}
