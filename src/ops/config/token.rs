//! Reads tokens and other secrets. For the client token, the first of these wins: `--token-file`, then `AEP_TOKEN` or
//! `AEP_TOKEN_FILE`, then `token-file` in the configuration file.
//!
//! No flag takes a secret itself, because every local user can read a process's arguments. Errors name the source and
//! never the value.

#[cfg(feature = "client")]
use std::path::PathBuf;

use super::setting::{ConfigError, Setting, Settings, Source};
use super::setting_scope::SettingScope;
use crate::base::invisible_characters::with_invisible_character;
use crate::base::text_encoding;
use crate::ops::auth::Token;
use crate::ops::auth_settings::AuthSettings;
use crate::ops::renewable_credential_file::RenewableFile;

const FILE_BYTES_MAX: u64 = 64 << 10;

/// Reads a bearer token with [`read_secret`].
pub(super) fn resolve_token_setting(
    settings: &Settings<'_>,
    name: &str,
    flag: &str,
) -> Result<(Option<Token>, Source), ConfigError> {
    if matches!(settings.scope(), SettingScope::Client | SettingScope::Move | SettingScope::DeadLetters) {
        let accepted = format!("{}, or a JWT of at most 16 KiB", Token::ACCEPTED);
        return read_secret(settings, name, flag, &accepted, Token::parse_for_client_command);
    }
    let read = read_secret(settings, name, flag, Token::ACCEPTED, |text| Token::parse(text.as_bytes()));
    // An operator command rarely needs the relay's token, and its user may be unable to read the relay's token file.
    let is_optional = settings.scope() == SettingScope::Operator
        && name == "AEP_TOKEN"
        && settings.find_by_precedence(flag).is_none_or(|file| file.source != Source::Flag);
    if is_optional { Ok(read.unwrap_or((None, Source::Default))) } else { read }
}

/// Reads a secret from the variable `name`, or from the file that the setting `flag` names. A secret that consists of
/// whitespace reaches `parse` as empty text; it never counts as unset.
pub(super) fn read_secret<T>(
    settings: &Settings<'_>,
    name: &str,
    flag: &str,
    accepted: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<(Option<T>, Source), ConfigError> {
    let parse = |value: &str| parse(text_encoding::trim_bom_and_whitespace(value));
    match (settings.env_variable(name), settings.find_by_precedence(flag)) {
        (Some(_), Some(file)) if file.source == Source::Environment => {
            Err(ConfigError::new(format!("{} and {name} are both set; unset one of them", file.name)))
        }
        (None, Some(file)) | (Some(_), Some(file @ Setting { source: Source::Flag, .. })) => {
            let accepted = format!("the path of a file that holds {accepted}");
            let content = settings.read_file(&file, FILE_BYTES_MAX, &accepted)?;
            let problem = if content.is_empty() { "the file is empty" } else { "the file's content is invalid" };
            let secret = parse(&content).ok_or_else(|| {
                ConfigError::unusable_file(&file, &with_invisible_character(problem, &content, None), &accepted)
            })?;
            Ok((Some(secret), file.source))
        }
        (Some(value), _) => {
            let secret = value.to_str().and_then(parse).ok_or_else(|| {
                let problem = with_invisible_character("is invalid", &value.to_string_lossy(), None);
                ConfigError::invalid_secret(name, &problem, accepted)
            })?;
            Ok((Some(secret), Source::Environment))
        }
        (None, None) => Ok((None, Source::Default)),
    }
}

/// Returns the file that [`read_secret`] reads for the same arguments, if it reads one.
pub(super) fn secret_file(
    settings: &Settings<'_>,
    name: &str,
    flag: &str,
) -> Result<Option<RenewableFile>, ConfigError> {
    let file = settings
        .find_by_precedence(flag)
        .filter(|file| file.source == Source::Flag || settings.env_variable(name).is_none());
    file.map(|file| settings.parse_path(&file).map(RenewableFile::new)).transpose()
}

/// Refuses a relay without authentication if `--require-token` is on.
pub(super) fn check_required_token(settings: &Settings<'_>, authenticates: bool) -> Result<(), ConfigError> {
    if settings.read_switch("require-token", false)? && !authenticates {
        return Err(ConfigError::new(
            "require-token is on, but AEP_TOKEN is missing or empty; set AEP_TOKEN or AEP_TOKEN_FILE",
        ));
    }
    Ok(())
}

/// Refuses a named token that equals an unrestricted one, because its grants would not limit it.
pub(super) fn reject_named_token_equal_to_unrestricted(
    auth: Option<&AuthSettings>,
    unrestricted: [&Option<Token>; 2],
) -> Result<(), ConfigError> {
    let mut named = auth.iter().flat_map(|auth| &auth.tokens);
    match named.find(|named| unrestricted.into_iter().flatten().any(|token| token.hash() == named.hash)) {
        Some(named) => Err(ConfigError::new(format!(
            "auth.token {:?} equals AEP_TOKEN or AEP_ADMIN_TOKEN; use a different token for this entry",
            named.name
        ))),
        None => Ok(()),
    }
}

/// Reads the metrics token. Refuses one that equals another token, because a scraper would get that token's permissions.
pub(super) fn resolve_metrics_token(
    settings: &Settings<'_>,
    auth: Option<&AuthSettings>,
    unrestricted: [&Option<Token>; 2],
) -> Result<(Option<Token>, Source), ConfigError> {
    let (token, source) = resolve_token_setting(settings, "AEP_METRICS_TOKEN", "metrics-token-file")?;

    let named = auth.iter().flat_map(|auth| &auth.tokens).map(|named| named.hash);
    let mut others = unrestricted.into_iter().flatten().map(Token::hash).chain(named);
    if token.as_ref().is_some_and(|token| others.any(|other| other == token.hash())) {
        return Err(ConfigError::new(
            "AEP_METRICS_TOKEN equals AEP_TOKEN, AEP_ADMIN_TOKEN or an auth.token; choose a different metrics token",
        ));
    }
    Ok((token, source))
}

/// Returns the file from which a client command reads its token, if any.
#[cfg(feature = "client")]
pub(super) fn client_token_file(settings: &Settings<'_>, scope: SettingScope) -> Result<Option<PathBuf>, ConfigError> {
    if !matches!(scope, SettingScope::Client | SettingScope::Move) {
        return Ok(None);
    }

    // `AEP_TOKEN` overrides a file that only the configuration file names.
    let is_used = |source| source == Source::Flag || settings.env_variable("AEP_TOKEN").is_none();
    let file = settings.find_by_precedence("token-file").filter(|file| is_used(file.source));
    file.map(|file| settings.parse_path(&file)).transpose()
}
