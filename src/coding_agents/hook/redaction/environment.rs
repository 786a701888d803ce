//! Finds the secrets among environment variables by their names, so that a value is masked even without its label.

use std::ffi::OsString;
use std::path::Path;

use super::masked_parts::{MaskedParts, find_mask_at};
use super::secret_names::is_secret_name;
use super::shell::{ShellRole, is_in_word_list};
use super::value_masker::{is_path_or_file_name, is_setting_word};

/// A shorter value is not masked, because it would match ordinary words.
const VALUE_CHARS_MIN: usize = 8;
/// A value with more digits, or more capital letters, is not taken for a project's name.
const NAME_DIGITS_OR_CAPITALS_MAX: usize = 4;
/// A value with a longer word is not taken for a project's name.
const NAME_WORD_BYTES_MAX: usize = 16;
/// Starts the names of the variables that hold the name of a Git setting, such as `safe.directory`.
const GIT_SETTING_NAME: &str = "GIT_CONFIG_KEY_";
/// Values that stand in for a secret during development, and also occur in ordinary commands and text.
const PLACEHOLDERS: &str =
    "change-me change_me changeit changeme development localhost password placeholder postgres production undefined";

/// Returns the values of the `variables` that have a secret's name. A path only leads to a secret, and is left out. So
/// is a placeholder or a word of the variable's name, which anyone can guess.
pub(in crate::coding_agents::hook) fn secret_values(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> impl Iterator<Item = String> {
    variables.filter_map(|(name, value)| {
        let name = name.to_str().filter(|name| is_secret_name(name) && !name.starts_with(GIT_SETTING_NAME))?;
        let value = value.to_string_lossy().trim().to_owned();
        let is_ordinary_word = value.chars().count() < VALUE_CHARS_MIN
            || is_setting_word(&value)
            || is_in_word_list(&value.to_ascii_lowercase(), PLACEHOLDERS)
            || has_word(name, &value);
        (!is_ordinary_word && !is_path(&value)).then_some(value)
    })
}

/// Removes the [`secret_values`] that are words of the working `directory`, such as the project's name. A random
/// token stays a secret, even if a directory is named after it.
pub(in crate::coding_agents::hook) fn remove_words_of(directory: &str, values: &mut Vec<String>) {
    values.retain(|value| !(looks_like_name(value) && has_word(directory, value)));
}

fn looks_like_name(value: &str) -> bool {
    let [digits, capitals] = [char::is_numeric, char::is_uppercase].map(|kind| value.matches(kind).count());
    digits.max(capitals) <= NAME_DIGITS_OR_CAPITALS_MAX
        && value.split(|character: char| !character.is_alphanumeric()).all(|word| word.len() <= NAME_WORD_BYTES_MAX)
}

/// Returns whether a `text` contains a `word` with no letter or digit beside it, whatever their case.
fn has_word(text: &str, word: &str) -> bool {
    let (text, word) = (text.to_lowercase(), word.to_lowercase());
    text.match_indices(&word).any(|(start, _)| {
        !text[..start].ends_with(char::is_alphanumeric)
            && !text[start + word.len()..].starts_with(char::is_alphanumeric)
    })
}

/// Masks the [`secret_values`]. The user has not chosen them, and one may be a word such as `frontend` or come from a
/// project's settings. A mask therefore stops at a command's separators, and is doubtful unless an earlier rule agrees.
pub(super) fn mask_values(parts: &mut MaskedParts<'_>, values: &[String]) {
    let text = parts.text();
    let earlier = parts.merged_masks();

    for (start, value) in values.iter().flat_map(|value| text.match_indices(value.as_str())) {
        let end = start + value.len();
        parts.set_may_hide_command_if(find_mask_at(&earlier, start).is_none_or(|mask| mask.end < end));

        for (offset, character) in value.char_indices() {
            let at = start + offset;
            if parts.shell_role_at(at) != ShellRole::Separator {
                parts.mask(at..at + character.len_utf8());
            }
        }
    }
}

/// Returns whether a value is a path. Base64 can look like one, but does not start with a directory that exists.
fn is_path(value: &str) -> bool {
    let top_directory = value.strip_prefix('/').and_then(|path| path.split('/').next()).filter(|name| !name.is_empty());
    is_path_or_file_name(value, false) || top_directory.is_some_and(|name| Path::new("/").join(name).exists())
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    #[test]
    fn a_word_of_the_directory_stays_a_secret_only_if_it_looks_random() {
        let random = ["9f8e7d6c-5b4a-3f2e", "madeupkxqzrwtvybnmlp", "xK9mQzRwTvYb2NmL"];
        let mut values = Vec::from_iter(["MyBookshop-2027"].into_iter().chain(random).map(str::to_owned));
        remove_words_of(&values.join("/"), &mut values);
        assert_eq!(values, random);
    }

    #[test]
    fn a_value_is_a_secret_if_its_name_says_so_and_it_is_neither_an_ordinary_word_nor_a_path() {
        for (name, value, secret) in [
            ("DEPLOY_API_TOKEN", "madeup12", Some("madeup12")),
            ("PGPASSWORD", "made up words\n", Some("made up words")),
            ("npm_config__authToken", "madeup-token", Some("madeup-token")),
            ("AWS_SECRET_ACCESS_KEY", "/MadeUp/K7MDENG+bPxRfi", Some("/MadeUp/K7MDENG+bPxRfi")),
            ("AWS_SECRET_ACCESS_KEY", "//MadeUpK7MDENG+bPxRfi", Some("//MadeUpK7MDENG+bPxRfi")),
            ("DB_PASSWORD", "$MADE_UP", Some("$MADE_UP")),
            ("POSTGRES_PASSWORD", "postgres!", Some("postgres!")),
            ("MYKEYCLOAK_PASSWORD", "keycloak", Some("keycloak")),
            ("SECRET_KEY", "development-7Qx", Some("development-7Qx")),
            ("POSTGRES_PASSWORD", "postgres", None),
            ("KEYCLOAK_ADMIN_PASSWORD", "Keycloak", None),
            ("APP_SECRET_KEY", "secret_key", None),
            ("SECRET_KEY", "Development", None),
            ("DEPLOY_API_TOKEN", "madeup1", None),
            ("DEPLOY_API_TOKEN", "ééééééé", None),
            ("DEPLOY_REGION", "eu-central-1", None),
            ("PWD", "made-up-directory", None),
            ("OLDPWD", "made-up-directory", None),
            ("SSH_AUTH_SOCK", "made-up-socket", None),
            ("GPG_KEY_ID", "0123456789ABCDEF", None),
            ("TOKENIZERS_PARALLELISM", "disabled", None),
            ("PROXY_AUTH", "Disabled", None),
            ("GIT_CONFIG_KEY_0", "safe.directory", None),
            ("VAULT_TOKEN_FILE", "vault-token", None),
            ("GOOGLE_APPLICATION_CREDENTIALS", "/etc/Made-Up/Key.json", None),
            ("GOOGLE_APPLICATION_CREDENTIALS", "config/account.json", None),
            ("DB_PASSWORD", "/missing/secrets/db", None),
            ("SSH_PRIVATE_KEY", "~/.ssh/id_ed25519", None),
        ] {
            let found: Vec<String> = secret_values([(name.into(), value.into())].into_iter()).collect();
            assert_eq!(found, secret.as_slice(), "{name}={value}");
        }

        let not_utf8 = || OsString::from_vec(vec![0xff; 16]);
        assert_eq!(secret_values([(not_utf8(), not_utf8())].into_iter()).count(), 0);
    }
}
