//! Omits the guide's steps, or takes them out of order. Each mistake must cause a refusal or a warning, and after its
//! remedy the key's clients must read every event. The cases share one site, and each has its own key.

use super::require_tools;
use super::site::{EAST, HAPROXY_CONFIG, MAP, PROXY, Site, WEST, commands};
use crate::support::tool::Program;
use crate::support::*;

const LIST: &str = "5. Give new keys to the new cell";
const CHECK: &str = "Check the move";
const MARK: &str = "Mark the key";
const COPY: &str = "Copy it";
const ASSIGN: &str = "Assign it";
const REMOVE: &str = "Remove the old copy";
const CANCEL: &str = "Cancel a move";
const RECOVER: &str = "Recover hidden events";

const APPLY_MAP: &str = "sh etc/aep-relay/apply-map.sh";

/// A key with one session, and every event that the relays have confirmed for it.
struct Key {
    name: &'static str,
    events: Vec<String>,
}

impl Key {
    /// Publishes the key's first events, which go to `west` unless the map lists the key.
    fn with_events(site: &Site, name: &'static str) -> Self {
        let mut key = Self { name, events: Vec::new() };
        key.publish(site);
        key
    }

    #[track_caller]
    fn publish(&mut self, site: &Site) {
        let first = self.events.len() as u64;
        let events = numbered_events(&format!("{}/s", self.name), first..first + 3);
        let (status, body) = site.request("POST", &format!("/k/{}/events", self.name), &events);
        assert_eq!(status, 202, "{body}");
        self.events.extend(events);
    }

    /// Returns the commands of the guide's section for this key.
    fn commands(&self, heading: &str) -> Vec<String> {
        commands(heading).iter().map(|script| script.replace("globex", self.name).replace("acme", self.name)).collect()
    }

    #[track_caller]
    fn follow(&self, site: &Site, headings: &[&str]) {
        for script in headings.iter().flat_map(|heading| self.commands(heading)) {
            site.run(&script);
        }
    }

    /// Runs commands that must fail with `message`, and checks that each event is still in one of the cells.
    #[track_caller]
    fn expect_refusal(&self, site: &Site, script: &str, message: &str) {
        let (has_succeeded, output) = site.attempt(script);
        assert!(!has_succeeded && output.contains(&message.replace("KEY", self.name)), "{script}\n{output}");
        let stored = ["west", "east"].map(|cell| site.copy_in(cell, self.name)).concat();
        assert!(self.events.iter().all(|event| stored.contains(event)), "{script}\n{stored:?}");
    }

    #[track_caller]
    fn expect_refused_step(&self, site: &Site, heading: &str, message: &str) {
        self.expect_refusal(site, &self.commands(heading).concat(), message);
    }

    /// Waits until a relay warns that it has the key's events, but does not own the key.
    #[track_caller]
    fn expect_warning(&self, site: &Site, relay: &str) {
        let warning = format!("this cell has events of the key \"{}\"", self.name);
        wait_until(&warning, || site.read(relay, "relay.log").replace('\\', "").contains(&warning));
    }

    /// Checks that clients can publish, that they read every event, and that only `cell` has any.
    #[track_caller]
    fn expect_only_in(&mut self, site: &Site, cell: &str) {
        self.publish(site);
        let (prefix, session) = (format!("/k/{}", self.name), format!("{}/s", self.name));
        assert_eq!(site.stored_events(&prefix, &session), self.events);
        assert_eq!(site.get_json(&format!("{prefix}/healthz"))["cell"], cell);
        assert_eq!(site.copy_in(if cell == "west" { "east" } else { "west" }, self.name), [""; 0]);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn omitted_and_misplaced_steps_cause_a_refusal_or_a_warning_and_lose_no_event() {
    require_tools();
    network_namespace::run_isolated(|| {
        let mut site = Site::start();
        route_before_the_map_exists(&site);
        site.set_up_cells();
        site.follow(LIST);
        omit_the_movers_token(&site);

        list_a_key_after_its_first_event(&site);
        omit_the_check(&site);
        take_each_step_too_early_and_too_late(&site);
        omit_the_copy(&site);
        omit_the_copy_and_keep_publishing(&site);
        cancel_instead_of_assigning(&site);
        omit_a_relay(&site);
        apply_an_older_map(&mut site);
        apply_a_map_while_names_do_not_resolve(&site);

        wait_until("no old copy is reported", || {
            site.curl(&format!("http://{WEST}:8787/metrics")).1.contains("\naep_relay_unowned_keys 0\n")
        });
    });
}

fn route_before_the_map_exists(site: &Site) {
    let (has_succeeded, output) = site.attempt(&commands("4. Route with HAProxy").concat());
    assert!(!has_succeeded && output.contains("cannot read the cell map"), "{output}");
    assert_eq!(site.count_proxy_reloads(), 0);
}

fn omit_the_movers_token(site: &Site) {
    let key = Key::with_events(site, "tokenless");
    let (has_succeeded, output) = site.attempt(&key.commands(CHECK).concat());
    assert!(!has_succeeded && output.contains("401"), "{output}");
    site.follow("Move a key");
    key.follow(site, &[CHECK]);
}

fn list_a_key_after_its_first_event(site: &Site) {
    let mut key = Key::with_events(site, "listed");
    key.expect_refused_step(site, LIST, "Keep it with the line `KEY west`");
    key.expect_only_in(site, "west");

    site.run(&format!("sed -i 's/^listed .*/listed west/' {MAP}; {APPLY_MAP}"));
    key.expect_only_in(site, "west");
}

/// The copy repeats the checks. Here it finds a misspelled key.
fn omit_the_check(site: &Site) {
    let mut key = Key::with_events(site, "unchecked");
    let misspelled = Key { name: "Unchecked", events: Vec::new() };
    misspelled.follow(site, &[MARK]);
    misspelled.expect_refused_step(site, COPY, "it has no events of KEY");
    misspelled.follow(site, &[CANCEL]);

    key.follow(site, &[MARK, COPY, ASSIGN, REMOVE]);
    key.expect_only_in(site, "east");
}

/// Tries the other steps before each step of a move. `omit_the_copy` covers an assignment right after the mark.
fn take_each_step_too_early_and_too_late(site: &Site) {
    let (needs_mark, needs_assignment) = ("`KEY west moving-to east by PRINCIPAL`", "with the line `KEY east`");
    let mut key = Key::with_events(site, "hasty");
    key.expect_refused_step(site, COPY, needs_mark);
    key.expect_refused_step(site, REMOVE, needs_assignment);
    key.expect_refused_step(site, ASSIGN, needs_mark);
    key.expect_refused_step(site, REMOVE, needs_assignment);
    key.expect_only_in(site, "west");

    key.follow(site, &[MARK, CHECK]);
    key.expect_refused_step(site, REMOVE, needs_assignment);
    key.follow(site, &[COPY]);
    key.expect_refused_step(site, REMOVE, needs_assignment);

    key.follow(site, &[ASSIGN]);
    key.expect_warning(site, WEST);
    key.publish(site);
    key.expect_refused_step(site, CHECK, "already assigns KEY to east");
    key.expect_refused_step(site, COPY, "already assigns KEY to east");
    // The second block of this section removes the copy in `east`, which now owns the key.
    key.expect_refusal(site, &key.commands(CANCEL)[1], "with the line `KEY west`");

    key.follow(site, &[REMOVE]);
    key.expect_only_in(site, "east");
}

/// Follows the remedy that the warning and the refusals name.
fn omit_the_copy(site: &Site) {
    let mut key = Key::with_events(site, "uncopied");
    key.follow(site, &[MARK, ASSIGN]);
    key.expect_warning(site, WEST);
    key.expect_refused_step(site, COPY, "if the key was never copied");
    key.expect_refused_step(site, REMOVE, "it lacks 3 events");

    key.follow(site, &[MARK, COPY, ASSIGN, REMOVE]);
    key.expect_only_in(site, "east");
}

/// Each cell then has the only copy of some events.
fn omit_the_copy_and_keep_publishing(site: &Site) {
    let mut key = Key::with_events(site, "divided");
    key.follow(site, &[MARK, ASSIGN]);
    key.publish(site);
    key.expect_warning(site, WEST);
    key.expect_refused_step(site, REMOVE, "it lacks 3 events");
    key.expect_refused_step(site, MARK, "If you do need to copy events from west, load that line first");

    key.follow(site, &[RECOVER, ASSIGN, REMOVE]);
    key.expect_only_in(site, "east");
}

fn cancel_instead_of_assigning(site: &Site) {
    let mut key = Key::with_events(site, "cancelled");
    key.follow(site, &[MARK, COPY]);
    let [cancel, remove_copy]: [String; 2] = key.commands(CANCEL).try_into().unwrap();
    site.run(&cancel);
    key.expect_warning(site, EAST[0]);
    key.publish(site);
    // The copy in `east` is outdated.
    key.expect_refused_step(site, REMOVE, "with the line `KEY east`");

    site.run(&remove_copy);
    key.expect_only_in(site, "west");
}

/// One relay of the destination does not get the mark.
fn omit_a_relay(site: &Site) {
    let mut key = Key::with_events(site, "partial");
    site.run(&format!("sed 's/ {}//' etc/aep-relay/apply-map.sh >incomplete.sh", EAST[1]));
    site.run(&key.commands(MARK).concat().replace(APPLY_MAP, "sh incomplete.sh"));
    wait_until("both relays know that their maps differ", || {
        EAST.iter().all(|relay| site.curl(&format!("http://{relay}:8787/cells?key=partial")).1.contains("other-map"))
    });

    let script = format!("exec 2>&1; exec {}", key.commands(COPY).concat());
    let mut copy = Program::start(&mut site.shell(PROXY, &script));
    while !copy.expect_line().contains("give every relay the same map, and reload") {}
    // A reload of HAProxy would close the connection on which `move` is waiting.
    site.run("sed /haproxy/d etc/aep-relay/apply-map.sh | sh");
    let output = copy.read_remaining_lines().concat();
    assert!(output.contains("copied and verified partial"), "{output}");

    key.follow(site, &[ASSIGN, REMOVE]);
    key.expect_only_in(site, "east");
}

/// `west` accepts the older map, which gives it a key. It still has the old copy, so it then refuses the current map.
fn apply_an_older_map(site: &mut Site) {
    let mut key = Key::with_events(site, "reverted");
    site.run(&format!("cp {MAP} older.map"));
    key.follow(site, &[MARK, COPY, ASSIGN]);
    key.publish(site);

    let revert = format!("cp {MAP} current.map; cp older.map {MAP}; {APPLY_MAP}");
    key.expect_refusal(site, &revert, "Keep it with the line `KEY east`");
    key.publish(site);
    key.expect_refusal(site, &format!("cp current.map {MAP}; {APPLY_MAP}"), "restart this relay");

    site.restart_relay(WEST);
    site.run(APPLY_MAP);
    key.follow(site, &[REMOVE]);
    key.expect_only_in(site, "east");
}

/// The running HAProxy has the relays' addresses, but a new process would find none.
fn apply_a_map_while_names_do_not_resolve(site: &Site) {
    let mut bystander = Key::with_events(site, "bystander");
    let (path, reloads) = ("etc/haproxy/haproxy.cfg", site.count_proxy_reloads());
    let working = site.read(PROXY, path);
    let generated = site.run(&format!(
        "aep-relay generate haproxy --map {MAP} --relays west=west.test:8787 --relays east=east.test:8787"
    ));
    let generated = generated.replace("parse-resolv-conf", "nameserver test 127.0.0.1:5353");
    site.write(PROXY, path, &format!("{HAPROXY_CONFIG}{}", generated.replace("crt /etc/", "crt etc/")));

    let mut new = Key { name: "new", events: Vec::new() };
    new.expect_refused_step(site, LIST, "could not resolve address 'west.test'");
    assert_eq!(site.count_proxy_reloads(), reloads);
    bystander.expect_only_in(site, "west");

    site.write(PROXY, path, &working);
    site.run(APPLY_MAP);
    new.expect_only_in(site, "east");
}
