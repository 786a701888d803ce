//! The client in the application in `app/`, which TypeScript checks, Vite builds and Chromium runs.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::program::expect_success;
use crate::support::tool::Program;
use crate::support::*;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Copies the application to `project`, and gives it the release's npm package and a saved copy of `/client.js`.
fn set_up_app_project(project: &Path, relay: &Relay) {
    for file in fs::read_dir(Path::new(ROOT).join("tests/web/library/browser/app")).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), project.join(file.file_name())).unwrap();
    }
    fs::write(project.join("client.js"), relay.get("/client.js").body).unwrap();
    expect_success(Command::new(Path::new(ROOT).join(".ci/pack-client")).arg(VERSION).arg(project));
    let mut npm = Command::new("npm");
    npm.args(["install", "--offline", "--no-audit", "--no-fund", "--prefix"]).arg(project);
    expect_success(npm.arg(project.join(format!("aep-relay-client-{VERSION}.tgz"))));
}

#[test]
#[ignore = "needs Chromium"]
fn a_vite_and_typescript_build_follows_events_and_fails_clearly_without_url() {
    let chromium = Chromium::find_headless_shell();
    let [tsc, vite] = ["axe/node_modules/.bin/tsc", "vite/node_modules/.bin/vite"]
        .map(|program| Path::new(ROOT).join("target/ci").join(program));
    require::unwrap_or_panic_with_remedy(
        "TypeScript and Vite",
        "bash .ci/run node_packages",
        (tsc.exists() && vite.exists()).then_some(()),
    );
    let relay = Relay::start_default();
    let project = scratch_directory("vite");
    let address = free_address();
    set_up_app_project(&project, &relay);
    expect_success(Command::new(tsc).current_dir(&project));
    expect_success(Command::new(&vite).arg("build").current_dir(&project));
    let mut preview = Command::new(&vite);
    preview.args(["preview", "--host", "127.0.0.1", "--strictPort", "--port", &address.port().to_string()]);
    let _server = Program::start(preview.current_dir(&project));
    wait_until("Vite serves the build", || TcpStream::connect(address).is_ok());
    let mut page = Page::open(&chromium, &relay, &format!("http://{address}/"));
    page.wait_until_true("the application", "window.follow");

    relay.publish(&numbered_events("s", 0..2));
    page.evaluate_js(&format!("window.subscription = follow('http://{}'); 0", relay.address()));
    page.wait_until_true("the subscription is live", "subscription.status.state === 'live'");
    assert_eq!(page.evaluate_js("shown"), json!(["s:0", "s:1"]));

    let error = page.evaluate_js("try { createWithoutUrl() } catch (error) { String(error) }");
    assert_eq!(error, "TypeError: RelayClient needs the relay's address in its `url` option");
    page.evaluate_js("window.copy = new CopiedClient().subscribe(); 0");
    page.wait_until_true("the copy fails", "copy.status.state === 'failed' && copy.status.reason.includes('`url`')");
}
