//! Devices in a real browser, which cannot set headers on a WebSocket.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::{fs, thread};

use crate::support::chromium::Chromium;
use crate::support::{DEADLINE, Options, Relay};

/// Registers a desktop with `clientType` in the query and a phone with it in the frame, and reports one call's result.
const PAGE: &str = r#"<!doctype html><script type="module">
const report = (text) => fetch(`/result/${encodeURIComponent(text)}`);
const next = (socket) => new Promise((resolve) => (socket.onmessage = (event) => resolve(JSON.parse(event.data))));
async function register(type, query, members) {
  const id = crypto.randomUUID();
  const headers = { Authorization: "Bearer SECRET", "Content-Type": "application/json" };
  await fetch("http://RELAY/api/devices", { method: "POST", headers, body: JSON.stringify({ id, type, name: type }) });
  const socket = new WebSocket(`ws://RELAY/devices/socket?access_token=SECRET${query}`);
  await new Promise((resolve) => (socket.onopen = resolve));
  socket.send(JSON.stringify({ type: "register", deviceId: id, relayProtocolVersion: "1.0", ...members }));
  const answer = await next(socket);
  if (answer.type !== "registered") throw answer.code;
  return [socket, id];
}
try {
  const [desktop, id] = await register("desktop", "&clientType=desktop", {});
  const [phone] = await register("mobile", "", { clientType: "mobile", targetDesktopDeviceId: id });
  phone.send(JSON.stringify({ type: "rpc.request", id: 1, method: "greet" }));
  const call = await next(desktop);
  desktop.send(JSON.stringify({ type: "rpc.response", id: call.id, result: `${call.method}ed` }));
  report((await next(phone)).result);
} catch (error) {
  report(error);
}
</script>"#;

#[test]
#[ignore = "needs Chromium"]
fn a_page_from_another_origin_registers_devices_and_makes_a_call() {
    let program = Chromium::find_executable();
    let directory = crate::support::scratch_path("device-browser").display().to_string();
    let relay = Relay::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", &directory);
    });
    let run = |arguments| {
        Options::default().env("AEP_DATA_DIR", &directory).build_command().args(arguments).output().unwrap()
    };
    assert!(run(["account", "add", "ann"]).status.success());
    let issued = String::from_utf8(run(["token", "issue", "ann"]).stdout).unwrap();
    let page = PAGE.replace("RELAY", &relay.address().to_string()).replace("SECRET", issued.lines().last().unwrap());

    let site = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", site.local_addr().unwrap());
    let (report, result) = mpsc::channel();
    thread::spawn(move || {
        for socket in site.incoming().map_while(Result::ok) {
            let page = page.clone();
            let report = report.clone();
            thread::spawn(move || {
                for line in BufReader::new(&socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
                    if let Some(text) = line.strip_prefix("GET /result/") {
                        let _ = report.send(text.replace(" HTTP/1.1", ""));
                    }
                }
                let _ = write!(&socket, "HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n{page}");
            });
        }
    });
    let _browser = Chromium::launch_at_url(&program, &relay, &url);
    assert_eq!(result.recv_timeout(3 * DEADLINE).expect("the page reports"), "greeted");
    drop(relay);
    fs::remove_dir_all(directory).unwrap();
}
