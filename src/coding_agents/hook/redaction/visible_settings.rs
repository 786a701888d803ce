//! Recognizes switches, permissions and versions whose names look like those of secrets.
//!
//! A person may choose any of these values as a password, so the name and the value must both fit.
//!
//! Examples are `SKIP_AUTH=1`, `AUTH=off`, `"jsonwebtoken": "8.5.1"` and `cost_per_token = 0.002`.
//! `value_masker.rs` has the values that stay visible after any name.

use super::secret_names::{is_password_name, split_words};
use super::shell::is_in_word_list;

/// Words that make a name a switch's, as in `SKIP_AUTH`.
const SWITCH_WORDS: &str = "allow ask bypass disable disabled enable enforce force hide ignore insecure no optional \
    random require required requires show skip use validate verify with without";
/// Words that name a switch, as in `TOKEN_CHECK`, or a password's purpose, as in `HEALTH_CHECK_PASSWORD`.
const SWITCH_NOUNS: &str = "authentication check validation verification";
const OFF_VALUES: &str = "0 no off";
const ON_VALUES: &str = "1 yes on";
/// Values that set a permission or a mode, as in `id-token: write`.
const PERMISSIONS: &str = "include omit read write";
/// Last words of packages' names, as in `next-auth`.
const PACKAGE_WORDS: &str =
    "auth authorization bearer cookie credential credentials jsonwebtoken jwt rpassword tiktoken";
const RANGE_OPERATORS: [char; 5] = ['^', '~', '<', '>', '='];

/// Returns whether `value` is a switch's state, a permission or a version, given that it is assigned to `name`.
pub(super) fn is_visible_setting(name: &str, value: &str) -> bool {
    let is_permission = is_in_word_list(&value.to_ascii_lowercase(), PERMISSIONS) && may_name_permission(name);
    let is_number = is_version(value) && (may_name_version(name, value) || is_token_measurement(name, value));
    is_permission || is_number || is_switch_state(name, value)
}

/// Returns whether a short `number` is a price or a rate, as in `cost_per_token = 0.002`.
fn is_token_measurement(name: &str, number: &str) -> bool {
    let names_token = split_words(name).iter().any(|word| word == "token");
    names_token && !is_password_name(name) && number.trim_end_matches(',').parse::<f64>().is_ok()
}

/// Returns whether `value` is the version in `OWNER/NAME:1.5` or `"@SCOPE/NAME": "1.5"`. `before` precedes it.
pub(super) fn is_version_of_image_or_scoped_package(before: &str, name: &str, value: &str) -> bool {
    let label = before.trim_end_matches([':', ' ', '"', '\'']);
    let Some(owner) = label.strip_suffix(name).and_then(|path| path.strip_suffix('/')) else { return false };

    let is_image = &before[label.len()..] == ":";
    let is_scoped = owner.trim_end_matches(|last: char| last.is_ascii_alphanumeric() || last == '-').ends_with('@');
    (is_image || is_scoped) && is_version(value)
}

fn may_name_permission(name: &str) -> bool {
    let last_word = split_words(name).pop().unwrap_or_default();
    !is_password_name(name) || is_in_word_list(&last_word, "access permission permissions scope")
}

/// Returns whether `value` turns the switch `name` on or off.
pub(super) fn is_switch_state(name: &str, value: &str) -> bool {
    // An unquoted value includes the brackets that follow it, as in `{"skip_auth": 1}`.
    let value = value.trim_end_matches([')', ']', '}']).to_ascii_lowercase();
    let is_off = is_in_word_list(&value, OFF_VALUES);
    if !is_off && !is_in_word_list(&value, ON_VALUES) {
        return false;
    }

    let words = split_words(name);
    let has_word_of = |list| words.iter().any(|word| is_in_word_list(word, list));
    let ends_in_password = words.last().is_some_and(|last| is_password_name(last));
    let has_switch_word = has_word_of(SWITCH_WORDS) || (has_word_of(SWITCH_NOUNS) && !ends_in_password);
    let is_mail_account = words.windows(2).any(|pair| pair == ["no", "reply"]);
    // An approver must see `AUTH=off`, but `REDIS_AUTH=1` may set a password.
    let disables_auth = is_off && words.last().is_some_and(|last| is_in_word_list(last, "auth authorization"));

    (has_switch_word && !is_mail_account) || disables_auth
}

/// Returns whether `name` announces a version, or may be a package that is required in that `version`.
fn may_name_version(name: &str, version: &str) -> bool {
    let last_word = split_words(name).pop().unwrap_or_default();
    // Erlang/OTP has versions, and a one-time password never looks like one.
    let is_versioned = is_in_word_list(&last_word, "otp version");
    let is_scoped_package = name.starts_with('@') && name.contains('/');
    if is_versioned || is_scoped_package {
        return true;
    }

    let is_variable_or_flag = !name.contains(char::is_lowercase) || name.starts_with('-');
    // A date pads its numbers with zeros, which semantic versions forbid.
    let is_date = version.split('.').any(|part| matches!(part.as_bytes(), [b'0', b'0'..=b'9', ..]));
    if is_variable_or_flag || is_date {
        return false;
    }

    // A range shows a dependency even after a name such as `generate-password`.
    let is_range = version.starts_with(RANGE_OPERATORS) && version.contains('.');
    is_range || is_in_word_list(&last_word, PACKAGE_WORDS) || name.ends_with("-token")
}

/// Returns whether a value is a version or a range of versions, such as `8.5.1`, `^9` or `>=2.0.0-rc.1, <3`. A number
/// alone may be a PIN, and long numbers may be a token.
fn is_version(value: &str) -> bool {
    let is_short_number = |text: &str| text.len() <= 3 && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_single = |word: &str| {
        let version = word.trim_start_matches(RANGE_OPERATORS).trim_start_matches('v');
        let stage = ["-alpha", "-beta", "-rc"].into_iter().find_map(|stage| version.split_once(stage));
        let (release, build) = stage.unwrap_or((version, ""));

        release.starts_with(|first: char| first.is_ascii_digit())
            && (release.contains('.') || word.starts_with(RANGE_OPERATORS))
            && release.splitn(3, '.').all(|part| is_short_number(part) || matches!(part, "x" | "*"))
            && is_short_number(build.trim_start_matches('.'))
    };

    let mut words = value.split([' ', ',']).filter(|word| !matches!(*word, "" | "||"));
    words.next().is_some_and(is_single) && words.all(is_single)
}
