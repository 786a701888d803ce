//! The manual's dashboards in Chromium and Firefox. Only the relay's address is changed in them.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread;

use serde_json::Value;

use super::{ClientView, RestartableRelay, assert_clients_survive_all_faults};
use crate::firefox::Firefox;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::require;
use crate::support::tool;

/// The pages of the manual that have a dashboard, as their only `html` block.
const MANUAL_PAGES: [&str; 2] = ["guide/getting-started.md", "guide/clients.md"];
/// Evaluates to the title, the status and the list items of each dashboard.
const READ_DASHBOARDS: &str = "[...document.querySelectorAll('iframe')].map(({ title, contentDocument: page }) => [
    title,
    page?.querySelector('#status')?.textContent,
    [...(page?.querySelectorAll('li') ?? [])].map((item) => item.textContent),
])";

/// Returns the documents of a website: each dashboard for each route, and last a page that has them all in frames.
fn dashboard_html_documents(sites: &[RestartableRelay]) -> Vec<String> {
    let mut documents = Vec::new();
    let mut frames = String::from("<!doctype html>");
    for page in MANUAL_PAGES {
        let dashboard = tool::manual_code_block(page, "html");
        assert!(dashboard.contains("http://127.0.0.1:8787"), "{dashboard}");
        for (route, url) in sites.iter().flat_map(RestartableRelay::direct_and_proxied_urls) {
            frames +=
                &format!(r#"<iframe title="the dashboard of {page}, {route}" src="/{}"></iframe>"#, documents.len());
            documents.push(dashboard.replace("http://127.0.0.1:8787", &url));
        }
    }
    documents.push(frames);
    documents
}

/// Serves each document under its index until the process ends.
pub fn serve_documents(documents: Vec<String>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let documents = Arc::new(documents);
    thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let documents = Arc::clone(&documents);
            // A browser may open a connection and leave it unused.
            thread::spawn(move || {
                let lines = BufReader::new(&client).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let index: usize = head.first()?.strip_prefix("GET /")?.split(' ').next()?.parse().ok()?;
                let document = documents.get(index)?;
                write!(client, "HTTP/1.0 200 OK\r\nContent-Type: text/html; charset=utf-8\r\n\r\n{document}").ok()
            });
        }
    });
    address
}

fn parse_dashboard_states(browser: &str, dashboards: Value) -> impl Iterator<Item = ClientView> {
    let dashboards: Vec<(String, Option<String>, Vec<String>)> = serde_json::from_value(dashboards).unwrap();
    assert_eq!(dashboards.len(), MANUAL_PAGES.len() * 4);
    dashboards.into_iter().map(move |(title, status, items)| ClientView {
        client: format!("{browser} with {title}"),
        is_live: status.as_deref() == Some("live"),
        // An event's line ends with its type.
        lines: items.iter().map(|item| item.split(':').next().unwrap().to_owned()).collect(),
    })
}

/// Serves the dashboards of all sites, and returns the URL of the page that contains them.
fn serve_dashboards(sites: &[RestartableRelay]) -> String {
    let documents = dashboard_html_documents(sites);
    let index = documents.len() - 1;
    format!("http://{}/{index}", serve_documents(documents))
}

#[test]
#[ignore = "needs Chromium"]
fn the_manuals_dashboards_survive_a_disconnect_a_restart_a_stall_and_a_crash() {
    let chromium = Chromium::find_executable();
    require::program_path("caddy");
    assert_clients_survive_all_faults(|sites| {
        let mut page = Page::open(&chromium, &sites[0].relay, "about:blank");
        page.navigate_to(&serve_dashboards(sites));
        move || parse_dashboard_states("Chromium", page.evaluate_js(READ_DASHBOARDS)).collect()
    });
}

#[test]
#[ignore = "needs Firefox"]
fn the_manuals_dashboards_survive_the_same_faults_in_firefox() {
    require::installed_programs(&["firefox", "geckodriver", "caddy"]);
    assert_clients_survive_all_faults(|sites| {
        let firefox = Firefox::open(&sites[0].relay, &serve_dashboards(sites));
        move || parse_dashboard_states("Firefox", firefox.evaluate_js(READ_DASHBOARDS)).collect()
    });
}
