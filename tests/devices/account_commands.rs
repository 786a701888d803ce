//! The output and errors of `aep-relay account`, `token`, `key` and `device`.
//!
//! If `accounts.db` is missing, `account add` creates it and prints where, and the other commands fail.

use std::path::PathBuf;
use std::process::{Output, Stdio};

use uuid::Uuid;

use crate::support::{Options, program};

/// Runs commands on a data directory, which is removed on drop.
struct AccountsCli(PathBuf);

impl AccountsCli {
    fn new() -> Self {
        Self(crate::support::scratch_path("accounts"))
    }

    fn run_with_stdout(&self, stdout: impl Into<Stdio>, arguments: &[&str]) -> Output {
        let mut options = Options::default();
        options.env("AEP_DATA_DIR", self.0.display());
        options.build_command().args(arguments).stdout(stdout).output().unwrap()
    }

    /// Returns the command's stdout.
    #[track_caller]
    fn run_expecting_success(&self, arguments: &[&str]) -> String {
        let output = self.run_with_stdout(Stdio::piped(), arguments);
        assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the command's single error line.
    #[track_caller]
    fn run_expecting_failure(&self, arguments: &[&str]) -> String {
        let output = self.run_with_stdout(Stdio::piped(), arguments);
        program::expect_single_error_line(arguments, output)
    }
}

impl Drop for AccountsCli {
    fn drop(&mut self) {
        let _gone = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_secret_is_printed_once_alone_on_the_last_line_below_its_id() {
    let accounts = AccountsCli::new();
    assert_eq!(accounts.run_expecting_success(&["account", "add", "ada"]), "");
    for (noun, issue) in
        [("token", &["token", "issue", "ada"][..]), ("key", &["key", "issue", "ada", "--scopes", "rpc,read,write"])]
    {
        let printed = accounts.run_expecting_success(issue);
        let [id, secret] = printed.lines().collect::<Vec<_>>()[..] else { panic!("two lines: {printed:?}") };
        assert!(Uuid::try_parse(id).is_ok() && secret.len() == 43 && printed.ends_with('\n'), "{printed:?}");
        for file in std::fs::read_dir(&accounts.0).unwrap() {
            let bytes = std::fs::read(file.unwrap().path()).unwrap();
            assert!(!bytes.windows(secret.len()).any(|window| window == secret.as_bytes()), "only its hash is kept");
        }
        let other = if noun == "key" { "token" } else { "key" };
        let no_such = |noun| format!("no such {noun}; use an id from `aep-relay {noun} list NAME`");
        assert_eq!(
            [noun, other].map(|noun| accounts.run_expecting_success(&[noun, "list", "ada"]).contains(id)),
            [true, false]
        );
        assert_eq!(accounts.run_expecting_failure(&[other, "revoke", id]), no_such(other));
        assert_eq!(accounts.run_expecting_success(&[noun, "revoke", id]), "");
        assert_eq!(accounts.run_expecting_failure(&[noun, "revoke", id]), no_such(noun));
        assert_eq!(accounts.run_expecting_failure(&[noun, "revoke", secret]), no_such(noun));
    }
}

#[test]
fn a_failing_command_prints_a_one_line_error() {
    let accounts = AccountsCli::new();
    let name = "an account name must have 1 to 256 bytes and no control characters";
    for wrong in ["", "a\nb", &"x".repeat(257)] {
        assert_eq!(accounts.run_expecting_failure(&["account", "add", wrong]), name);
    }
    assert!(!accounts.0.exists(), "nothing was made");
    let longest = "x".repeat(256);
    accounts.run_expecting_success(&["account", "add", &longest]);
    assert_eq!(
        accounts.run_expecting_failure(&["account", "add", &longest]),
        "an account with this name already exists"
    );
    for command in [&["token", "issue", "y"][..], &["key", "issue", "y", "--scopes=read"], &["device", "list", "y"]] {
        assert_eq!(accounts.run_expecting_failure(command), "no such account; see `aep-relay account list`");
    }
    assert_eq!(
        accounts.run_expecting_success(&["device", "list", &longest]),
        "ID  TYPE  STATUS  LAST SEEN  RELAY  NAME\n"
    );
}

#[test]
fn failing_to_print_an_issued_secret_is_reported_as_an_error() {
    let accounts = AccountsCli::new();
    accounts.run_expecting_success(&["account", "add", "ada"]);
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = accounts.run_with_stdout(full, &["token", "issue", "ada"]);
    let line = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && line.contains("was issued, but printing its secret failed"), "{line}");
}

#[test]
fn the_error_for_an_unreachable_database_omits_its_password() {
    let mut options = Options::default();
    options.env("AEP_DATABASE_URL", "postgres://ada:hunter2@127.0.0.1:1/relay");
    let output = options.build_command().args(["account", "add", "ada"]).output().unwrap();
    let line = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(line.starts_with("aep-relay: cannot use the account database: ") && !line.contains("hunter2"), "{line}");
}

#[test]
fn accounts_are_listed_signed_out_and_deleted() {
    let accounts = AccountsCli::new();
    for name in ["ada", "bob"] {
        accounts.run_expecting_success(&["account", "add", name]);
        accounts.run_expecting_success(&["token", "issue", name]);
        accounts.run_expecting_success(&["key", "issue", name, "--scopes=read", "--expires-in=30d"]);
    }
    assert!(
        accounts
            .run_expecting_failure(&["token", "issue", "ada", "--expires-in=0"])
            .starts_with("--expires-in must be")
    );
    assert_eq!(accounts.run_expecting_success(&["account", "revoke-all", "ada"]), "revoked 2\n");
    assert_eq!(accounts.run_expecting_success(&["key", "list", "ada"]), "ID  SCOPES  ISSUED  EXPIRES\n");
    accounts.run_expecting_success(&["account", "delete", "ada"]);
    let listed = accounts.run_expecting_success(&["account", "list"]);
    assert!(listed.lines().count() == 2 && listed.ends_with("  bob\n"), "{listed}");
    assert!(
        accounts.run_expecting_success(&["key", "list", "bob"]).ends_with("Z\n"),
        "the key remains, with its expiry"
    );
}

#[test]
fn only_account_add_creates_the_default_data_directory_and_reports_its_path() {
    let here = AccountsCli::new();
    std::fs::create_dir(&here.0).unwrap();
    for (arguments, creates) in [(["token", "issue", "ada"], false), (["account", "add", "ada"], true)] {
        let output = Options::default().build_command().args(arguments).current_dir(&here.0).output().unwrap();
        assert_eq!((output.status.success(), here.0.join("aep-relay-data").exists()), (creates, creates));
        let line = String::from_utf8(output.stderr).unwrap();
        assert!(line.contains("aep-relay-data/accounts.db") && line.contains("--data-dir"), "{line}");
    }
}

#[test]
fn startup_and_check_config_refuse_a_bad_policy_or_database_url() {
    let here = AccountsCli::new();
    std::fs::create_dir(&here.0).unwrap();
    std::fs::write(here.0.join("policy.json"), r#"{"minimumVersion":1}"#).unwrap();
    for (variable, value, reason) in [
        ("AEP_DEVICE_POLICY", "policy.json", "must be a JSON object"),
        ("AEP_DEVICE_POLICY", "missing.json", "missing.json"),
        ("AEP_DATABASE_URL", "postgres://ada:hunter2@/relay", "the URL has no host; use postgres://USER:PASSWORD@"),
        ("AEP_DATABASE_URL", "postgres://ada:hunter2@/relay?sslmod=require", "sslmod"),
    ] {
        for arguments in [&["check-config"][..], &[]] {
            let mut command = Options::default().env("AEP_DEVICES", "on").env(variable, value).build_command();
            let output = command.args(arguments).current_dir(&here.0).output().unwrap();
            let text = String::from_utf8(output.stderr).unwrap();
            assert!(!output.status.success() && text.contains(reason) && !text.contains("hunter2"), "{value}: {text}");
        }
    }
}
