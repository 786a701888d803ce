//! The processes that `--pid` measures.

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
fn a_process_that_exits_during_the_run_makes_it_incomplete() {
    for scenario in
        ["fanout --consumers 2 --events 20", "capacity --consumers 8 --p99 10s --duration 100ms --warmup 0s"]
    {
        let relay = Relay::start(|options| _ = options.env("AEP_MAX_CONNECTIONS", 20));
        let mut other = Relay::start_default();
        // The run finds its processes before it connects. This proxy then holds it until one has exited.
        let (accepted, has_connected) = std::sync::mpsc::channel();
        let (exited, has_exited) = std::sync::mpsc::channel::<()>();
        let has_exited = Mutex::new(has_exited);
        let address = relay.address();
        let gate = proxy::Proxy::with_handler(move |client| {
            let _test_may_have_ended = accepted.send(());
            let _sender_was_dropped = has_exited.lock().unwrap().recv();
            client.forward_to_server(address, b"")
        });

        let words = format!("{scenario} --rate 200 --pid {} --pid {}", relay.pid(), other.pid());
        let child = spawn_with_piped_output(&mut command_from_words(&words, gate.address));
        has_connected.recv().unwrap();
        other.kill();
        drop(exited);

        let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
        assert!(status == Some(2) && stderr.contains("exited during the run"), "{stderr}{report:#}");
        assert_has_no_server_figures(&report);
    }
}
