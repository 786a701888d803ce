//! The manifests of `aep-relay generate kubernetes`: their schemas, and their command, probes and shutdown.
//!
//! No Kubernetes takes part. The test does what a kubelet would, in a network namespace that has only loopback.

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::program::{expect_success, send_signal};
use crate::support::wait::wait_with_timeout;
use crate::support::*;

/// The pod's addresses differ from those that the relay would allow as `localhost`.
const POD_IPV4: &str = "127.0.0.77";
const POD_IPV6: &str = "fd00::77";
const TOKEN: (&str, &str) = ("Authorization", "Bearer secret-token");
const ADMIN_TOKEN: (&str, &str) = ("Authorization", "Bearer secret-admin-token");
const METRICS_TOKEN: (&str, &str) = ("Authorization", "Bearer secret-metrics-token");

/// A child process that is killed when dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Generates the manifests, validates them against the schemas, and returns their objects.
fn generate_objects(arguments: &[&str]) -> Vec<Value> {
    let directory = scratch_directory("manifests");
    let file = expect_success(
        Command::new(Relay::binary_path()).args(["generate", "kubernetes", "--output"]).arg(&directory).args(arguments),
    );
    let validator = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interop/manifests.py");
    let objects = expect_success(Command::new(require::python_with_sdk()).arg(validator).arg(file.trim()));
    fs::remove_dir_all(directory).unwrap();
    serde_json::from_str(&objects).unwrap()
}

fn selects(selector: &Value, labels: &Value) -> bool {
    selector.as_object().unwrap().iter().all(|(name, value)| labels[name] == *value)
}

/// The pod of a generated workload. Its volumes are directories below `root`.
struct Pod {
    spec: Value,
    root: PathBuf,
    ip: IpAddr,
}

impl Pod {
    fn new(objects: &[Value], ip: &str) -> Self {
        let root = scratch_directory("pod");
        let service = &objects[0]["spec"];
        let template = &objects[1]["spec"]["template"];
        let pod = Self { spec: template["spec"].clone(), root, ip: ip.parse().unwrap() };
        assert_eq!(pod.named_port_address(&service["ports"][0]["targetPort"]), pod.named_port_address(&"http".into()));
        for mount in pod.container_spec()["volumeMounts"].as_array().unwrap() {
            fs::create_dir(pod.host_path(mount["mountPath"].as_str().unwrap())).unwrap();
        }
        for key in ["token", "admin-token", "metrics-token"] {
            fs::write(pod.host_path(&format!("/secrets/{key}")), format!("secret-{key}")).unwrap();
        }
        pod
    }

    fn container_spec(&self) -> &Value {
        &self.spec["containers"][0]
    }

    fn host_path(&self, inside: &str) -> String {
        format!("{}{inside}", self.root.display())
    }

    fn named_port_address(&self, port_name: &Value) -> SocketAddr {
        let mut ports = self.container_spec()["ports"].as_array().unwrap().iter();
        let port = &ports.find(|port| port["name"] == *port_name).unwrap()["containerPort"];
        SocketAddr::new(self.ip, serde_json::from_value(port.clone()).unwrap())
    }

    fn start(&self) -> Process {
        assert_eq!(
            (&self.container_spec()["command"], self.container_spec().get("args")),
            (&["/aep-relay"].into(), None)
        );
        let mut command = Command::new(Relay::binary_path());
        command.env_clear().current_dir(&self.root).stdout(Stdio::null());
        for variable in self.container_spec()["env"].as_array().unwrap() {
            let secret = &variable["valueFrom"]["secretKeyRef"];
            let value = match (variable["value"].as_str(), secret["key"].as_str()) {
                (Some(path), _) if path.starts_with('/') => self.host_path(path),
                (Some(value), _) => value.replace("//nats:", "//127.0.0.1:"),
                (None, Some(key)) => match fs::read_to_string(self.host_path(&format!("/secrets/{key}"))) {
                    Err(_) if secret["optional"] == true => continue,
                    value => value.unwrap(),
                },
                (None, None) => "aep-relay-5d8f7c9b64-x2k4q".to_owned(),
            };
            command.env(variable["name"].as_str().unwrap(), value);
        }
        // In a pod, the relay derives this from the limit of its cgroup.
        assert_eq!(self.container_spec()["resources"]["limits"]["memory"], "1Gi");
        command.env("AEP_MEMORY", "768MiB");
        Process(command.stderr(File::create(self.host_path("/log")).unwrap()).spawn().unwrap())
    }

    /// Sends a request with the pod's address as `Host`, and returns its connection.
    fn send_request(&self, port_name: &Value, line: &str, headers: &[(&str, &str)], body: &str) -> Http {
        let address = self.named_port_address(port_name);
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let mut http = Http::connect_to(address);
        http.send(format!(
            "{line} HTTP/1.1\r\nHost: {address}\r\n{headers}Content-Length: {}\r\n\r\n{body}",
            body.len()
        ));
        http
    }

    fn passes_probe(&self, probe: &str) -> bool {
        let get = &self.container_spec()[probe]["httpGet"];
        let line = format!("GET {}", get["path"].as_str().unwrap());
        TcpStream::connect(self.named_port_address(&get["port"])).is_ok()
            && self.send_request(&get["port"], &line, &[], "").read_response().status == 200
    }

    fn publish(&self, event: &str) {
        let headers = [TOKEN, ("Content-Type", "application/json")];
        assert_eq!(self.send_request(&"http".into(), "POST /events", &headers, event).read_response().status, 202);
    }

    /// Checks that the running pod passes its probes, and serves metrics and clients at its address.
    fn check_reachable(&self) {
        for probe in ["startupProbe", "readinessProbe", "livenessProbe"] {
            wait_until(probe, || self.passes_probe(probe));
        }
        let admin_status = |line, token| self.send_request(&"admin".into(), line, &[token], "").read_response().status;
        assert_eq!(admin_status("GET /metrics", ADMIN_TOKEN), 200);
        assert_eq!(admin_status("GET /metrics", METRICS_TOKEN), 200);
        assert_eq!(admin_status("GET /state", METRICS_TOKEN), 401);
        assert_eq!(self.send_request(&"http".into(), "GET /history", &[TOKEN], "").read_response().status, 200);

        // The guide's BackendConfig for GKE repeats the readiness probe.
        let probe = &self.container_spec()["readinessProbe"]["httpGet"];
        let port = self.named_port_address(&probe["port"]).port();
        let health_check = format!("port: {port}, requestPath: {}}}", probe["path"].as_str().unwrap());
        assert!(include_str!("../../docs/guide/deployment.md").contains(&health_check));
    }

    /// Returns `aep-relay check` as it is run inside the pod, where the relay listens on `::`.
    fn local_check_command(&self) -> Command {
        let mut check = Command::new(Relay::binary_path());
        check.env_clear().args(["check", "--host", "::", "--token-file", &self.host_path("/secrets/token")]);
        check
    }

    /// Starts the pod, stops it as Kubernetes would, and checks that its successor has its events.
    fn check_rolling_restart(&self) {
        let events = numbered_events("s", 0..2);
        let mut relay = self.start();
        self.check_reachable();
        let mut stream = Sse::from_pending_response(self.send_request(&"http".into(), "GET /stream", &[TOKEN], "")).0;
        self.publish(&events[0]);
        let log = fs::read_to_string(self.host_path("/log")).unwrap();
        // NATS's default message size is not the manifest's concern.
        assert!(log.lines().all(|line| !line.contains("\"WARN\"") || line.contains("max_payload")), "{log}");

        send_signal(relay.0.id(), "TERM");
        wait_until("the readiness probe fails", || !self.passes_probe("readinessProbe"));
        assert!(self.passes_probe("livenessProbe"));
        // The service may still send new connections to the pod.
        self.publish(&events[1]);
        stream.expect_events(&events);
        let grace = Duration::from_secs(self.spec["terminationGracePeriodSeconds"].as_u64().unwrap());
        wait_with_timeout(grace, "the relay exits before it is killed", || relay.0.try_wait().unwrap().is_some());
        assert!(relay.0.wait().unwrap().success());

        // The secret of an earlier release has no metrics token.
        fs::remove_file(self.host_path("/secrets/metrics-token")).unwrap();
        let _successor = self.start();
        wait_until("the next pod is ready", || self.passes_probe("readinessProbe"));
        let history = self.send_request(&"http".into(), "GET /history", &[TOKEN], "").read_response().json();
        assert_eq!(history["sessions"][0]["events"], 2);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn the_manifests_are_valid_and_their_pods_start_pass_their_probes_and_stop_without_loss() {
    // The manifests are validated against the schemas of Kubernetes 1.28 and 1.37. Their command, probes and shutdown
    // run as plain processes.
    require::python_with_sdk();
    require::program_path("nats-server");
    network_namespace::run_isolated(check_generated_pods_restart);
}

/// Runs in a network namespace, because the manifests listen on fixed ports of all interfaces.
fn check_generated_pods_restart() {
    network_namespace::assert_isolated();
    expect_success(Command::new("ip").args(["address", "add", POD_IPV6, "dev", "lo", "nodad"]));
    let single = generate_objects(&[]);
    let cluster = generate_objects(&["--cluster"]);
    Pod::new(&single, POD_IPV4).check_rolling_restart();
    let pod = Pod::new(&cluster, POD_IPV6);
    let mut nats = Command::new(require::program_path("nats-server"));
    nats.args(["-js", "--addr", "127.0.0.1", "--store_dir", &pod.host_path("/nats")]).stderr(Stdio::null());
    let _nats = Process(nats.spawn().unwrap());
    wait_until("NATS listens", || TcpStream::connect("127.0.0.1:4222").is_ok());
    pod.check_rolling_restart();

    let check_addresses = |ips: &[&str], local_url: &str| {
        for objects in [&single, &cluster] {
            let mut pod = Pod::new(objects, ips[0]);
            let relay = pod.start();
            for ip in ips {
                pod.ip = ip.parse().unwrap();
                pod.check_reachable();
            }
            expect_success(&mut pod.local_check_command());
            // Only a failure shows which address the command uses.
            drop(relay);
            let failure = pod.local_check_command().output().unwrap();
            let report = String::from_utf8([failure.stdout, failure.stderr].concat()).unwrap();
            assert!(report.contains(local_url), "{report}");
        }
    };
    check_addresses(&[POD_IPV4, POD_IPV6], "http://[::1]:8787");
    // Container runtimes set this in the pods of IPv4-only networks.
    fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1").unwrap();
    check_addresses(&[POD_IPV4], "http://127.0.0.1:8787");
    fs::remove_dir_all(&pod.root).unwrap();
}

#[test]
#[ignore = "needs Python"]
fn services_select_only_their_own_pods_and_immutable_selectors_stay_as_released() {
    let single = generate_objects(&[]);
    let cluster = generate_objects(&["--cluster"]);
    let pod_labels = |objects: &[Value]| objects[1]["spec"]["template"]["metadata"]["labels"].clone();
    // In 0.4.0, both workloads had these labels and this selector.
    let released = json!({"app.kubernetes.io/name": "aep-relay"});
    for (own, other) in [(&single, &cluster), (&cluster, &single)] {
        let selector = &own[0]["spec"]["selector"];
        assert!(selects(selector, &pod_labels(own)));
        assert!(!selects(selector, &pod_labels(other)));
        assert!(!selects(selector, &released));
        assert_eq!(own[1]["spec"]["selector"], json!({"matchLabels": released}));
        assert!(selects(&released, &pod_labels(own)));
    }
    assert_eq!(cluster[2]["spec"]["selector"]["matchLabels"], cluster[0]["spec"]["selector"]);
}

/// Returns the word after `prefix` in the guide's recipe for GKE.
fn gke_recipe_value(prefix: &str) -> &'static str {
    let (_, recipe) = include_str!("../../docs/guide/deployment.md").split_once("### GKE Ingress").unwrap();
    recipe.split_once(prefix).unwrap().1.split([' ', '\n', '}']).next().unwrap()
}

/// The test plays Google's proxy, which appends the client's address and the balancer's to the client's own header.
#[test]
fn the_gke_recipe_limits_each_client_address_separately() {
    // The reasons for the recipe's values:
    // - The balancer ignores a readiness probe on another port. It requests `/` instead, and gets 404.
    // - It keeps idle connections for 600 seconds, so `AEP_IDLE_TIME` must be longer.
    // - The two trusted networks are those of Google's proxies. Unless the relay also trusts the balancer's address,
    //   all clients appear to have that address, and share one limit.
    // - The balancer keeps sending requests to a stopping pod for longer than the manifests' drain delay, so a cluster
    //   uses the times that Google advises. A single relay keeps the short delay: its next pod starts only after it has
    //   stopped, so a delay prolongs the outage.
    let balancer = "203.0.113.1";
    let trusted = gke_recipe_value("AEP_TRUSTED_PROXIES=").replace("35.191.0.0/16", "127.0.0.1");
    let relay = Relay::start(|options| {
        options.env("AEP_TRUSTED_PROXIES", trusted.replace("$INGRESS_IP", balancer)).env("AEP_ADDRESS_CONNECTIONS", 1);
        options.env("AEP_DRAIN_DELAY", gke_recipe_value("AEP_DRAIN_DELAY="));
    });

    let mut streams = Vec::new();
    for (hops, status) in [("192.0.2.1", 200), ("192.0.2.2", 200), ("192.0.2.3,192.0.2.1", 429)] {
        let mut http = Http::connect(&relay);
        http.send(request_bytes("GET", "/stream", &[("X-Forwarded-For", &format!("{hops},{balancer}"))], b""));
        assert_eq!(http.read_response_head().status, status, "{hops}");
        streams.push(http);
    }
}
