//! Headless Firefox, driven through geckodriver's WebDriver API.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::*;

/// Firefox starts slowly on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// A browser with one tab. Dropping it ends geckodriver and Firefox.
#[derive(Debug)]
pub struct Firefox {
    driver: Child,
    address: SocketAddr,
    session: String,
    home: PathBuf,
    /// The proxy for all addresses except loopback. Nothing listens there.
    proxy: SocketAddr,
}

impl Firefox {
    pub fn open(relay: &Relay, url: &str) -> Self {
        let address = free_address();
        let home = scratch_directory("firefox");
        let mut command = tool::command_with_relay_env("geckodriver", relay);
        command.args(["--host", "127.0.0.1", "--port", &address.port().to_string(), "--websocket-port", "0"]);
        command.arg("--profile-root").arg(&home).env("HOME", &home).env("MOZ_CRASHREPORTER_DISABLE", "1");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        let driver = command.spawn().expect("geckodriver starts");
        let mut firefox = Self { driver, address, session: String::new(), home, proxy: free_address() };
        wait_until("geckodriver listens", || TcpStream::connect(firefox.address).is_ok());
        let options =
            json!({"binary": firefox_executable(), "args": ["-headless"], "prefs": firefox.offline_preferences()});
        let session = firefox
            .send_webdriver_command("", &json!({"capabilities": {"alwaysMatch": {"moz:firefoxOptions": options}}}));
        firefox.session = format!("/{}", session["sessionId"].as_str().unwrap());
        firefox.send_webdriver_command("/url", &json!({"url": url}));
        firefox
    }

    /// Returns the value of a JavaScript expression.
    #[track_caller]
    pub fn evaluate_js(&self, expression: &str) -> Value {
        self.send_webdriver_command("/execute/sync", &json!({"script": format!("return ({expression});"), "args": []}))
    }

    /// Turns off Firefox's own traffic, and sends whatever remains to a closed loopback port.
    fn offline_preferences(&self) -> Value {
        let port = self.proxy.port();
        json!({
            "network.proxy.type": 1,
            "network.proxy.http": "127.0.0.1",
            "network.proxy.http_port": port,
            "network.proxy.ssl": "127.0.0.1",
            "network.proxy.ssl_port": port,
            "network.proxy.allow_bypass": false,
            "network.proxy.failover_direct": false,
            "network.dns.disabled": true,
            "network.trr.mode": 5,
            "network.captive-portal-service.enabled": false,
            "network.connectivity-service.enabled": false,
            "app.update.disabledForTesting": true,
            "app.normandy.enabled": false,
            "browser.region.network.url": "",
            "datareporting.healthreport.uploadEnabled": false,
            "datareporting.policy.dataSubmissionEnabled": false,
            "datareporting.usage.uploadEnabled": false,
            "dom.push.connection.enabled": false,
            "extensions.update.enabled": false,
            "media.gmp-manager.updateEnabled": false,
            "toolkit.telemetry.enabled": false,
            "toolkit.telemetry.shutdownPingSender.enabled": false,
        })
    }

    /// Sends a WebDriver command to the session, and returns its value.
    #[track_caller]
    fn send_webdriver_command(&self, path: &str, body: &Value) -> Value {
        let address = self.address;
        let body = body.to_string();
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        let headers = format!("Host: {address}\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        let request = format!("POST /session{}{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}", self.session);
        stream.write_all(request.as_bytes()).unwrap();
        let mut reader = BufReader::new(stream);
        let head: Vec<String> = (&mut reader).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut response: Value = serde_json::from_reader(reader.take(length.expect("a length"))).unwrap();
        assert!(head[0].contains(" 200 "), "{path} failed: {response}");
        response["value"].take()
    }
}

impl Drop for Firefox {
    fn drop(&mut self) {
        // Firefox is in geckodriver's process group, and would outlive it.
        let _ = Command::new("sh").arg("-c").arg(format!("kill -KILL -{}", self.driver.id())).status();
        let _ = self.driver.wait();
        let _ = fs::remove_dir_all(&self.home);
    }
}

/// Returns Firefox's executable. conda-forge puts only a launcher script on the path, which geckodriver refuses.
fn firefox_executable() -> PathBuf {
    let launcher = require::program_path("firefox");
    Some(launcher.with_file_name("FirefoxApp/firefox")).filter(|path| path.is_file()).unwrap_or(launcher)
}
