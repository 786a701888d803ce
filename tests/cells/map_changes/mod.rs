//! No change of the map hides events: the relay refuses the map, or warns of the events and can erase them.

#[cfg(feature = "cluster")]
mod cluster;
mod fixture;

use std::time::Duration;
use std::{fs, thread};

use crate::support::*;
use fixture::*;

/// Each way to lose a key is refused, and each harmless change is accepted.
fn refuses_maps_that_take_away_a_key_with_events(cell: &CellRelay) {
    cell.load("/ north\nacme west\nlisted west\nempty west");
    cell.publish(&["acme/s", "listed/s", "aep-relay-check"]);

    for (map, remedy) in [
        ("/ north\nlisted west\nacme east", "first load `acme west moving-to east by PRINCIPAL`"),
        ("/ north\nlisted west", "first load `acme west moving-to north by PRINCIPAL`"),
        ("/ north\nlisted west\nAcme west", "Keep it with the line `acme west`"),
        ("/ north\nlisted west\nacme West", "`aep-relay erase --prefix acme/`"),
        ("/ north\nlisted west\nacme north moving-to east by token:m", "Write `acme west moving-to east by"),
        ("/ north\nlisted west\nacme east moving-to west by token:m", "Write `acme west moving-to east by"),
    ] {
        let error = cell.expect_refusal(map);
        assert!(error.contains("the key \"acme\"") && error.contains(remedy) && !error.contains("listed"), "{error}");
        assert_eq!(cell.event_count("acme/s"), 1);
    }

    // These keys have no events, and neither has the default cell.
    cell.load("/ west\nempty east\nacm east\nacme2 east\naep-relay-check east");
    cell.publish(&["unlisted/s"]);
    assert!(cell.expect_refusal("/ west\nunlisted east").contains("the key \"unlisted\""));
    assert!(cell.expect_refusal("/ east\nacme west\nlisted west").contains("the key \"unlisted\""));
    cell.load("/ east\nacme west\nlisted west\nunlisted west");

    cell.load("/ west");
    cell.publish(&["no-key"]);
    let error = cell.expect_refusal("/ east\nacme west\nlisted west\nunlisted west");
    assert!(error.contains("\"no-key\"") && error.contains("Keep west as the default cell"), "{error}");

    // A mark releases the key only to its destination, and only until it is cancelled.
    cell.load(LEAVING);
    cell.expect_refusal("/ west\nacme north");
    cell.load("/ west");
    cell.expect_refusal(ASSIGNED);

    assert_eq!(cell.erase(&["--prefix", "acme/"]), Ok("erased acme/s\n".to_owned()));
    cell.load(ASSIGNED);
    assert!(!cell.relay.stderr().contains(WARNING));
}

#[test]
fn a_history_refuses_maps_that_take_away_a_key_with_events() {
    refuses_maps_that_take_away_a_key_with_events(&CellRelay::start("west", HISTORY));
}

#[test]
fn a_relay_without_an_archive_refuses_maps_that_take_away_a_key_with_events() {
    refuses_maps_that_take_away_a_key_with_events(&CellRelay::start("west", &[("AEP_CORES", "4")]));
}

/// A key that is assigned without its copy raises the warning, until it is marked again or abandoned.
fn warns_of_unowned_events_until_they_are_abandoned(cell: &CellRelay) {
    cell.publish(&["acme/s", "acme/t", "own/s"]);
    assert!(cell.erase(&["--prefix", "acme/", "--old-copy"]).unwrap_err().contains("this may be the only copy"));
    cell.load(LEAVING);
    cell.load(ASSIGNED);
    cell.wait_for_unowned_keys(1);
    cell.wait_for_log("`aep-relay erase --prefix acme/ --old-copy`");

    cell.load(LEAVING);
    cell.wait_for_unowned_keys(0);
    cell.load("/ west");
    assert_eq!(cell.event_count("acme/s"), 1);

    cell.load(LEAVING);
    cell.load(ASSIGNED);
    cell.wait_for_unowned_keys(1);
    assert!(cell.erase(&["--prefix", "acme/"]).unwrap_err().contains("belongs to the cell east"));
    assert_eq!(cell.erase(&["--prefix", "acme/", "--old-copy"]), Ok("erased acme/s\nerased acme/t\n".to_owned()));
    cell.wait_for_unowned_keys(0);
    assert_eq!(cell.event_count("own/s"), 1);
    assert_eq!(cell.relay.stderr().matches(WARNING).count(), 2);
}

#[test]
fn a_history_warns_of_unowned_events_until_they_are_abandoned() {
    warns_of_unowned_events_until_they_are_abandoned(&CellRelay::start("west", HISTORY));
}

#[test]
fn a_relay_without_an_archive_warns_of_unowned_events_until_they_are_abandoned() {
    warns_of_unowned_events_until_they_are_abandoned(&CellRelay::start("west", &[("AEP_CORES", "4")]));
}

#[test]
fn a_relay_starts_with_any_map_and_warns_of_each_unowned_key() {
    let mut cell = CellRelay::start("west", HISTORY);
    cell.publish(&["acme/s", "it's;/s", "no-key", "other", "own/s", "aep-relay-check"]);
    cell.restart_with("/ east\nown west");
    cell.wait_for_unowned_keys(3);
    ["the key \"acme\"", "such as \"no-key\"", "such as \"it's;/s\""]
        .into_iter()
        .for_each(|text| cell.wait_for_log(text));

    assert_eq!(cell.erase(&["no-key", "--old-copy"]), Ok("erased no-key\n".to_owned()));
    cell.wait_for_log("such as \"other\"");
    cell.load("/ west");
    cell.wait_for_unowned_keys(0);
    assert_eq!(cell.event_count("acme/s"), 1);
}

#[test]
fn a_destinations_copy_counts_as_unowned_only_once_the_move_is_cancelled() {
    let east = CellRelay::start("east", HISTORY);
    east.load("/ west\nacme west moving-to east by AEP_TOKEN\nother east moving-to west by AEP_TOKEN");
    east.publish(&["acme/s", "other/s"]);

    // The second key shows that the search has run.
    east.load("/ west\nacme west moving-to east by AEP_TOKEN");
    east.wait_for_log("the key \"other\"");
    east.wait_for_unowned_keys(1);
    east.load("/ west");
    east.wait_for_unowned_keys(2);
}

#[test]
fn two_cells_that_both_have_events_of_a_key_can_agree_on_a_mark() {
    let [west, east] = ["west", "east"].map(|name| CellRelay::start(name, HISTORY));
    west.publish(&["acme/old"]);
    west.expect_refusal(ASSIGNED);
    east.load(ASSIGNED);
    east.load("/ west");

    east.load(ASSIGNED);
    east.publish(&["acme/new"]);
    east.expect_refusal("/ west");
    assert!(east.expect_refusal(LEAVING).contains("Write `acme east moving-to west by PRINCIPAL`"));
    east.load("/ west\nacme east moving-to west by token:m");
    [west, east].iter().for_each(|cell| cell.load(LEAVING));
}

#[test]
fn expired_events_end_the_warning_and_do_not_hold_a_key() {
    let cell = CellRelay::start("west", &[HISTORY[0], ("AEP_HISTORY_AGE", "5s")]);
    cell.publish(&["quiet/s"]);
    cell.load("/ west\nacme west moving-to east by AEP_TOKEN");
    cell.publish(&["acme/s"]);
    cell.load(ASSIGNED);
    cell.wait_for_log(WARNING);
    cell.wait_for_log("this cell no longer has events of other cells' keys");
    cell.wait_for_unowned_keys(0);
    cell.load("/ east");
}

#[test]
#[ignore = "needs Python"]
fn an_event_that_is_stored_after_the_check_raises_the_warning() {
    let cell = CellRelay::start("west", HISTORY);
    let history = held_thread::HeldThread::hold(&cell.relay, "history");
    cell.write_map(ASSIGNED);

    let (reloaded, status) = thread::scope(|scope| {
        // The pauses make it likely that the event waits behind the check. The assertions hold for any order.
        let reload = scope.spawn(|| cell.reload());
        thread::sleep(Duration::from_millis(300));
        let post = scope.spawn(|| cell.relay.post_event(event("acme/s", 0).build()).status);
        thread::sleep(Duration::from_millis(100));
        drop(history);
        (reload.join().unwrap(), post.join().unwrap())
    });

    match (reloaded, status) {
        (Ok(_), 202) => cell.wait_for_log(WARNING),
        (Err(_), 202) => assert_eq!(cell.event_count("acme/s"), 1),
        (reloaded, status) => assert!(reloaded.is_ok() && status == 421, "{reloaded:?} {status}"),
    }
}

#[test]
fn tokens_and_settings_reload_beside_a_refused_map_which_loads_once_its_cause_is_gone() {
    let cell = CellRelay::start("west", &[HISTORY[0], ("TEST_AEP_RENEWAL_POLL_MS", "20")]);
    cell.publish(&["acme/s"]);
    let accepts = |token: &str| {
        let mut client = Http::connect(&cell.relay);
        client.send(http::request_bytes("GET", "/history", &[("authorization", &format!("Bearer {token}"))], b""));
        client.read_response().status == 200
    };

    // The watcher refuses the map, and still renews a token.
    cell.write_map(ASSIGNED);
    cell.wait_for_log("the map gives the key \"acme\" to the cell east");
    assert!(!accepts("second"));
    fs::write(cell.directory.join("reader"), "second").unwrap();
    wait_until("the token is renewed", || accepts("second"));
    wait_until("only the map is unusable", || cell.relay.metric_sum("unusable_files", "") == 1);

    cell.write_config("buffer = 7");
    assert!(cell.expect_refusal(ASSIGNED).contains("all other settings were reloaded (buffer)"));
    cell.write_config("buffer = 8");
    cell.relay.signal("HUP");
    wait_until("SIGHUP has the same result", || cell.relay.stderr().matches("were reloaded (buffer)").count() == 2);
    assert_eq!((cell.owner("acme"), cell.event_count("acme/s")), ("west".to_owned(), 1));

    cell.erase_in_one_request("acme/s");
    wait_until("the map loads by itself", || cell.owner("acme") == "east");
    wait_until("no file is unusable", || cell.relay.metric_sum("unusable_files", "") == 0);
}

#[test]
fn a_refused_map_at_a_new_path_is_tried_again() {
    let cell = CellRelay::start("west", &[HISTORY[0], ("TEST_AEP_RENEWAL_POLL_MS", "20")]);
    cell.publish(&["acme/s"]);
    let config = cell.directory.join("relay.toml");
    fs::write(cell.directory.join("other.map"), ASSIGNED).unwrap();
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("cells.map", "other.map")).unwrap();

    assert!(cell.reload().unwrap_err().contains("the key \"acme\""));
    cell.erase_in_one_request("acme/s");
    wait_until("the map loads by itself", || cell.owner("acme") == "east");
}

#[test]
fn one_key_with_events_is_found_among_20_000() {
    let mut cell = CellRelay::start("west", HISTORY);
    let sessions = Vec::from_iter((0..2000).map(|number| format!("k{number}-own/s")));
    cell.publish(&Vec::from_iter(sessions.iter().map(String::as_str).chain(["k9999/s"])));
    let lines = (0..20_000).map(|number| format!("k{number} east\n"));
    let map = format!("/ west\n{}", String::from_iter(lines));

    assert_eq!(cell.expect_refusal(&map).matches("the map gives the key").count(), 1);
    cell.load(&map.replace("k9999 east", ""));
    let error = cell.expect_refusal("/ east");
    assert!(error.matches("the map gives the key").count() == 10 && error.contains("further keys"), "{error}");

    cell.restart_with(&map);
    cell.wait_for_unowned_keys(1);
    cell.wait_for_log("the key \"k9999\"");
}

#[test]
fn check_config_warns_if_the_map_does_not_name_the_cell() {
    let map = scratch_path("cells.map");
    for (text, warns) in
        [("/ West", true), ("/ west", false), ("/ a\nk west", false), ("/ a\nk a moving-to west by jwt:m", false)]
    {
        fs::write(&map, text).unwrap();
        let mut options = Options::default();
        options.env("AEP_CELL", "west").env("AEP_CELL_MAP", map.display());
        let output = options.build_command().arg("check-config").output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success(), "{printed}");
        assert_eq!(printed.contains("does not name this relay's cell, west"), warns, "{text}: {printed}");
    }
    fs::remove_file(map).unwrap();
}
