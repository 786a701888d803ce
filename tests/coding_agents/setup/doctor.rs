//! `doctor` names each broken part of a setup, with its remedy.

use super::*;
use crate::notify::Ntfy;
use crate::support::require;

/// Prints its port, and then each message. The topic `busy` is told to wait for an hour.
const DESTINATION: &str = r#"
import http.server, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        print(body, flush=True)
        self.send_response(429 if '"busy"' in body else 200)
        self.send_header("Retry-After", "3600")
        self.send_header("Content-Length", "0")
        self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1], sys.argv[2])
server.socket = context.wrap_socket(server.socket, server_side=True)
print(server.server_port, flush=True)
server.serve_forever()
"#;

/// A stand-in for an ntfy server whose certificate comes from a private CA.
pub struct TlsDestination {
    server: Program,
    port: String,
}

impl TlsDestination {
    pub fn start() -> Self {
        let Certificate { cert, key } = Certificate::shared_for_all_tests();
        let mut server =
            Program::start(Command::new(require::program_path("python3")).args(["-c", DESTINATION]).args([cert, key]));
        Self { port: server.expect_line(), server }
    }

    pub fn notify_flag(&self, topic: &str) -> String {
        format!("--notify=https://127.0.0.1:{}/{topic}", self.port)
    }

    /// Asserts that the next message contains `text`.
    #[track_caller]
    pub fn expect_message(&mut self, text: &str) {
        let message = self.server.expect_line();
        assert!(message.contains(text), "{message}");
    }
}

/// A set-up machine with a running relay, whose user's shell trusts the destination's CA.
struct PrivateCaMachine {
    destination: TlsDestination,
    _relay: Program,
    /// What `setup` has printed.
    printed: String,
    machine: Machine,
}

impl PrivateCaMachine {
    fn new(topic: &str, notify_flags: &str) -> Self {
        let machine = Machine::new();
        let destination = TlsDestination::start();
        fs::copy(Certificate::ca_path(), machine.home.0.join("ca.pem")).unwrap();
        let mut setup =
            machine.home.aep_relay_command(&["setup", &machine.port_flag(), &destination.notify_flag(topic)]);
        setup.args(["--hook-flags", PATIENT, "--notify-flags", notify_flags]).env("SSL_CERT_FILE", "ca.pem");
        let printed = expect_success(setup.output().unwrap());
        Self { destination, _relay: machine.start_relay(&printed), printed, machine }
    }

    fn start_notifier(&self) -> Program {
        self.machine.start_printed_command(&self.printed, "--to-file")
    }

    fn doctor_command(&self) -> Command {
        let mut command = self.machine.home.aep_relay_command(&["doctor"]);
        command.env("SSL_CERT_FILE", "ca.pem");
        command
    }

    fn run_doctor(&self) -> Output {
        self.doctor_command().output().unwrap()
    }

    fn publish(&self, session: &str, kind: &str) {
        expect_success(self.machine.run_aep_relay(&[
            "pub",
            &self.machine.port_flag(),
            "--session",
            session,
            "--type",
            kind,
        ]));
    }
}

#[test]
#[ignore = "needs Python"]
fn doctor_tests_the_running_notifier_with_its_own_environment_and_destination() {
    let mut user = PrivateCaMachine::new("agents", "");
    let ca = user.machine.home.0.canonicalize().unwrap().join("ca.pem");
    let variable = format!("env 'SSL_CERT_FILE={}' ", ca.display());
    assert!(user.printed.contains(&variable), "{}", user.printed);

    let without_ca = user.machine.start_printed_command(&user.printed.replace(&variable, ""), "--to-file");
    expect_failure(
        user.run_doctor(),
        "its TLS certificate is not trusted; name its CA in SSL_CERT_FILE. This shell can",
    );
    user.destination.expect_message("Test notification");
    drop(without_ca);

    // Only the service needs the CA.
    let _notifier = user.start_notifier();
    assert!(!expect_success(user.machine.run_aep_relay(&["doctor"])).contains("note "));
    user.destination.expect_message("Test notification");
    assert!(!expect_success(user.machine.run_aep_relay(&["questions", &user.machine.port_flag()])).contains("doctor"));

    // Without a request of `doctor`, its event sends nothing.
    user.publish("notify-aep-relay-doctor-aep-relay", "session.ended");
    user.publish("work", "run.failed");
    user.destination.expect_message("1 run failed");

    let url = user.machine.read_home_file(".config/aep-relay/notify.url");
    fs::write(user.machine.home.0.join(".config/aep-relay/notify.url"), url.replace("agents", "other")).unwrap();
    expect_failure(user.run_doctor(), "notify still uses an earlier URL");

    // A shell without the variable keeps it, until its file is gone.
    expect_success(user.machine.run_aep_relay(&["setup"]));
    assert!(user.machine.read_home_file(".config/aep-relay/setup.json").contains("ca.pem"));
    fs::remove_file(ca).unwrap();
    assert!(!expect_success(user.machine.run_aep_relay(&["setup"])).contains("SSL_CERT_FILE"));
}

#[test]
#[ignore = "needs Python"]
fn doctor_tests_a_notifier_with_filters_and_names_what_they_leave_out() {
    let mut user = PrivateCaMachine::new("agents", "--session=work --agent qwen --after 50m");
    let _notifier = user.start_notifier();
    let checked = expect_success(user.run_doctor());
    user.destination.expect_message("Test notification");
    // The watch page hides a session whose name ends like this.
    let events = expect_success(user.machine.run_aep_relay(&[
        "tail",
        &user.machine.port_flag(),
        "--from=all",
        "--no-follow",
        "--json",
    ]));
    assert!(events.contains("notify-"), "{events}");
    for event in events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        let ending = format!("aep-relay-doctor-{}", event["agent"].as_str().unwrap());
        assert!(event["session"].as_str().unwrap().ends_with(&ending), "{event}");
    }
    for note in ["--agent leaves out qwen-code", "--session leaves out", "--after delays each question by 50m"] {
        assert!(checked.contains(note), "{checked}");
    }
}

#[test]
#[ignore = "needs Python"]
fn doctor_reports_a_notifier_that_receives_events_but_sends_nothing() {
    let mut user = PrivateCaMachine::new("busy", "");
    let _notifier = user.start_notifier();
    expect_failure(user.run_doctor(), "status 429");
    user.publish("work", "run.failed");
    // The notifier and then `doctor` have each tried a test.
    for message in ["Test notification", "Test notification", "1 run failed"] {
        user.destination.expect_message(message);
    }

    // A notifier that was not told to wait would send its next message within 5 seconds.
    let checked = user.doctor_command().env("TEST_AEP_TEST_NOTIFICATION_MS", "8000").output().unwrap();
    expect_failure(checked, "notify sends nothing");
}

#[test]
#[ignore = "needs other programs"]
fn doctor_names_the_first_problem_from_the_hooks_to_the_notification() {
    require::program_path("ntfy");
    let machine = Machine::new();
    let ntfy_address = free_address();
    let expect_problem = |explanation: &str| expect_failure(machine.run_aep_relay(&["doctor"]), explanation);
    // Checks a problem that one file causes, and restores the file.
    let with_file = |path: &str, text: &str, explanation: &str| {
        let before = machine.read_home_file(path);
        fs::write(machine.home.0.join(path), text).unwrap();
        expect_problem(explanation);
        fs::write(machine.home.0.join(path), before).unwrap();
    };
    expect_problem("nothing is set up");

    let notify = format!("--notify=http://{ntfy_address}/agents");
    let printed = machine.run_setup(&[&notify, &format!("--hook-flags={PATIENT}")]);
    with_file(".config/aep-relay/setup.json", "{}", "it is damaged");
    with_file(".config/aep-relay/token", "", "does not hold a token");
    for (setting, explanation) in [
        ("corse = 1", "did you mean cores"),
        ("port = 1", "setup decides that"),
        ("page = false", "without the page"),
        ("host = \"127.0.0.2\"", "the hooks connect to 127.0.0.1"),
        ("cluster-url = \"nats://127.0.0.1:1\"", "cannot be combined"),
        ("origins = \"https://other.example\"", &format!("add http://{} to origins", machine.address)),
    ] {
        with_file(".config/aep-relay/relay.toml", setting, explanation);
    }
    let link = machine.home.0.join(".config/aep-relay/libexec/aep-relay");
    fs::remove_file(&link).unwrap();
    write_script(&link, "echo aep-relay 0.0.1");
    expect_problem("start aep-relay 0.0.1, but this is");
    expect_success(machine.run_aep_relay(&["setup"]));
    expect_problem("Start it with");

    // The relay reloads a changed token file after a few seconds, so it gets a copy that does not change.
    let config = machine.home.0.join(".config/aep-relay");
    fs::copy(config.join("token"), config.join("first-token")).unwrap();
    let _relay = machine.start_relay(&printed.replace("aep-relay/token", "aep-relay/first-token"));
    with_file(".config/aep-relay/token", "a-new-token", "started with an older token");
    let path = ".qwen/settings.json";
    let settings = machine.read_home_file(".qwen/settings.json");
    with_file(path, &settings.replacen('{', "{\"disableAllHooks\": true,", 1), "Remove the setting disableAllHooks");
    with_file(path, &settings.replace("aep-relay/token", "aep-relay/missing"), "a hook of qwen-code fails");

    let mut notifier = machine.start_printed_command(&printed, "--to-file");
    expect_problem("the test notification was not delivered");
    let mut ntfy = Ntfy::start(ntfy_address);
    assert!(expect_success(machine.run_aep_relay(&["doctor"])).contains("ok       notify has received an event"));
    assert_eq!(ntfy.next_message()["title"], "Test notification");

    notifier.kill();
    expect_problem("notify does not follow the relay");
}
