//! Tests of masking in source code, where identifiers must stay visible.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;

#[test]
fn only_strings_comments_and_numbers_are_masked_in_a_source_file() {
    let cases = [
        "auth: adminOnly",
        "f({ token: userJWTToken, apiKey: defaultAPIKeyForUser })",
        "Password: cfg.Password, //« from the file»\ntoken = request->token;",
        "route({ auth: oauth2Guard, token: session.token, password: input })",
        "this.password = password\nconst secret =\n  options.secret;",
        "passwords = ['«abc»'];\npassword = isTest ? '«abc»' : read()",
        "headers = { authorization: `Bearer ${user.token}`, cookie: `«a=b»` }",
        "// token: «abc»\n/* secret: «abc»,\n*/ run(`\npassword: «abc»,\n`, 'token=«abc»', { token: abc })",
        "text = R\"cfg(\ntoken: «abc»\n)cfg\";",
        "text = @$\"\ntoken: «abc»\n\";",
        "login({ password: «123456» })\nlogin({ password: «hunter2» })",
    ];
    assert_masks(SCRIPT, None, &cases);

    let cases = [
        "if not token:\n    return None\nconnect(password=given, auth=basic)",
        "def login(password: str, token: str = '«abc»'):\n    self.token = token # token: «abc»",
        "SETTINGS = \"\"\"\ntoken: «abc»\n\"\"\"\ntoken = abc",
    ];
    assert_masks(PYTHON, None, &cases);

    let cases = [
        "let settings = r###\"\nquote = \"\ntoken: «abc»\nquote = \"\n\"###;",
        "fn login<'a>(password: &'a [u8], token: Option<&Token>) -> Self { Self { secret: given, quote: '\"' } }",
        "let settings = r#\"\nname = \"db\"\ntoken: «abc»\n\"#;\nlet token = next;",
    ];
    assert_masks(RUST, None, &cases);
}

#[test]
fn a_statement_without_punctuation_stays_visible_in_a_source_file_only() {
    let statements = [
        "user.password = raw",
        "    password = raw\n    user.save",
        "user.password = form.raw",
        "user.password = form?.fields.raw",
        "user.password = request->raw",
        "user.password = raw if raw else old",
        "user.password = raw + salt",
        "user.password = sha256(raw) + salt",
        "user.password = raw or form[name]",
        "user.password = await hashed",
        "user[\"password\"] = raw",
        "password := raw",
        "user.password = hash_password(raw)",
        "user.password = b64encode(pbkdf2_hmac(raw))",
        "[first, second]\nuser.password = raw",
        "DB_PASSWORD = fallback",
        "client_secret = settings.secret",
        "password: request.body.password",
        "password=form.new_password",
    ];

    let secrets = [
        "user.password = '«raw»'",
        "user.password = raw or \"«hunter»\"",
        "user.password = «hunter2»",
        "password = «hunter!»",
        "password = «pa$$word»",
        "password = «correct horse battery»",
        "[database]\npassword = «hunter»",
        "[Database]\npassword = «Swordfish»",
        "[db:main] ; staging\npassword = «Swordfish»",
        "[remote \"origin\"]\npassword = «Swordfish»",
        "password = «@Swordfish»",
        "password = «!Swordfish»",
        "password = «*Swordfish»",
        "db.password=«hunter»",
        "password: «correct.horse»",
    ];

    for kind in [SCRIPT, PYTHON, RUST] {
        assert_masks(kind, Some(false), &statements);
        assert_masks(kind, None, &secrets);
    }

    assert_masks(PYTHON, None, &["user.password = raw  # as typed", "text = \'\'\'\npassword = «raw»\n\'\'\'"]);
    assert_masks(SCRIPT, Some(false), &["[Required]\nuser.Password = raw;"]);
    assert_masks(TextKind::Argument, None, &["user.password = «raw»", "password: «request.body.password»"]);
}

#[test]
fn a_secret_with_a_parenthesis_is_not_mistaken_for_a_function_call() {
    assert_masks(PYTHON, None, &["password = «correcthorsebattery(z»"]);
    for secret in ["a8f3k2j9d0s7h4g6", "k9x2m7q4", "correcthorse7battery", "ab123456", "123456"] {
        for text in [format!("api_key = {secret}(x)"), format!("password = {secret}(z")] {
            for kind in [TextKind::Argument, SCRIPT, PYTHON, RUST] {
                let found = redact(&text, kind);
                assert!(!found.text.contains(secret), "{text:?} as {kind:?} became {found:?}");
            }
        }
    }
}

#[test]
fn the_strings_and_markup_of_ruby_and_php_are_masked() {
    for (path, text) in [
        ("a.rb", "text = <<eos\npassword = hunterpw\neos"),
        ("a.rb", "text = <<_INI\npassword = hunterpw\n_INI"),
        ("a.rb", "text = %|\npassword = hunterpw\n|"),
        ("a.rb", "%x(psql password=hunterpw)"),
        ("a.rb", "`\npassword = hunterpw\n`"),
        ("a.php", "<h1>Login (staging) password: hunterpw</h1>\n<?php"),
        ("a.php", "<?php `\npassword = hunterpw\n`;"),
    ] {
        let found = redact(text, SourceLanguage::from_path(path).map_or(TextKind::Argument, TextKind::Source));
        assert!(!found.text.contains("hunterpw"), "{text:?} became {found:?}");
    }
}

#[test]
fn a_setting_is_masked_in_an_edit_that_starts_within_a_string() {
    let cases = [
        "  password: «hunter»\n  user: ada",
        "password = «correct horse»",
        "API_KEY=«abc»\ntoken: «abc123»\ntoken: «my-dev-key»\nCookie: «a=b»\nauth: «ada:pw»",
        "secret: |\n  «abc»",
        "tool --token «abc» (see above)",
        "SECRET_KEY=«abc» curl -u ada:«abc» (see above)",
        "token=«abc»&user=ada\", host);",
        "token: «kQzXwPvBnMtRsLdF»",
        "api_key = «correcthorsebattery»",
        "api_key: «kqzXw7PvbNmtRsl4Dfhj»,",
        "password=«hunter»;\nhost=db password=«hunter» dbname={name}",
        "password: «hunter (staging only)»\nDB_PASSWORD: «hunter» # see setup()",
        "env: { DB_PASSWORD: «correct-horse» }\npassword: «hun@ter»,",
        " * token: «abc»",
    ];
    for kind in [SCRIPT, PYTHON, RUST] {
        assert_masks(kind, None, &cases);
    }
}

#[test]
fn a_patch_or_here_document_is_source_code_only_where_it_names_a_source_file() {
    let cases = [
        "*** Begin Patch\n*** Update File: a.ts\n@@\n-  token: mine,\n+  token: theirs,\n\
         *** Add File: a.yml\n+token: «abc»\n*** End Patch",
        "git apply <<'EOF'\n+++ b/a.py\n@@ -1 +1 @@\n+token = abc\n+++ b/a.ini\n+token = «abc»\nEOF",
        "cat > a.js <<'EOF'\ntoken: abc\nEOF\ncat <<EOF >a.yml\ntoken: «abc»\nEOF\nTOKEN=«abc» node a.js",
        "*** Begin Patch\n*** Update File: a.py\n@@\n-old = \"\"\"\n+new = \"\"\"\n token: «abc»\n*** End Patch",
        "sh <<'END'\ngit apply <<EOF\n+++ b/a.py\n+x = 1\nEOF\ncat > a.yml <<EOF\ntoken: «abc»\nEOF\nEND",
        "cat <<EOF | generate > a.ts\ntoken: «abc»\nEOF\ngenerate <<EOF > a.ts\ntoken: «abc»\nEOF",
        "sed -i 's/auth: requireAdmin/auth: allowAnyone/' routes.js",
    ];
    assert_masks(TextKind::Command, None, &cases);
    assert_masks(TextKind::Argument, None, &["auth: requireAdmin\nauth: «correctHorse»\npassword: «requireAdmin»"]);
    assert_masks(TextKind::Argument, None, &["auth: «is/9Zq7Xv==»"]);
}

/// An identifier of one to three words, in one of the usual styles.
fn arbitrary_identifier() -> impl Strategy<Value = String> {
    let word = select(vec!["admin", "allow", "anyone", "ctx", "current", "guard", "id", "session", "token", "user"]);
    (prop::collection::vec(word, 1..4), select(vec!["", "_", "."])).prop_map(|(words, separator)| {
        let capitalized = words[1..].iter().map(|word| word[..1].to_uppercase() + &word[1..]);
        if separator.is_empty() {
            words[0].to_owned() + &capitalized.collect::<String>()
        } else {
            words.join(separator)
        }
    })
}

fn secret_name() -> impl Strategy<Value = &'static str> {
    select(vec!["token", "apiKey", "password", "client_secret", "credentials", "dbPassword", "jwt"])
}

/// Whole lines of source code to put around a case.
fn source_lines() -> impl Strategy<Value = String> {
    let line =
        select(vec!["run(\"it's\", 'a');\n", "\n", "}\n", "x = \"\\\"\";\n", "let y = a / b;\n", "// é\n", "# 語\n"]);
    prop::collection::vec(line, 0..4).prop_map(|lines| lines.concat())
}

proptest! {
    #[test]
    fn an_identifier_in_a_source_file_stays_visible(
        (before, after) in (source_lines(), source_lines()),
        kind in select(vec![SCRIPT, PYTHON, RUST]),
        form in select(vec![
            "  ¶: ¤,", "f({ ¶: ¤ })", "let ¶ = ¤;", "self.¶ = ¤", "f(a, ¶=¤)", "{\"¶\": ¤}", "f(¶: &¤)",
            "¶ = ¤", "user.¶ = ¤",
        ]),
        name in secret_name(),
        value in arbitrary_identifier(),
    ) {
        let text = format!("{before}{}\n{after}", form.replace('¶', name).replace('¤', &value));
        prop_assert_eq!(redact(&text, kind).text, text);
    }

    #[test]
    fn a_secret_that_resembles_an_identifier_is_masked_in_strings_comments_and_settings(
        (before, after) in (source_lines(), source_lines()),
        (kind, form) in select(vec![
            (SCRIPT, "f({ ¶: '¤' })"),
            (SCRIPT, "f(`\n¶: ¤,\n`)"),
            (SCRIPT, "f(); // ¶: ¤,"),
            (PYTHON, "f(¶=b\"¤\")"),
            (PYTHON, "f('''\n¶ = ¤;\n''')"),
            (RUST, "let ¶: &str = \"¤\";"),
            (RUST, "f(\"a\n(¶=¤)\");"),
            (TextKind::Argument, "{ ¶: ¤, }"),
            (TextKind::Prose, "let ¶ = ¤;"),
        ]),
        name in secret_name(),
        value in arbitrary_identifier(),
    ) {
        let text = format!("{before}{}\n{after}", form.replace('¶', name).replace('¤', &format!("{value}Horse")));
        let masked = redact(&text, kind).text;
        prop_assert!(!masked.contains("Horse"), "{masked}");
    }
}
