//! `aep-relay move` between two cells with a history.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::moved_key::*;
use crate::support::proxy::Proxy;
use crate::support::*;

const SMALL: [(&str, &str); 1] = [("AEP_HISTORY_BYTES", "4MiB")];

fn start_cells() -> [TestCell; 2] {
    ["west", "east"].map(|name| TestCell::start(name, &[]))
}

#[test]
fn a_key_reads_the_same_after_a_move_and_after_its_return() {
    move_there_and_back(&mut TestCell::start("west", &SMALL), &mut TestCell::start("east", &[]), |_, _| {});
}

#[test]
fn a_repeated_move_reports_what_the_source_has_evicted_since() {
    repeat_while_the_source_evicts(&TestCell::start("west", &SMALL), &TestCell::start("east", &[]));
}

#[test]
fn a_resume_after_a_move_gets_every_event_or_a_notice() {
    resume_after_irregular_losses(&mut TestCell::start("west", &SMALL), &mut TestCell::start("east", &[]));
}

#[test]
fn a_move_that_the_source_has_evicted_past_continues_only_if_the_loss_is_accepted() {
    continue_after_the_source_has_evicted(&TestCell::start("west", &SMALL), &TestCell::start("east", &[]));
}

#[test]
fn a_paged_read_skips_no_event_across_a_move() {
    let [west, east] = &start_cells();
    page_across_moves(west, east);
}

#[test]
fn the_operator_can_accept_that_the_destination_forgets_sessions_without_events() {
    let (west, east) = (&TestCell::start("west", &SMALL), &TestCell::start("east", &[("AEP_HISTORY_BYTES", "1MiB")]));
    let name = |number| format!("acme/{number}-{}", "n".repeat(200));
    west.relay.publish(&Vec::from_iter((0..150).map(|number| event(&name(number), 0).build())));
    west.fill_until(|| history(&west.relay, &name(149))["events"] == json!([]));
    west.relay.publish(&numbered_events("acme/kept", 0..1));

    assign([west, east], TO_EAST);
    expect_moved(west, east, &["--accept-loss"]);
}

#[test]
fn a_copy_that_is_only_in_memory_does_not_replace_a_stored_one() {
    let (west, east) = (&TestCell::start("west", &[]), &TestCell::start("east", &[("AEP_HISTORY", "off")]));
    west.relay.publish(&numbered_events("acme/s", 0..2));

    assign([west, east], TO_EAST);
    expect_refusal(run_move(west, east, &["--accept-loss"]), "only in memory");
    assign([west, east], "east");
    expect_refusal(run_move(west, east, &["--remove-old-copy"]), "only in memory");
}

#[test]
fn nothing_is_copied_without_the_mark_in_both_cells_and_a_token_that_reads_everything() {
    let [west, east] = &start_cells();
    for (at_west, at_east) in [("west", "west"), (TO_EAST, "west"), ("west", TO_EAST), (TO_WEST, TO_WEST)] {
        west.assign(at_west);
        east.assign(at_east);
        expect_refusal(run_move(west, east, &[]), "the line `acme west moving-to east by PRINCIPAL`");
    }
    assign([west, east], "west");
    west.relay.publish(&numbered_events("acme/s", 0..2));
    assign([west, east], TO_EAST);
    expect_refusal(run_move(west, west, &[]), "both name the cell west");
    expect_refusal(run_move(west, east, &["--remove-old-copy"]), "the line `acme east`");
    let without_map = Relay::start(|options| _ = options.token(MOVER));
    let url = format!("http://{}", without_map.address());
    expect_refusal(move_command(&west.url(), &url, &[]).output().unwrap(), "cannot read its cell map");

    let set_read_grant = |cell: &TestCell, grant: &str| {
        write_mover_grants(&cell.directory, &ALL_GRANTS.replace("read = true", &format!("read = {grant}")));
        cell.relay.reload();
    };
    for cell in [west, east] {
        for grant in [
            "false",
            "[{ capture = 'redacted' }]",
            "[{ filter = { session = 'acme/s*' } }]",
            "[{ filter = { session = 'acme/*', agent = 'coder' } }]",
            "[{ filter = { session = 'acme/*' }, capture = 'metadata' }, { filter = { session = 'other/*' } }]",
        ] {
            set_read_grant(cell, grant);
            expect_refusal(run_move(west, east, &["--accept-loss"]), "may not read every event");
        }
        set_read_grant(cell, "[{ filter = { session = 'acme/*' } }]");
    }
    assert_eq!(request_as_mover(east, "GET", "/history?prefix=acme/", "").json()["sessions"], json!([]));
    expect_moved(west, east, &[]);
}

#[test]
fn only_the_mover_at_the_destination_can_store_a_command_or_a_loss() {
    let [west, east] = &start_cells();
    let command = |session| command_event("control.cancel", session).build();
    let loss = |session| event(session, 5).kind("x.aep-relay.session.evicted").build();
    assign([west, east], TO_EAST);
    let without_map = Relay::start(|options| _ = options.token("sesame").env("AEP_POST_COMMANDS", "off"));

    let kind = [("Content-Type", "application/json")];
    for (relay, session) in [(&without_map, "acme/s"), (&west.relay, "other/s"), (&east.relay, "bystander/s")] {
        for forged in [command(session), loss(session)] {
            assert_eq!(relay.request("POST", "/events?copy=1", &kind, forged.as_bytes()).status, 403, "{forged}");
        }
        assert_eq!(relay.post_event(loss(session)).status, 403);
        let mut agent = Ws::connect_with_role(relay, "emitter", "coder");
        agent.send_text(loss(session));
        agent.expect_error("unauthorized");
        assert_eq!(history(relay, session)["last"], json!(null));
    }

    for (cell, session, status) in [(west, "acme/s", 403), (east, "bystander/s", 403), (east, "acme/s", 202)] {
        assert_eq!(request_as_mover(cell, "POST", "/events", &loss(session)).status, 403);
        for body in [command(session), loss(session), event(session, 6).build()] {
            assert_eq!(request_as_mover(cell, "POST", "/events?copy=1", &body).status, status, "{body}");
        }
    }
}

#[test]
fn a_copied_command_reaches_no_agent() {
    let [west, east] = &["west", "east"].map(|name| TestCell::start(name, &[("AEP_POST_COMMANDS", "on")]));
    publish_session_with_command(&west.relay, "acme/chat");
    let first = replay(&west.relay, &[]).remove(0);
    assign([west, east], TO_EAST);

    // Only the mover can claim a session of the moving key.
    let bearer = format!("Bearer {MOVER}");
    let mut agent = Ws::from_pending_upgrade({
        let fields = [crate::fixture::UPGRADE, &[("Authorization", &bearer)]].concat();
        let mut http = Http::connect(&east.relay);
        http.send(request_bytes("GET", "/socket", &fields, b""));
        http
    });
    agent.exchange_hello("emitter", "coder", "{}");
    let mut ping = |before: Option<&str>| {
        before.into_iter().chain([r#"{"type":"ping"}"#]).for_each(|text| agent.send_text(text));
        assert_eq!(agent.read_json()["type"], "pong");
    };
    ping(Some(&first));
    expect_moved(west, east, &[]);
    ping(None);
}

#[test]
fn a_killed_move_can_be_repeated_after_the_destination_has_restarted() {
    let [west, mut east] = start_cells();
    publish_session_with_command(&west.relay, "acme/chat");
    (0..20).for_each(|number| west.relay.publish(&numbered_events(&format!("acme/{number}"), 0..2)));
    let state = readable_state(&west.relay);
    assign([&west, &east], TO_EAST);

    // The first run normally ends within the first session, after its command, and the second between two sessions.
    for sessions in [1, 5] {
        let slow = Proxy::forward_to(east.relay.address());
        slow.set_delay_ms(20);
        let mut mover = move_command(&west.url(), &format!("http://{}", slow.address), &[]).spawn().unwrap();
        let count =
            || request_as_mover(&east, "GET", "/history?prefix=acme/", "").json()["sessions"].as_array().unwrap().len();
        wait_until("a part is copied", || count() >= sessions);
        mover.kill().unwrap();
        mover.wait().unwrap();
        east.restart();
    }

    expect_moved(&west, &east, &[]);
    assign([&west, &east], "east");
    assert_eq!(readable_state(&east.relay), state);
}

#[test]
fn an_outdated_copy_at_the_destination_fails_the_move_and_can_be_removed() {
    // The session is erased after a first move, and then stays away or begins again.
    for later_events in [0..0, 0..3] {
        let [west, east] = &start_cells();
        west.relay.publish(&[numbered_events("acme/kept", 0..2), numbered_events("acme/erased", 0..2)].concat());
        assign([west, east], TO_EAST);
        expect_moved(west, east, &[]);
        assign([west, east], "west");
        assert_eq!(west.relay.request("DELETE", "/history?session=acme/erased", &[], b"").status, 200);
        west.relay.publish(&numbered_events("acme/erased", later_events));
        let state = readable_state(&west.relay);

        assign([west, east], TO_EAST);
        expect_refusal(run_move(west, east, &["--accept-loss"]), "it has events of acme/erased that the source lacks");
        assign([west, east], "west");
        expect_refusal(run_move(east, west, &["--remove-old-copy"]), "such as acme/erased");
        expect_moved(east, west, &["--remove-old-copy", "--accept-loss"]);

        assign([west, east], TO_EAST);
        expect_moved(west, east, &[]);
        assign([west, east], "east");
        assert_eq!(readable_state(&east.relay), state);
    }
}

#[test]
fn a_full_history_does_not_single_out_the_moved_sessions() {
    let (west, east) = (&TestCell::start("west", &[]), &TestCell::start("east", &SMALL));
    let mut seqs = 0..;
    let mut fill = |count| {
        for seq in seqs.by_ref().take(count) {
            let data = json!({"text": "x".repeat(50_000)}).to_string();
            east.relay.publish(&[event("bystander/busy", seq).data(&data).build()]);
        }
    };
    fill(4);

    // The key takes over half of the history, and each of its sessions far less than a sixteenth.
    (0..40).for_each(|number| west.relay.publish(&large_events(&format!("acme/{number}"), 2, 30_000)));
    let state = readable_state(&west.relay);
    assign([west, east], TO_EAST);
    expect_moved(west, east, &[]);
    assign([west, east], "east");

    fill(196);
    let oldest_seq = || east.relay.get("/history?prefix=bystander/").json()["sessions"][0]["first"]["seq"].as_u64();
    wait_until("events from after the move are removed", || oldest_seq() > Some(110));
    assert_eq!(readable_state(&east.relay), state);
}

#[test]
fn a_damaged_source_or_an_incomplete_list_needs_the_operators_consent() {
    let [mut west, east] = start_cells();
    let mut events = numbered_events("acme/s", 0..3);
    events[1] = event("acme/s", 1).data(r#"{"text":"soon-damaged"}"#).build();
    west.relay.publish(&events);
    assert!(west.relay.terminate().success());
    damage_file(&west.directory.join("data/history.db"), "soon-damaged", b'm');
    west.relay = west.start_relay(&[]);

    assign([&west, &east], TO_EAST);
    expect_refusal(run_move(&west, &east, &[]), "acme/s has damaged events");
    assert_eq!(expect_moved(&west, &east, &["--accept-loss"]), "copied and verified acme: 1 sessions, 2 events\n");

    // A session can have only 200 open questions, and a list leaves out very long names.
    let questions = Vec::from_iter((0..201).map(|seq| question("acme/asks", seq, &format!("q{seq}"))));
    let long_name = numbered_events(&format!("acme/{}", "n".repeat(17_000)), 0..1);
    for (events, reason) in [(questions, "open questions is incomplete"), (long_name, "sessions is incomplete")] {
        assign([&west, &east], "west");
        west.relay.publish(&events);
        assign([&west, &east], TO_EAST);
        expect_refusal(run_move(&west, &east, &[]), reason);
    }
}

#[test]
fn the_old_copy_stays_unless_the_owner_has_it_and_hooks_keep_their_state() {
    let [west, east] = &start_cells();
    let home = scratch_directory("moving-home");
    let input = json!({"hook_event_name": "UserPromptSubmit", "session_id": "s", "cwd": "/tmp", "prompt": "PROMPT"});
    fs::write(home.join("input"), input.to_string()).unwrap();
    let mut hook = Command::new(Relay::binary_path());
    hook.args(["hook", "claude-code", "--capture=redacted", "--session-prefix=acme/", "--url", &west.url()]);
    hook.env_clear().env("HOME", &home).env("AEP_TOKEN", "sesame").stdin(fs::File::open(home.join("input")).unwrap());
    assert!(hook.stdout(Stdio::null()).status().unwrap().success());
    wait_until("the prompt is published", || history(&west.relay, "acme/s").to_string().contains("PROMPT"));
    let remove = || move_command(&west.url(), &east.url(), &["--remove-old-copy"]).env("HOME", &home).output().unwrap();

    // The operator has skipped the copy, and the session has since reached higher positions in the new cell.
    assign([west, east], TO_EAST);
    assign([west, east], "east");
    expect_refusal(remove(), "such as acme/s");
    east.relay.publish(&numbered_events("acme/s", 0..10));
    expect_refusal(remove(), "such as acme/s");

    assert_eq!(east.relay.request("DELETE", "/history?session=acme/s", &[], b"").status, 200);
    assign([west, east], TO_EAST);
    expect_moved(west, east, &[]);
    assign([west, east], "east");
    assert_eq!(String::from_utf8(remove().stdout).unwrap(), "erased acme/s\n");

    let mut files = fs::read_dir(home.join(".local/state/aep-relay/hooks")).unwrap();
    assert!(files.any(|file| fs::read_to_string(file.unwrap().path()).unwrap_or_default().contains("PROMPT")));
    fs::remove_dir_all(home).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_key_larger_than_the_commands_memory_moves() {
    let [west, east] = &start_cells();
    (0..6).for_each(|number| west.relay.publish(&large_events(&format!("acme/{number}"), 400, 20_000)));
    assign([west, east], TO_EAST);

    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -d 24000 && exec "$@""#, "sh"]).arg(Relay::binary_path());
    limited.args(["move", "acme", "--from", &west.url(), "--to", &east.url()]).env("AEP_TOKEN", MOVER);
    assert_eq!(program::expect_success(&mut limited), "copied and verified acme: 6 sessions, 2400 events\n");
}
