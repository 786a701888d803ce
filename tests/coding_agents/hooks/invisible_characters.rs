//! A parse error names an invisible character, in the files of the hooks and in all others that people write.

use super::*;

const SPACE: &str = "a no-break space (U+00A0)";
const SECRET: &str = "hunter2-hunter2";

/// Runs a command whose `{}` stands for a file with this content, and returns its error.
fn error_for_file(arguments: &str, content: &str) -> Option<String> {
    let home = TempHome::new();
    let path = home.0.join("file");
    fs::write(&path, content).unwrap();
    for (name, table) in [
        ("main", "token-file"),
        ("map", "cell = 'a'\ncell-map"),
        ("token", "[[auth.token]]\nname = 'a'\nread = [{}]\nfile"),
        ("jwks", "[auth.jwt]\nissuer = 'https://localhost'\naudience = 'a'\njwks-file"),
        ("pem", "[auth.jwt]\nissuer = 'https://localhost'\naudience = 'a'\npublic-key-file"),
    ] {
        fs::write(home.0.join(format!("file.{name}")), format!("{table} = '{}'\n", path.display())).unwrap();
    }

    let words = Vec::from_iter(arguments.split(' ').map(|word| word.replace("{}", path.to_str().unwrap())));
    let mut command = home.aep_relay_command(&Vec::from_iter(words.iter().map(String::as_str)));
    let output = command.env("AEP_URL", format!("http://{}", free_address())).output().unwrap();
    (!output.status.success()).then(|| String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn each_kind_of_file_names_the_character_but_no_secret() {
    let config = "check-config {}";
    for (arguments, content, expected) in [
        (config, "cores = 1\nport =~8787\n", "line 2 has ~ at column 7"),
        (config, "cores = 1\n~port = 8787\n", "line 2 has ~ at column 1"),
        (config, "port = 8787~\ncores = 1\n", "line 1 has ~ at column 12"),
        (config, "\"port~\" = 8787\n", "line 1 has ~ at column 6"),
        (config, "max-body = '1~6MiB'\n", "which has ~"),
        (config, "[[auth.limit]]\nprincipal = 'a'\nrate = '1~0'\n", "line 3 has ~ at column 10"),
        ("check-config {}.main", "SECRET~x\n", "line 1 has ~ at column 16"),
        ("check-config {}.token", "SECRET~x\n", "line 1 has ~ at column 16"),
        ("check-config {}.jwks", "{\n~\"keys\": []}", "line 2 has ~ at column 1"),
        ("check-config {}.pem", "-----BEGIN~PUBLIC KEY-----\n", "line 1 has ~ at column 11"),
        ("check-config {}.map", "/ a\nacme~a\n", "it has ~ at column 5"),
        ("notify --format ntfy --to-file {}", "http://127.0.0.1:9/SECRET~x", "line 1 has ~ at column 35"),
        ("hook install codex --settings {}", "{\n~\"hooks\": {}}", "line 2 has ~ at column 1"),
        ("pub {}", "\n~{}", "line 2: invalid-json: expected '{' to start an event, found ~"),
        ("pub {}", "{\"aep\":~\"0.1\"}", "the line has ~"),
    ] {
        let content = content.replace('~', "\u{a0}").replace("SECRET", SECRET);
        let error = error_for_file(arguments, &content).unwrap();
        assert!(error.contains(&expected.replace('~', SPACE)), "{arguments} {content:?}: {error}");
        assert!(!error.contains(SECRET) && !error.contains("quote"), "{error}");
    }
}

#[test]
fn a_character_outside_the_invalid_line_is_allowed_and_not_blamed() {
    let comment = "# 16\u{a0}MiB\r\n";
    assert_eq!(error_for_file("check-config {}", &format!("\u{feff}{comment}cores =\t1\r\n")), None);

    let error = error_for_file("check-config {}", &format!("{comment}\tmax-body = 16MiB\r\n{comment}")).unwrap();
    assert!(error.contains("in quotes") && !error.contains("U+"), "{error}");
}
