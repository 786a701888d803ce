//! Property tests: the text around a secret or a program does not change whether it is masked.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;

/// Text that starts, ends or resembles a match of some rule.
fn noise_text() -> impl Strategy<Value = String> {
    let fragments = "PRIVATE_KEY=~token: ~password = ~Bearer ~Authorization: Basic ~--password ~curl -u ~mysql -p~\
                     https://~ada:~@example.org~-----BEGIN X-----~-----END X-----~eyJ~sk-~\"~'~\"\"\"~`~$(~)~${~\\~\\n~\n~ ~\
                     ;~|~&~#~<<E\n~<~>~=~:~,~/~sh -c ~ssh ~echo ~é~語~word~+49 30 ~secret: |\n ~name: token\nvalue: ";
    let fragment =
        prop_oneof![9 => select(fragments.split('~').collect::<Vec<_>>()).prop_map(str::to_owned), 1 => ".{0,3}"];
    prop::collection::vec(fragment, 0..12).prop_map(|fragments| fragments.concat())
}

fn arbitrary_text_kind() -> impl Strategy<Value = TextKind> {
    select(vec![TextKind::Prose, TextKind::Argument, TextKind::Command, SCRIPT, PYTHON, RUST])
}

/// Ways to pass the secret `¤` in a command.
fn arbitrary_labelled_secret_syntax() -> impl Strategy<Value = &'static str> {
    select(vec![
        "SECRET_KEY=¤ run",
        "export DB_PASSWORD=\"¤\"",
        "run --password ¤",
        "run --api-key='¤'",
        "curl -H 'Authorization: Basic ¤' host",
        "curl -u ada:¤ host",
        "mysql -p¤",
        "psql postgres://ada:¤@db/app",
        "run '{\"token\": \"¤\"}'",
    ])
}

proptest! {
    #[test]
    fn a_recognizable_secret_never_survives_whatever_surrounds_it(
        before in noise_text(),
        after in noise_text(),
        kind in arbitrary_text_kind(),
        body in "[A-Z0-9]{36}",
        form in select(vec!["ghp_¤", "glpat-¤", "AIza¤", "AKIA¤", "xoxb-¤", " sk-¤", "eyJhbGciOi.¤.c2ln", "open sesame"]),
        separator in select(vec!["\n", "\r\n", "\\n", " ", "\n  ", "\\n\" +\n\"", "\n+", "\n# "]),
    ) {
        let masked = redact(&format!("{before}{}{after}", form.replace('¤', &body)), kind).text;
        prop_assert!(!masked.contains(&body[..12]) && !masked.contains("sesame"), "{masked}");
        let masked = redact(&format!("{before}{}{after}", pem_block(separator)), kind).text;
        prop_assert!(KEY_LINES.iter().all(|line| !masked.contains(&line[..6])), "{masked}");
    }

    #[test]
    fn a_labelled_secret_never_survives_whatever_surrounds_it(
        before in noise_text(),
        after in noise_text(),
        kind in arbitrary_text_kind(),
        form in arbitrary_labelled_secret_syntax(),
        secret in "[A-Z]{8}[a-z0-9/+_.!-]{0,8}[A-Z]{8}",
    ) {
        let masked = redact(&format!("{before}\n{} {after}", form.replace('¤', &secret)), kind).text;
        prop_assert!(!masked.contains(&secret[..8]) && !masked.contains(&secret[secret.len() - 8..]), "{masked}");
    }

    #[test]
    fn a_program_and_its_target_stay_visible_whatever_precedes_them(
        decoy in noise_text(),
        form in arbitrary_labelled_secret_syntax(),
        wrapper in select(vec!["; ¤", "&&¤", "|¤", "\n¤", "$(¤)", "`¤`", " token=\"$(¤)\"", " <(¤)", ";TOKEN= ¤"]),
        after in noise_text(),
    ) {
        // Quoted, the decoy is one harmless word.
        let decoy = format!("'{}'", decoy.replace('\'', r"'\''"));
        let command = format!("echo {decoy}; {}{} {after}", form.replace('¤', "x1"), wrapper.replace('¤', "wipe prod"));
        let masked = redact(&command, TextKind::Command).text;
        prop_assert!(masked.contains("wipe prod"), "{masked}");
    }
}
