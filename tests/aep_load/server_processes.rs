//! The processes that `--pid` measures.

use std::sync::mpsc::{Receiver, Sender, channel};

use super::*;

const SHORT_RUN: &str = "fanout --consumers 2 --events 20";

/// A process that ends with the test. It gets SIGTERM, which `timeout` passes on to its child.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _may_have_exited = Command::new("sh").args(["-c", &format!("kill {}", self.0.id())]).status();
        self.0.wait().unwrap();
    }
}

fn assert_has_no_server_figures(report: &Value) {
    let figures = report["figures"].to_string();
    assert!(!figures.contains("cpu") && !figures.contains("memory") && report["provision"].is_null(), "{report:#}");
}

#[test]
fn a_wrapper_is_measured_with_its_child() {
    let mut command = Command::new("timeout");
    command.arg("10m").arg(Relay::binary_path()).args(["--port", "0", "--cores", "1"]);
    let mut wrapper = Running(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let startup = BufReader::new(wrapper.0.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    let address = startup.split(' ').find_map(|word| word.strip_prefix("http://")).unwrap().parse().unwrap();

    let words = format!("{SHORT_RUN} --pid {}", wrapper.0.id());
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&words, address));
    assert_eq!(status, Some(0), "{stderr}");
    assert!(report_figure(&report, "server_cpu_us_per_delivery") > 0.0, "{report:#}");
    assert!(!report["explanation"].to_string().contains("WARNING") && report["provision"].is_object(), "{report:#}");
    let notes = report["notes"].to_string();
    assert!(notes.contains("timeout (") && notes.contains("aep-relay ("), "{notes}");
}

#[test]
fn a_process_that_is_named_several_times_or_by_its_threads_counts_once() {
    let relay = Relay::start_default();
    let pid = relay.pid();
    let thread = held_thread::find_thread_id(&relay, "core-0");
    let pids = format!(" --pid {pid} --pid {thread}").repeat(5);
    let report = run_expecting_status(&format!("{SHORT_RUN}{pids}"), &relay, 0);

    // The proportional set size is at most the resident size. The kernel's counter of the latter is approximate.
    let most = 1.5 * 1024.0 * relay.peak_resident_kib() as f64;
    assert!(report_figure(&report, "final_server_memory_bytes") <= most, "{report:#}");
}

#[test]
fn a_process_that_does_not_listen_or_exist_is_refused() {
    let relay = Relay::start_default();
    let client = Running(Command::new("sleep").arg("10m").spawn().unwrap());
    for (pid, why) in [(client.0.id(), "no server is listening in sleep"), (u32::MAX, "there is no process")] {
        for scenario in ["fanout", "capacity", "devices"] {
            let words = format!("{scenario} --pid {pid}");
            let (status, _, stderr) = run_and_parse_report(&mut command_from_words(&words, relay.address()));
            assert!(status == Some(2) && stderr.contains(why), "{words}: {stderr}");
        }
    }
}

#[test]
fn a_server_that_used_no_cpu_time_makes_the_run_incomplete() {
    let [relay, other] = [(); 2].map(|()| Relay::start_default());
    other.signal("STOP");
    wait_until("every thread has stopped", || {
        let mut threads = std::fs::read_dir(format!("/proc/{}/task", other.pid())).unwrap().flatten();
        threads
            .all(|thread| std::fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T ")))
    });

    for scenario in [SHORT_RUN, "ingest --events 20", "connect --consumers 2 --hold 1ms"] {
        let report = run_expecting_status(&format!("{scenario} --pid {}", other.pid()), &relay, 2);
        assert!(report["incomplete"].to_string().contains("used no CPU time"), "{report:#}");
        assert_has_no_server_figures(&report);
    }
    other.signal("CONT");
}

#[test]
fn processes_that_may_not_be_the_server_get_a_warning_and_no_sizing_advice() {
    let [relay, other] = [(); 2].map(|()| Relay::start_default());
    // Without some work, the other relay might use no CPU time at all.
    let [address, other_address] = [relay.address(), other.address()];
    let proxy = proxy::Proxy::with_handler(move |client| {
        TcpStream::connect(other_address)?;
        client.forward_to_server(address, b"")
    });

    for pid in [other.pid(), relay.pid()] {
        let words = format!("fanout --consumers 2 --events 20 --rate 200 --pid {pid}");
        let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&words, proxy.address));
        let explanation = report["explanation"].to_string();
        assert!(status == Some(0) && explanation.contains("it does not listen on 127.0.0.1:"), "{stderr}{report:#}");
        assert!(report["provision"].is_null() && report_figure(&report, "server_cpu_share") >= 0.0, "{report:#}");
    }
}

/// Starts a proxy that holds its clients until the sender is dropped. The receiver reports each client.
fn start_gate(address: SocketAddr) -> (proxy::Proxy, Receiver<()>, Sender<()>) {
    let (accepted, has_connected) = channel();
    let (hold, is_released) = channel::<()>();
    let is_released = Mutex::new(is_released);
    let gate = proxy::Proxy::with_handler(move |client| {
        let _test_may_have_ended = accepted.send(());
        let _sender_was_dropped = is_released.lock().unwrap().recv();
        client.forward_to_server(address, b"")
    });
    (gate, has_connected, hold)
}

#[test]
fn children_may_start_and_exit_unless_they_listen() {
    let relay = Relay::start_default();
    let [server, helper] = [r#""$0" --port 0 --cores 1"#, "sh -c 'echo http://; exec sleep 600'"];
    for (first, second, problem) in
        [(helper, helper, None), (server, helper, Some("exited")), (helper, server, Some("started"))]
    {
        // Each child prints a URL when it is ready. A line of input replaces the first child with the second.
        let script = format!("{first} & read line; kill $!; wait; {second} & read line; kill $!; wait");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).arg(Relay::binary_path());
        let mut wrapper = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let lines = BufReader::new(wrapper.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut ready = lines.filter(|line| line.contains("http://"));
        ready.next().unwrap();

        let (gate, has_connected, hold) = start_gate(relay.address());
        let words = format!("{SHORT_RUN} --pid {} --pid {}", relay.pid(), wrapper.id());
        let child = spawn_with_piped_output(&mut command_from_words(&words, gate.address));
        has_connected.recv().unwrap();
        writeln!(wrapper.stdin.as_mut().unwrap()).unwrap();
        ready.next().unwrap();
        drop(hold);

        let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
        // This closes the wrapper's input, which ends it.
        wrapper.wait().unwrap();
        match problem {
            Some(problem) => assert!(status == Some(2) && stderr.contains(&format!("{problem} during")), "{stderr}"),
            None => assert!(status == Some(0) && report["figures"]["server_cpu_share"].is_number(), "{report:#}"),
        }
    }
}

#[test]
fn a_process_that_exits_during_the_run_makes_it_incomplete() {
    for scenario in
        ["fanout --consumers 2 --events 20", "capacity --consumers 8 --p99 10s --duration 100ms --warmup 0s"]
    {
        let relay = Relay::start(|options| _ = options.env("AEP_MAX_CONNECTIONS", 20));
        let mut other = Relay::start_default();
        // The run finds its processes before it connects. This proxy then holds it until one has exited.
        let (gate, has_connected, hold) = start_gate(relay.address());

        let words = format!("{scenario} --rate 200 --pid {} --pid {}", relay.pid(), other.pid());
        let child = spawn_with_piped_output(&mut command_from_words(&words, gate.address));
        has_connected.recv().unwrap();
        other.kill();
        drop(hold);

        let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
        assert!(status == Some(2) && stderr.contains("exited during the run"), "{stderr}{report:#}");
        assert_has_no_server_figures(&report);
    }
}
