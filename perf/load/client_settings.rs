//! Applies the settings of the relay's client commands: the token, the CA file and the relay that they are meant for.
//!
//! `AEP_URL` and `AEP_CONFIG` never select the target, because they may name a production relay. An unreadable
//! `AEP_TOKEN_FILE` or `AEP_CONFIG` causes only a warning, because it may be meant for another program.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};

use aep_relay::ops::auth::Token;

use super::arguments::{CommonArgs, ServerKind};
use super::config_file::ConfigFile;
use super::failure::Failure;
use super::url::{canonical_url, split_list};
use crate::base::text_encoding;

const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// Looks up an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// The target of a run, as it is shown to the user.
#[derive(Debug)]
pub(crate) struct TargetSummary {
    pub(crate) urls: String,
    pub(crate) warnings: Vec<String>,
}

/// Sets the token and the CA file of `common`.
pub(crate) fn apply(common: &mut CommonArgs, environment: Environment<'_>) -> Result<TargetSummary, Failure> {
    let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
    let targets: Result<Vec<String>, String> = split_list(common.target()).into_iter().map(canonical_url).collect();
    let targets = targets.map_err(|error| Failure::Usage(format!("--target: {error}")))?;
    let urls = targets.join(",");
    let mut warnings = Vec::new();
    let config = variable("AEP_CONFIG").map(|_| ConfigFile::read(environment)).transpose().unwrap_or_else(|error| {
        warnings.push(format!("AEP_CONFIG is ignored: {error}"));
        None
    });
    let other_relay = match (variable("AEP_URL"), &config) {
        (Some(url), _) => relay_outside(&targets, &url.to_string_lossy()).map(|url| format!("AEP_URL names {url}")),
        (None, Some(config)) => relay_outside(&targets, &config.url).map(|url| format!("AEP_CONFIG names {url}")),
        (None, None) => None,
    };
    if let Some(other) = other_relay.as_ref().filter(|_| common.given_target.is_none()) {
        warnings
            .push(format!("{other}, but the load goes to the default target {urls}; choose the relay with --target"));
    }
    let is_relay = matches!(common.kind, ServerKind::Aep | ServerKind::Reference);
    let token = variable("AEP_TOKEN")
        .and_then(|token| Some(text_encoding::trim_bom_and_whitespace(token.to_str()?).to_owned()));
    let token_file = variable("AEP_TOKEN_FILE").filter(|_| is_relay);
    let configured_token = config.as_ref().and_then(|config| config.token.clone()).filter(|_| is_relay);
    if let Some(path) = &common.token_file {
        common.token = Some(read_token(path).map_err(|error| Failure::Usage(format!("--token-file: {error}")))?);
    } else if let Some(token) = token.filter(|token| !token.is_empty()) {
        common.token = Some(token);
        if token_file.is_some() {
            warnings.push("AEP_TOKEN_FILE is ignored, because AEP_TOKEN is set".into());
        }
    } else if let Some(other) = other_relay {
        if token_file.is_some() {
            warnings.push(format!("AEP_TOKEN_FILE is ignored, because {other}; use --token-file"));
        } else if configured_token.is_some() {
            warnings.push(format!("the token in AEP_CONFIG is ignored, because {other}; use --token-file"));
        }
    } else if let Some(path) = token_file {
        match read_token(Path::new(&path)) {
            Ok(token) => common.token = Some(token),
            Err(error) => warnings.push(format!("no token is sent, because AEP_TOKEN_FILE is unusable: {error}")),
        }
    } else if configured_token.is_some() {
        common.token = configured_token;
    }
    let tls_ca = variable("AEP_TLS_CA").map(PathBuf::from).or_else(|| config?.tls_ca);
    common.tls_ca = common.tls_ca.take().or(tls_ca);
    Ok(TargetSummary { urls, warnings })
}

/// Describes the relay at `url`, unless it is one of the `targets`, which are canonical URLs.
fn relay_outside(targets: &[String], url: &str) -> Option<String> {
    let Ok(url) = canonical_url(text_encoding::trim_bom_and_whitespace(url)) else {
        return Some("an invalid URL".into());
    };
    let numeric = |url: &str| url.replacen("://localhost:", "://127.0.0.1:", 1);
    targets.iter().all(|target| numeric(target) != numeric(&url)).then_some(url)
}

/// Reads a token file. Errors omit the path, which may be a token that was set by mistake.
fn read_token(path: &Path) -> Result<String, String> {
    let content = File::open(path).and_then(|file| text_encoding::read_and_decode(file, TOKEN_FILE_BYTES_MAX));
    let content = content.map_err(|error| error.to_string())?;
    let token = text_encoding::trim_bom_and_whitespace(&content);
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("the file must hold {}", Token::ACCEPTED));
    }
    Ok(token.to_owned())
}

#[cfg(test)]
mod tests {
    use aep_relay::ops::relay_url::RelayUrl;
    use clap::Parser as _;

    use super::*;
    use crate::load::arguments::Arguments;

    /// Returns the target, the token and the warnings, without connecting.
    fn outcome(flags: &[&str], variables: &[(&str, &str)]) -> (String, Option<String>, String) {
        let mut common = Arguments::parse_from([&["aep-load", "ingest"], flags].concat()).common;
        let environment = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
        let summary = apply(&mut common, &environment).unwrap();
        (summary.urls, common.token, summary.warnings.concat())
    }

    #[test]
    fn another_relay_in_aep_url_causes_a_warning_and_changes_neither_target_nor_token() {
        for url in ["https://relay.example", "http://127.0.0.1:8788", "unix:/run/relay", "http://ann:secret@h"] {
            let (target, token, warning) = outcome(&[], &[("AEP_URL", url), ("AEP_TOKEN", "t")]);
            assert_eq!((target.as_str(), token), (RelayUrl::DEFAULT, Some("t".into())), "{url}");
            assert!(warning.starts_with("AEP_URL names") && !warning.contains("secret"), "{warning}");
        }
    }

    #[cfg(feature = "client")]
    #[test]
    fn another_relay_in_the_configuration_file_causes_a_warning_and_does_not_change_the_target() {
        let path = std::env::temp_dir().join(format!("aep-load-{}.toml", std::process::id()));
        for (content, other) in [
            ("port = 9000", Some("http://127.0.0.1:9000")),
            ("listen = 'unix:/run/relay'", Some("unix:/run/relay")),
            ("host = '0.0.0.0'\nport = 8787", None),
            ("cores = 1", None),
        ] {
            std::fs::write(&path, content).unwrap();
            let (target, _, warning) = outcome(&[], &[("AEP_CONFIG", path.to_str().unwrap())]);
            assert_eq!(target, RelayUrl::DEFAULT);
            match other {
                Some(other) => assert!(warning.starts_with(&format!("AEP_CONFIG names {other}, but")), "{warning}"),
                None => assert_eq!(warning, ""),
            }
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn other_spellings_of_the_default_target_get_no_warning() {
        for url in ["", RelayUrl::DEFAULT, " http://localhost:8787/\n", "127.0.0.1:8787", "ws://LOCALHOST:8787/socket"]
        {
            let expected = (RelayUrl::DEFAULT.into(), Some("t".into()), String::new());
            assert_eq!(outcome(&[], &[("AEP_URL", url), ("AEP_TOKEN", "t")]), expected, "{url}");
        }
    }

    #[test]
    fn unusable_settings_only_cause_a_warning() {
        for name in ["AEP_TOKEN_FILE", "AEP_CONFIG"] {
            assert!(outcome(&[], &[(name, "/missing")]).2.contains(name), "{name}");
        }
    }

    #[test]
    fn the_token_variable_overrides_the_token_file_with_a_warning_unless_it_is_blank() {
        let (_, token, warning) = outcome(&[], &[("AEP_TOKEN_FILE", "/missing"), ("AEP_TOKEN", "t")]);
        assert_eq!(token.as_deref(), Some("t"));
        assert_eq!(warning, "AEP_TOKEN_FILE is ignored, because AEP_TOKEN is set");
        let (_, token, warning) = outcome(&[], &[("AEP_TOKEN_FILE", "/missing"), ("AEP_TOKEN", " ")]);
        assert!(token.is_none() && warning.contains("unusable"), "{warning}");
    }

    #[test]
    fn an_explicit_target_gets_the_token_variable_whatever_else_is_set() {
        for name in ["AEP_URL", "AEP_CONFIG", "AEP_TLS_CA"] {
            let (target, token, warning) = outcome(&["--target", "h:1"], &[(name, "/missing"), ("AEP_TOKEN", "a b")]);
            assert_eq!((target.as_str(), token.as_deref()), ("http://h:1", Some("a b")), "{name}");
            assert_eq!(warning.is_empty(), name != "AEP_CONFIG", "{name}: {warning}");
        }
    }
}
