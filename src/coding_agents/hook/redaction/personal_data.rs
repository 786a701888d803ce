//! Finds email addresses and phone numbers, and distinguishes them from hosts, files and other arguments that look
//! alike.

use std::sync::LazyLock;

use regex::Regex;

use super::masked_parts::{MaskedParts, find_mask_at, word_prefix_length};
use super::shell::{ShellRole, is_in_word_list};

pub(super) const PII: &str = "[REDACTED:pii]";

/// Programs and subcommands whose arguments of the form `NAME@NAME` are targets.
const TARGET_PROGRAMS: &str = "ssh scp sftp rsync mosh autossh sshfs ssh-copy-id ftp lftp telnet ansible systemctl";
const PHONE_DIGITS_MIN: usize = 8;

// Compiling a pattern takes a noticeable part of a hook's time, so each is used only for a text that it could match.
static EMAIL: LazyLock<Regex> =
    LazyLock::new(|| compile_regex(r"[A-Za-z0-9._%+-]+@[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)*\.[A-Za-z]{2,}"));
static PHONE: LazyLock<Regex> = LazyLock::new(|| {
    compile_regex(
        r"\+[0-9](?:[ ().-]{0,2}[0-9]){7,14}|(?:\([0-9]{3}\) ?|(?-u:\b)[0-9]{3}[ .-])[0-9]{3}[ .-][0-9]{4}(?-u:\b)",
    )
});

fn compile_regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the patterns are constant and valid")
}

/// Masks personal data. If `shows_domains`, an email address keeps its domain, which may be a target.
pub(super) fn mask_personal_data(parts: &mut MaskedParts<'_>, shows_domains: bool) {
    if parts.text().contains('@') {
        find_email_addresses(parts, shows_domains);
    }
    let mut numbers = parts.text().split(|character: char| !character.is_ascii_digit() && !" ().-".contains(character));
    if numbers.any(|number| number.bytes().filter(u8::is_ascii_digit).count() >= PHONE_DIGITS_MIN) {
        find_phone_numbers(parts);
    }
}

fn find_email_addresses(parts: &mut MaskedParts<'_>, shows_domains: bool) {
    let text = parts.text();
    let secrets = parts.merged_masks();
    for found in EMAIL.find_iter(text) {
        let at_sign = found.start() + found.as_str().find('@').unwrap_or(0);
        let before = parts.line_before(found.start());
        let after = &text[found.end()..];
        let command = before.rsplit([';', '|', '&']).next().unwrap_or(before);
        let is_argument =
            command.split([' ', '/', '"', '\'', '`', '(']).any(|word| is_in_word_list(word, TARGET_PROGRAMS));
        let has_path = after.strip_prefix(':').is_some_and(|path| word_prefix_length(path, "/~._") > 0);
        let is_in_url = before.rsplit_once("://").is_some_and(|(_, user)| !user.contains([' ', '/', '?']));
        let is_file =
            shows_domains && (before.ends_with('/') || parts.shell_role_at(found.start()) == ShellRole::Program);
        let follows_password = find_mask_at(&secrets, at_sign - 1).is_some();
        if !(is_argument || has_path || is_in_url || is_file || follows_password) {
            // An address that is an argument of a command may be its target, such as the account that gets a role.
            parts.set_may_hide_command_if(parts.shell_role_at(found.start()) == ShellRole::Unquoted);
            parts.mask_with_replacement(found.start()..if shows_domains { at_sign } else { found.end() }, PII);
        }
    }
}

fn find_phone_numbers(parts: &mut MaskedParts<'_>) {
    for found in PHONE.find_iter(parts.text()) {
        // Separate words, as in `kill 101 202 3030`, are not one number.
        let is_code = [ShellRole::Separator, ShellRole::Program]
            .iter()
            .any(|role| parts.range_has_shell_role(found.range(), *role));
        let is_file = parts.shell_syntax().is_some() && parts.text()[..found.start()].ends_with('/');
        if !is_code && !is_file {
            parts.set_may_hide_command_if(parts.shell_role_at(found.start()) == ShellRole::Unquoted);
            parts.mask_with_replacement(found.range(), PII);
        }
    }
}
