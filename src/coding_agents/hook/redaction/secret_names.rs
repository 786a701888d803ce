//! Decides which names of variables, settings, headers and flags announce a secret.

use std::collections::HashSet;
use std::sync::LazyLock;

use super::shell::is_in_word_list;

/// Endings of a secret's name, without separators.
const ENDINGS: &str = "password passwd passphrase passcode secret token apikey accesskey privatekey privkey secretkey \
    secretkeybase accountkey adminkey appkey authkey encryptionkey licensekey masterkey sessionkey sharedkey \
    signingkey subscriptionkey clientkeydata credential credentials authorization cookie requirepass masterauth \
    sshpass storepass keypass dbpass secretstring dockerconfigjson passwords apikeys";
/// The [`ENDINGS`] that rarely name anything but a secret.
const EXPLICIT_ENDINGS: &str = "password passwd secret token apikey accesskey privatekey";
/// Words that end a secret's name, but also occur at the end of other words.
const LAST_WORDS: &str = "pass pwd pw psk auth jwt bearer otp";
/// Words that may follow the word that makes a name a secret's.
const QUALIFIERS: &str = "b64 base base64 hex hash value plain prod production staging dev test live old new";
/// Last words of an environment variable that describes a secret instead of holding it.
const DESCRIPTIONS: &str = "arn cmd command count dir enabled endpoint env expiry file header host id length limit max \
    method min mode name path policy prefix program provider size timeout ttl type uri url user username";
/// Kinds of key that are not secret.
const OPEN_KEYS: &str = "cache foreign hash idempotency object partition primary pub public publishable range s3 sort";
/// First words of a flag that takes no value, such as `--no-password`.
const SWITCHES: &str =
    "allow ask disable enable generate get ignore no print prompt require reset show skip use verify with";
/// Further first words of a function that decides about access, such as `denyAll`.
const CHECKS: &str = "check deny ensure has is permit";

/// Words in the names of the settings that often follow a secret on its line.
const SETTINGS: &str = "account action address client cmd code command data database db delete dir domain email \
    encrypt endpoint env file format host hostname id login method mode name namespace op path port project region \
    role schema scope server ssl sslmode state target tenant timeout to type uid uri url user username version";

/// Splits a name into lowercase words, at punctuation and where a capital follows a small letter.
pub(super) fn split_words(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut follows_small = false;
    for character in name.chars() {
        if !character.is_ascii_alphanumeric() || (follows_small && character.is_ascii_uppercase()) {
            words.push(String::new());
        }
        if character.is_ascii_alphanumeric()
            && let Some(word) = words.last_mut()
        {
            word.push(character.to_ascii_lowercase());
        }
        follows_small = character.is_ascii_lowercase();
    }
    words.retain(|word| !word.is_empty());
    words
}

pub(in crate::coding_agents::hook) fn is_secret_name(name: &str) -> bool {
    let mut words = split_words(name);
    while words
        .last()
        .is_some_and(|word| is_in_word_list(word, QUALIFIERS) || word.bytes().all(|byte| byte.is_ascii_digit()))
    {
        words.pop();
    }
    let Some((last, others)) = words.split_last() else { return false };
    let joined = words.concat();
    let before = others.last();
    let joined = joined.trim_end_matches(|character: char| character.is_ascii_digit());
    let is_variable = !name.contains(char::is_lowercase);
    ENDINGS.split_ascii_whitespace().any(|ending| joined.ends_with(ending))
        || name.ends_with("SECRET_ID")
        || (is_in_word_list(last, LAST_WORDS) && !is_in_word_list(name, "PWD PASS"))
        || (is_in_word_list(last, "key pat salt")
            && (is_variable || others.first().is_some_and(|first| first == "x"))
            && before.is_some_and(|kind| !is_in_word_list(kind, OPEN_KEYS)))
        || (is_variable
            && others.iter().any(|word| is_in_word_list(word, "password secret token"))
            && !is_in_word_list(last, DESCRIPTIONS))
}

/// Returns whether a secret's name is unambiguous, unlike `auth` or `pass`, which also name services and steps.
pub(super) fn is_unambiguous_secret_name(name: &str) -> bool {
    let joined = split_words(name).concat();
    EXPLICIT_ENDINGS.split(' ').any(|ending| joined.ends_with(ending))
}

/// Returns whether a name's secret may be one that a person chose, unlike a token or a key.
pub(super) fn is_password_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ["pass", "psk", "pw", "secret"].iter().any(|word| name.contains(word))
}

/// Returns whether a word names an access check, as `requireAdmin` does.
pub(super) fn is_access_check_name(word: &str) -> bool {
    let is_check = |first: &String| is_in_word_list(first, SWITCHES) || is_in_word_list(first, CHECKS);
    word.bytes().all(|byte| byte.is_ascii_alphabetic())
        && matches!(split_words(word).as_slice(), [first, _, ..] if is_check(first))
}

/// Returns whether a name such as `billing_key` holds a secret if its value looks random.
pub(super) fn is_possible_secret_key_name(name: &str) -> bool {
    matches!(split_words(name).as_slice(), [.., kind, last] if last == "key" && !is_in_word_list(kind, OPEN_KEYS))
}

/// Returns whether `name` is more likely a setting's name than a piece of a password.
pub(super) fn is_setting_name(name: &str) -> bool {
    let is_word = |word: &str| word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_alphabetic());
    let is_compound = name.len() > 6 && name.contains(['_', '.']) && name.split(['_', '.']).all(is_word);
    is_compound
        || is_secret_name(name)
        || split_words(name).iter().any(|word| word.len() > 2 && is_in_word_list(word, SETTINGS))
        || is_in_word_list(name, SETTINGS)
}

/// Returns whether `word` is a flag whose value is the next word, and a secret.
pub(super) fn is_secret_flag(word: &str) -> bool {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let is_switch = || split_words(word).first().is_some_and(|first| is_in_word_list(first, SWITCHES));
    word.starts_with('-') && is_plain && is_secret_name(word) && !is_switch()
}

/// How a program takes a secret through a flag whose name does not show that.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FlagForm {
    /// Directly after the flag, as in `mysql -pSECRET`.
    Attached,
    /// Directly after the flag, or as the next word.
    Either,
    /// After a user's name and this character, as in `curl -u NAME:SECRET`.
    AfterUser(char),
}

/// Programs or subcommands, their flags that take a secret, and the form of the value.
pub(super) const PROGRAM_FLAGS: [(&str, &str, FlagForm); 13] = [
    ("mysql mysqladmin mysqldump mariadb mariadb-dump 7z 7za unrar", "-p", FlagForm::Attached),
    ("sshpass login mongo mongosh mongodump mongorestore twine", "-p", FlagForm::Either),
    ("sqlcmd zip unzip mosquitto_pub mosquitto_sub ipmitool", "-P", FlagForm::Either),
    ("redis-cli valkey-cli", "-a", FlagForm::Either),
    ("ldapsearch ldapadd ldapmodify", "-w", FlagForm::Either),
    ("ssh-keygen", "-N -P", FlagForm::Either),
    ("openssl", "-k -K", FlagForm::Either),
    ("secret", "--body --value -b", FlagForm::Either),
    ("put-parameter", "--value", FlagForm::Either),
    ("curl", "-b", FlagForm::Either),
    ("curl", "-u -U --user --proxy-user", FlagForm::AfterUser(':')),
    ("http https xh", "-a", FlagForm::AfterUser(':')),
    ("smbclient", "-U", FlagForm::AfterUser('%')),
];

/// Returns whether a word has an entry in [`PROGRAM_FLAGS`].
pub(super) fn is_program_with_secret_flags(word: &str) -> bool {
    static PROGRAMS: LazyLock<HashSet<&str>> =
        LazyLock::new(|| PROGRAM_FLAGS.iter().flat_map(|(programs, ..)| programs.split(' ')).collect());
    PROGRAMS.contains(word)
}
