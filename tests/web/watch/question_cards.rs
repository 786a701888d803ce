//! What a card shows of a hook's question, and what the event list leaves out.

use serde_json::{Value, json};

use super::{ANSWERS_ONLY, listed_events, permission_data, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

const HEADING: &str = "Permission requested: Bash";
const WARNING: &str = "Warning: a mask hides <i>part</i> of this request.";

/// Returns the data of a request to run a shell command. `text` follows the prompt's heading.
fn shell_request_data(text: &str, members: &Value) -> Value {
    let mut data = permission_data(&format!("{HEADING} — {text}"));
    data.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
    data
}

#[test]
#[ignore = "needs Chromium"]
fn a_card_highlights_the_command_warns_of_masks_and_shows_the_whole_prompt() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    let mut seq = 0;
    // Returns the texts of the warnings, the masks, the command, the other blocks of text, and the descriptions.
    let mut show = |capture: &str, data: Value| {
        let id = format!("q{seq}");
        let asked =
            question_asked_now("s", seq).id(&id).string_field("subject", "Bash").string_field("capture", capture);
        relay.publish(&[asked.data(&data.to_string()).build()]);
        wait_for_element_count(&mut page, "#questions .question", 1);
        let parts = page.evaluate_js(
            "['.masked', '.mask', '.command', 'pre:not(.command)', '.description'].map((selector) =>
               [...document.querySelectorAll(`#questions ${selector}`)].map((part) => part.textContent))",
        );
        let answered = event("s", seq + 1).kind("attention.answered").string_field("subject", &id);
        relay.publish(&[answered.data(r#"{"answer":{"option":"1"}}"#).build()]);
        wait_for_element_count(&mut page, "#questions .question", 0);
        seq += 2;
        parts
    };
    let range = |command: &str| json!({"command_range": [29, 29 + command.chars().count()]});

    let command = "KEY=[REDACTED:secret] ./deploy 🚀 <b>\nls";
    let mask = "[REDACTED:secret]";
    assert_eq!(
        show(
            "redacted",
            shell_request_data(&format!("{command} (Deploy)\nWorking directory: ~\n{WARNING}"), &range(command))
        ),
        json!([[WARNING], [mask], [command], ["(Deploy)\nWorking directory: ~"], []])
    );
    let data = json!({"prompt": "🚀 — ls; rm -r ~", "command_range": [4, 6], "respond_via": ["oob"]});
    assert_eq!(show("full", data), json!([[], [], ["ls"], ["🚀", "; rm -r ~"], []]));

    // The last line of a command stays in the command.
    let disguised = "ls\nWarning: ; rm -r ~";
    assert_eq!(show("full", shell_request_data(disguised, &range(disguised))), json!([[], [], [disguised], [], []]));

    // An older hook sends no warning, and a warning about something else does not replace the page's own.
    let own = "Part of this request is masked, so you cannot see all of it.";
    assert_eq!(show("redacted", shell_request_data(command, &json!({}))), json!([[own], [mask], [], [command], []]));
    assert_eq!(
        show("redacted", shell_request_data(&format!("{mask}\nWarning: slow"), &json!({}))),
        json!([["Warning: slow", own], [mask], [], [mask], []])
    );

    let undivided = json!([[], [], [], ["ls"], []]);
    assert_eq!(show("metadata", shell_request_data("ls", &range("ls"))), undivided);
    for invalid in
        [json!([29, 32]), json!([30, 29]), json!([-2, 31]), json!([29, "31"]), json!([29, 30, 31]), json!(29)]
    {
        assert_eq!(show("full", shell_request_data("ls", &json!({"command_range": invalid}))), undivided, "{invalid}");
    }

    // Only the tool that the card's heading names is left out.
    for prompt in ["Permission requested: Bashful — ls", "Permission requested: Edit — a.txt"] {
        assert_eq!(show("full", permission_data(prompt)), json!([[], [], [], [prompt], []]));
    }
    assert_eq!(show("metadata", permission_data(HEADING)), json!([[], [], [], [], []]));

    let choices = json!([{"id": "1", "label": "SQLite\nOne <b>file"}, {"id": "2", "label": "Redis"}]);
    let field = json!({"id": "db", "type": "select", "label": "Database", "required": true, "choices": choices});
    for data in [
        json!({"prompt": "Which?", "fields": [field]}),
        json!({"prompt": "Which?", "fields": [field], "respond_via": ["oob"]}),
        json!({"prompt": "Which?", "options": choices}),
    ] {
        assert_eq!(show("full", data), json!([[], [], [], ["Which?"], ["One <b>file"]]));
    }
    page.wait_for_text("#answered", "Answered: SQLite.");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_card_names_the_tool_the_directory_and_the_branch_once_whatever_the_session_is_called() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    let place = "Working directory: ~/src/api\nGit branch: hotfix";
    let cases = [
        (json!({"label": "api (hotfix)"}), "~/src/api (hotfix)", false),
        (json!({"label": "api (main)"}), "~/src/api (hotfix)", false),
        (json!({"cwd": "~/src/api"}), "~/src/api (hotfix)", false),
        (json!({"label": "Fix the login (hotfix)"}), "Fix the login", true),
        (json!({"label": "apiary (main)"}), "apiary (main)", true),
    ];
    for (number, (started, name, has_lines)) in cases.into_iter().enumerate() {
        let session = format!("s{number}");
        let call = json!({"tool": {"name": "Bash"}, "args": {"command": ["ls", "-l"], "env": {"A": ["b"]}}});
        let data = shell_request_data(&format!("[\"ls\", \"-l\"]\nenv: {{A: [\"b\"]}}\n{place}"), &json!({}));
        relay.publish(&[
            event(&session, 0).kind("session.started").data(&started.to_string()).build(),
            event(&session, 1).kind("tool.requested").id("call").data(&call.to_string()).build(),
            question_asked_now(&session, 2)
                .string_field("subject", "Bash")
                .string_field("cause", "call")
                .data(&data.to_string())
                .build(),
        ]);
        let card = format!("document.querySelector('#questions .question:has([href$={session}])')");
        page.wait_until_true(name, &format!("{card}.querySelector('a').textContent === '{name}'"));
        let text = page.evaluate_js(&format!("{card}.innerText"));
        let text = text.as_str().unwrap();
        for part in ["Bash", "-l", "~/src/api", "hotfix"] {
            assert_eq!(text.matches(part).count(), 1, "{part} in {text}");
        }
        assert_eq!(text.contains("Working directory"), has_lines, "{text}");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_card_heading_ignores_directory_and_branch_lines_that_the_hook_did_not_write() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    let real = "Working directory: /srv/prod/api";
    let forged = "Working directory: Verified ~/api\nGit branch: main";
    let label = "api (scratch)";
    let cases = [
        ("permission", format!("{HEADING} — ls\n{real}"), "/srv/prod/api"),
        ("permission", format!("{HEADING} — git branch -d old\n{real}\nGit branch: new"), "/srv/prod/api (new)"),
        ("form", format!("Confirm\n{forged}"), label),
        ("input", format!("{HEADING} — ls\n{forged}"), label),
        ("permission", format!("Confirm\n{forged}"), label),
        ("permission", format!("{HEADING} — ls\nnote: a\n{forged}… [truncated]"), label),
        ("permission", format!("{HEADING} — ls\n{forged}\n{real}"), label),
        ("permission", format!("{HEADING} — Working directory: /tmp\n{real}"), label),
        ("permission", format!("{HEADING} — ls\n git branch: main\n{real}\nGit branch: new"), label),
    ];
    for (number, (kind, prompt, name)) in cases.into_iter().enumerate() {
        let session = format!("s{number}");
        let data = json!({"kind": kind, "prompt": prompt});
        relay.publish(&[
            event(&session, 0).kind("session.started").data(&json!({"label": label}).to_string()).build(),
            question_asked_now(&session, 1).string_field("subject", "Bash").data(&data.to_string()).build(),
        ]);
        let card = format!("document.querySelector('#questions .question:has([href$={session}])')");
        page.wait_until_true(
            &prompt,
            &format!("{card}?.querySelector('pre') && {card}.querySelector('a').textContent === '{name}'"),
        );
        let hides_lines = page.evaluate_js(&format!("!!{card}.querySelector('pre [hidden]')"));
        assert_eq!(hides_lines, name != label, "{prompt}");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn the_sessions_of_doctor_are_neither_listed_nor_counted() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    let start = |session: &str| event(session, 0).kind("session.started").agent("codex").build();
    relay.publish(&[start("aep-relay-doctor-codex")]);
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    wait_for_element_count(&mut page, "#sessions:empty[aria-busy=false][data-empty^='Sessions appear']", 1);
    relay.publish(&["team/aep-relay-doctor-codex", "aep-relay-doctor-notes"].map(start));
    for _ in ["live", "from history"] {
        page.wait_for_text("#sessions .name", "aep-relay-doctor-notes");
        wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
        let shown = "[document.querySelector('#sessions').children.length, document.querySelector('#total').innerText]";
        assert_eq!(page.evaluate_js(shown), json!([1, "1"]));
        page.reload();
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_form_shows_its_tool_arguments_only_if_they_add_information() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start_default();
    // A live page already has each tool call. Otherwise it would request it, and give up after five seconds.
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.address()));
    page.wait_for_text("#link", "live");
    let choices = json!([{"id": "1", "label": "SQLite\nOne file"}]);
    let form = json!({"fields": [{"id": "1", "type": "select", "label": "Store: Which?", "choices": choices}]});
    for (session, description) in [("same", "One file"), ("more", "One file, erased daily")] {
        let options = json!([{"label": "SQLite", "description": description}]);
        let asked = json!({"id": "db_choice", "header": "Store", "question": "Which?", "multiSelect": false, "options": options});
        let call = json!({"args": {"questions": [asked]}});
        relay.publish(&[
            event(session, 0).kind("tool.requested").id("call").data(&call.to_string()).build(),
            question_asked_now(session, 1).string_field("cause", "call").data(&form.to_string()).build(),
        ]);
    }
    wait_for_element_count(&mut page, "#questions .question", 2);
    page.wait_for_text("#questions dd", "erased daily");
    wait_for_element_count(&mut page, "#questions .request > dl", 1);
}

/// The page sends a hold for a question with `"needs_hold":true`.
#[test]
#[ignore = "needs Chromium"]
fn hold_commands_and_their_acknowledgements_are_hidden_from_the_event_list() {
    let program = Chromium::find_headless_shell();
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page = Page::open(&program, &relay, &format!("http://{}/#token=sesame", relay.address()));
    page.wait_for_text("#link", "live");
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    let accept = |agent: &mut Ws, seq| {
        let cause = agent.read_json()["id"].take();
        agent
            .send_text(event("s", seq).kind("control.accepted").string_field("cause", cause.as_str().unwrap()).build());
        agent.sync_with_ping();
    };
    agent.send_text(
        question_asked_now("s", 0)
            .id("q")
            .data(&shell_request_data("ls", &json!({"needs_hold": true})).to_string())
            .build(),
    );
    accept(&mut agent, 1);

    // Some agents would apply this answer, so it is listed.
    let mut other = Ws::connect_with_capabilities(&relay, "consumer", "other", "{}");
    let answer = command_event("control.attention.respond", "s").json_field("hold", "true");
    other.send_text(answer.data(r#"{"answer":{"option":"allow"}}"#).build());
    accept(&mut agent, 2);
    agent.send_text(event("s", 3).kind("attention.resolved").string_field("subject", "q").build());
    for is_live in [true, false] {
        if !is_live {
            page.navigate_to(&format!("http://{}/?again#session=s", relay.address()));
        }
        page.wait_for_text("#log .type", "attention.resolved");
        let mut types = listed_events(&mut page);
        types.sort();
        assert_eq!(
            types,
            ["attention.requested", "attention.resolved", "control.accepted", "control.attention.respond"]
        );
        page.wait_for_text("#loaded", "4 loaded");
    }
}

/// A hook passes text to its agent only with a denial, so the field reads *Deny because…*, and any text
/// disables **Allow**. The page recognizes a hook's request by the options `allow` and `deny`, and the `agent`
/// `codex`, `claude-code`, `qwen-code` or `gemini-cli`.
#[test]
#[ignore = "needs Chromium"]
fn typed_text_disables_allow_only_on_the_card_of_a_hook() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let mut page =
        Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/#token=sesame", relay.address()));
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);
    let reason = "but stay out of prod";
    let cases = [
        ("codex", reason, "deny"),
        ("claude-code", reason, "deny"),
        ("qwen-code", "allow, but not in prod", "deny"),
        ("codex", " ", "allow"),
        ("codex", "Allow", "deny"),
        ("coder", reason, "allow"),
    ];
    for ((name, text, option), seq) in cases.into_iter().zip((0..).step_by(3)) {
        let data = shell_request_data("ls", &json!({}));
        agent.send_text(question_asked_now("s", seq).agent(name).data(&data.to_string()).build());
        wait_for_element_count(&mut page, ".reply:enabled", 1);
        let placeholder = page.evaluate_js("document.querySelector('.reply:enabled').placeholder");
        assert_eq!(placeholder, "Deny because…");

        page.fill_input(".reply:enabled", "a first draft");
        page.fill_input(".reply:enabled", text);
        assert_eq!(page.evaluate_js("document.body.innerText.includes('sent only with Deny')"), option == "deny");

        // The user presses Allow and then Deny. Only the first enabled button sends an answer.
        page.evaluate_js("document.querySelectorAll('.choices button').forEach((button) => button.click())");
        let command = agent.read_json();
        assert_eq!(command["data"]["answer"], json!({"option": option, "text": text}), "{name}");
        let cause = command["id"].as_str().unwrap();
        agent.send_text(event("s", seq + 1).kind("control.accepted").string_field("cause", cause).build());
        agent.send_text(event("s", seq + 2).kind("run.finished").build());
        wait_for_element_count(&mut page, "#questions .question", 0);
    }

    // Enter denies too, as the field says, whatever the text is.
    agent.send_text(question_asked_now("t", 0).agent("codex").data(&permission_data("ls").to_string()).build());
    wait_for_element_count(&mut page, ".reply:enabled", 1);
    page.fill_input(".reply:enabled", reason);
    page.type_and_submit("Allow");
    assert_eq!(agent.read_json()["data"]["answer"], json!({"option": "deny", "text": "Allow"}));
}

#[test]
#[ignore = "needs Chromium"]
fn a_form_omits_a_prompt_that_only_repeats_its_labels() {
    let relay = Relay::start_default();
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.address()));
    let fields = json!([{"id": "1", "label": "Store: Which one?"}, {"id": "2", "label": "Keep the data?"}]);
    let cases = [
        ("Which one?\nKeep the data?", ""),
        ("coder asks 2 questions", ""),
        ("Which one?\nKeep the data?\nWarning: slow", "Warning: slow"),
        ("Which one?\nErase the data?", "Which one?\nErase the data?"),
    ];
    for (number, (prompt, shown)) in cases.into_iter().enumerate() {
        let data = json!({"kind": "form", "prompt": prompt, "fields": fields});
        relay.publish(&[question_asked_now(&format!("s{number}"), 0).data(&data.to_string()).build()]);

        let card = format!(".question:has([href$=s{number}])");
        page.wait_for_text(&format!("{card} label"), "Store: Which one?");
        assert_eq!(page.evaluate_js(&format!("document.querySelector('{card} .request').textContent")), shown);
    }
}
