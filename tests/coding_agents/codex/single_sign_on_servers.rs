//! The servers of the manual's team recipe: an identity provider, the relay and oauth2-proxy.
//!
//! The settings are read from `docs/guide/security.md`. Only names, paths, listen addresses and one interval are
//! replaced.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::tool::Program;
use crate::support::*;

/// The watch page's address. Nothing else can use the recipe's ports in the test's network namespace.
pub const PAGE_URL: &str = "https://localhost/";
const CLIENT_SECRET: &str = "client-secret";

/// Checks that the proxy and the identity provider are installed.
pub fn require_tools() {
    require::installed_programs(&["oauth2-proxy", "node"]);
    require::env_variable("AEP_OIDC_MODULES", "oidc-provider");
}

/// Returns the recipe's code block in this language, for a relay on `localhost`.
pub fn recipe_code_block(language: &str) -> String {
    let manual = include_str!("../../../docs/guide/security.md");
    let (_, section) = manual.split_once("\n### A team with single sign-on\n").unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0.replace("relay.example.com", "localhost").replace("0.0.0.0", "127.0.0.1")
}

pub struct Deployment {
    pub relay: Relay,
    directory: PathBuf,
    _programs: [Program; 2],
}

impl Deployment {
    /// Starts the servers, with their files in `directory`. `token` is the developer's token for the hooks. The proxy
    /// renews a session cookie that is older than `cookie_refresh`.
    pub fn start(directory: &Path, token: &str, cookie_refresh: &str) -> Self {
        let write = |name: &str, content: &str| fs::write(directory.join(name), content).unwrap();
        let Certificate { cert, key } = Certificate::shared_for_all_tests();
        fs::copy(cert, directory.join("cert.pem")).unwrap();
        fs::copy(key, directory.join("key.pem")).unwrap();
        write("lifetime", "");
        write("ann.token", token);
        write("client-secret", CLIENT_SECRET);
        write("cookie-secret", "0123456789abcdef0123456789abcdef");

        let (provider, issuer) = start_identity_provider(directory);
        let local = |language| {
            let text = recipe_code_block(language).replace("https://login.example.com", &issuer);
            let folders = ["/etc/aep-relay", "/var/lib/aep-relay", "/etc/oauth2-proxy"];
            folders.into_iter().fold(text, |text, folder| text.replace(folder, directory.to_str().unwrap()))
        };
        let private_ca = format!("[[auth.jwt]]\nca-file = {:?}\n", Certificate::ca_path());
        let config = local("toml").replace("[[auth.jwt]]\n", &private_ca);
        write("relay.toml", &format!("compression = true\nwrite-delay = '200ms'\n{config}"));
        let relay = start_relay(directory);

        let refresh = format!("cookie_refresh = {cookie_refresh:?}");
        write("oauth2-proxy.cfg", &local("ini").replace(r#"cookie_refresh = "1m""#, &refresh));
        let mut command = Command::new(require::program_path("oauth2-proxy"));
        command.env_clear().env("SSL_CERT_FILE", Certificate::ca_path()).current_dir(directory);
        let proxy = Program::start(command.args(["--config", "oauth2-proxy.cfg"]));
        wait_until("oauth2-proxy listens", || TcpStream::connect("127.0.0.1:443").is_ok());
        Self { relay, directory: directory.to_owned(), _programs: [provider, proxy] }
    }

    /// Sets the lifetime of the ID tokens that are issued from now on. It starts at an hour.
    pub fn set_token_lifetime(&self, lifetime: Duration) {
        fs::write(self.directory.join("lifetime"), lifetime.as_secs().to_string()).unwrap();
    }

    pub fn restart_relay(&mut self) {
        assert!(self.relay.terminate().success());
        self.relay = start_relay(&self.directory);
    }

    /// Opens the watch page in a new browser, and signs in as a member of `group`.
    pub fn sign_in(&self, group: &str) -> Page {
        let mut page = Page::open(&Chromium::find_executable(), &self.relay, PAGE_URL);
        page.wait_for_text("button", "Sign-in");
        page.fill_input("[name=login]", group);
        page.fill_input("[name=password]", "any");
        page.click_and_wait_for_reload("button");
        page.wait_for_text("button", "Continue");
        page.click_and_wait_for_reload("button");
        page.wait_for_text("#link", "live");
        page
    }
}

/// Returns the running provider and its issuer URL.
fn start_identity_provider(directory: &Path) -> (Program, String) {
    // Node.js looks for imports only beside the script and above it.
    let modules = fs::canonicalize(std::env::var_os("AEP_OIDC_MODULES").unwrap()).unwrap();
    std::os::unix::fs::symlink(modules, directory.join("node_modules")).unwrap();
    fs::write(directory.join("login.mjs"), include_str!("login.mjs")).unwrap();
    let mut command = Command::new("node");
    command.args(["login.mjs", "cert.pem", "key.pem", CLIENT_SECRET, &format!("{PAGE_URL}oauth2/callback")]);
    let mut program = Program::start(command.current_dir(directory));
    let issuer = std::iter::repeat_with(|| program.expect_line()).find(|line| line.starts_with("https://")).unwrap();
    (program, issuer)
}

fn start_relay(directory: &Path) -> Relay {
    Relay::start(|options| _ = options.env("AEP_CONFIG", directory.join("relay.toml").display()).env("AEP_PORT", 8787))
}
