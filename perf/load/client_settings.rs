//! Applies the settings of the relay's client commands: the token, the CA file and the relay that they are meant for.
//!
//! `AEP_URL` and `AEP_CONFIG` never select the target, because they may name a production relay. An unreadable
//! `AEP_TOKEN_FILE` or `AEP_CONFIG` causes only a warning, because it may be meant for another program.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};

use aep_relay::internals::{Token, read_and_decode, trim_bom_and_whitespace, with_invisible_character};

use super::arguments::{CommonArgs, ServerKind};
use super::config_file::ConfigFile;
use super::failure::Failure;
use super::transport::check_ca_file;
use super::url::{canonical_list, canonical_url};

const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// Looks up an environment variable.
type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// The target of a run, as it is shown to the user.
#[derive(Debug)]
pub(crate) struct TargetSummary {
    pub(crate) urls: String,
    pub(crate) warnings: Vec<String>,
}

/// Sets the token and the CA file of `common`.
///
/// `AEP_TOKEN` goes to any target, and overrides `AEP_TOKEN_FILE` and the configured `token-file`. Those two files and
/// the configured `tls-ca` are meant for the relay in `AEP_URL`. Without that variable, they are meant for the relay
/// that `AEP_CONFIG` describes, which has the default address if its settings give none.
///
/// - If that relay is a target, the three files apply to all targets.
/// - If it is not, or is unknown because `AEP_CONFIG` is unusable, they are ignored with a warning, so that a token
///   does not reach another server. A run without `--target` also warns that it tests a different relay.
/// - If `AEP_URL` is unset, and `AEP_CONFIG` is unset or has no settings, `AEP_TOKEN_FILE` applies to any relay.
/// - With `--kind nats`, `nchan` or `bare`, only `AEP_TOKEN` and `--token-file` set a token.
///
/// If one of the three files is needed but unusable, the run warns and continues without it. The configured `tls-ca`
/// must be a regular file. Without it, `--tls-ca` or `AEP_TLS_CA`, HTTPS uses the system's CAs.
pub(crate) fn apply(common: &mut CommonArgs, environment: Environment<'_>) -> Result<TargetSummary, Failure> {
    let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
    let targets = canonical_list(common.target()).map_err(|error| Failure::Usage(format!("--target: {error}")))?;
    let urls = targets.join(",");
    let mut warnings = Vec::new();
    let home = variable("HOME").map(PathBuf::from);
    let config = variable("AEP_CONFIG").map(|path| ConfigFile::read(Path::new(&path), home.as_deref())).transpose();
    if let Err(error) = &config {
        warnings.push(format!("AEP_CONFIG is unusable: {error}"));
    }
    let other_relay = match (variable("AEP_URL"), &config) {
        (Some(url), _) => relay_outside(&targets, &url.to_string_lossy()).map(|url| format!("AEP_URL names {url}")),
        (None, Ok(Some(ConfigFile { url: Some(url), .. }))) => {
            relay_outside(&targets, url).map(|url| format!("AEP_CONFIG names {url}"))
        }
        (None, Ok(_)) => None,
        (None, Err(_)) => Some("AEP_CONFIG may name another relay".into()),
    };
    if let Some(other) = &other_relay
        && common.given_target.is_none()
    {
        let remedy = "choose the relay with --target";
        warnings.push(format!("{other}, but the load goes to the default target {urls}; {remedy}"));
    }
    let config = config.ok().flatten().unwrap_or_default();
    common.tls_ca = common.tls_ca.take().or_else(|| variable("AEP_TLS_CA").map(PathBuf::from));
    let needs_ca = common.tls_ca.is_none() && targets.iter().any(|target| target.starts_with("https:"));
    if needs_ca && let Some(path) = config.tls_ca {
        // The system's CAs may be enough, so an unusable file does not stop the run.
        if let Some(other) = &other_relay {
            warnings.push(format!("the tls-ca in AEP_CONFIG is ignored, because {other}"));
        } else if let Err(error) = check_ca_file(&path) {
            warnings.push(format!("the tls-ca in AEP_CONFIG is unusable: {error}"));
        } else {
            common.tls_ca = Some(path);
        }
    }

    let is_relay = matches!(common.kind, ServerKind::Aep | ServerKind::Reference);
    let token = variable("AEP_TOKEN").and_then(|token| Some(trim_bom_and_whitespace(token.to_str()?).to_owned()));
    let token_file = match variable("AEP_TOKEN_FILE") {
        _ if !is_relay => None,
        Some(path) => Some(("AEP_TOKEN_FILE", PathBuf::from(path))),
        None => config.token_file.map(|path| ("the token-file in AEP_CONFIG", path)),
    };
    if let Some(path) = &common.token_file {
        common.token = Some(read_token(path).map_err(|error| Failure::Usage(format!("--token-file: {error}")))?);
    } else if let Some(token) = token.filter(|token| !token.is_empty()) {
        common.token = Some(token);
        if is_relay && variable("AEP_TOKEN_FILE").is_some() {
            warnings.push("AEP_TOKEN_FILE is ignored, because AEP_TOKEN is set".into());
        }
    } else if let Some((source, path)) = token_file {
        match other_relay {
            Some(other) => warnings.push(format!("{source} is ignored, because {other}; use --token-file")),
            None => match read_token(&path) {
                Ok(token) => common.token = Some(token),
                Err(error) => warnings.push(format!("no token is sent, because {source} is unusable: {error}")),
            },
        }
    }
    Ok(TargetSummary { urls, warnings })
}

/// Describes the relay at `url`, unless it is one of the `targets`, which are canonical URLs.
fn relay_outside(targets: &[String], url: &str) -> Option<String> {
    let Ok(url) = canonical_url(trim_bom_and_whitespace(url)) else {
        return Some("an invalid URL".into());
    };
    let numeric = |url: &str| url.replacen("://localhost:", "://127.0.0.1:", 1);
    targets.iter().all(|target| numeric(target) != numeric(&url)).then_some(url)
}

/// Reads a token file. Errors omit the path, which may be a token that was set by mistake.
pub(crate) fn read_token(path: &Path) -> Result<String, String> {
    let content = File::open(path).and_then(|file| read_and_decode(file, TOKEN_FILE_BYTES_MAX));
    let content = content.map_err(|error| error.to_string())?;
    let token = trim_bom_and_whitespace(&content);
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(with_invisible_character(format!("the file must hold {}", Token::ACCEPTED), token, None));
    }
    Ok(token.to_owned())
}

#[cfg(test)]
mod tests {
    use aep_relay::internals::RelayUrl;
    use clap::Parser as _;

    use super::*;
    use crate::load::arguments::Arguments;

    const CA_CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIIBMDCB46ADAgECAhRmzaE6N6nioOyuVy84SXXUWIQbtDAFBgMrZXAwDTELMAkG
A1UEAwwCY2EwIBcNMjYxMjMxMDgxMzQ0WhgPMjEyNjEyMDcwODEzNDRaMA0xCzAJ
BgNVBAMMAmNhMCowBQYDK2VwAyEAaR6+1glPYYewnbZIWm7oOsp4225HD4MBeeSQ
+Vht8d6jUzBRMB0GA1UdDgQWBBQOoFvpIL3w8HPn5mEQYpiaf/IVADAfBgNVHSME
GDAWgBQOoFvpIL3w8HPn5mEQYpiaf/IVADAPBgNVHRMBAf8EBTADAQH/MAUGAytl
cANBAOj+BI5HDE2v5fm6AN40K71VknsnGuNd0cIHveVNd0TWE7+LpahJ9yiaguWz
yGDNNUhDaw10iMXj02HgjZLV9QM=
-----END CERTIFICATE-----
";

    fn applied(flags: &[&str], variables: &[(&str, &str)]) -> (CommonArgs, TargetSummary) {
        let mut common = Arguments::parse_from([&["aep-load", "ingest"], flags].concat()).common;
        let environment = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
        let summary = apply(&mut common, &environment).unwrap();
        (common, summary)
    }

    /// Returns the target, the token and the warnings, without connecting.
    fn outcome(flags: &[&str], variables: &[(&str, &str)]) -> (String, Option<String>, String) {
        let (common, summary) = applied(flags, variables);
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

    /// A home directory with the files `relay.toml` and `token`. It is removed when dropped.
    struct Home(String);

    impl Home {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("aep-load-{name}-{}", std::process::id()));
            std::fs::create_dir_all(&path).unwrap();
            std::fs::write(path.join("token"), "sesame").unwrap();
            Self(path.display().to_string())
        }

        /// Applies the settings with `config` as the file in `AEP_CONFIG`. Also returns the warnings.
        fn apply(&self, config: &str, flags: &[&str], variables: &[(&str, &str)]) -> (CommonArgs, String) {
            let path = format!("{}/relay.toml", self.0);
            std::fs::write(&path, config).unwrap();
            let (common, summary) = applied(flags, &[variables, &[("AEP_CONFIG", &path), ("HOME", &self.0)]].concat());
            (common, summary.warnings.concat())
        }
    }

    impl Drop for Home {
        fn drop(&mut self) {
            std::fs::remove_dir_all(&self.0).unwrap();
        }
    }

    #[test]
    fn another_relay_in_the_configuration_file_causes_a_warning_and_does_not_change_the_target() {
        let home = Home::new("target");
        for (config, other) in [
            ("port = 9_000", Some("http://127.0.0.1:9000")),
            ("host = 'fd00::1'\nport = '9000'", Some("http://[fd00::1]:9000")),
            ("tls-cert = '/missing'", Some("https://127.0.0.1:8787")),
            ("listen = 'unix:/run/relay'\nport = 8787", Some("unix:/run/relay")),
            ("host = '0.0.0.0'\nport = 8787", None),
            ("host = '::'", None),
            ("host = 'localhost'", None),
            ("\u{feff}cores = 1\r\n[auth]\r\nport = 1\r\n", None),
        ] {
            let (common, warning) = home.apply(config, &[], &[]);
            assert_eq!(common.target(), RelayUrl::DEFAULT);
            match other {
                Some(other) => assert!(warning.starts_with(&format!("AEP_CONFIG names {other}, but")), "{warning}"),
                None => assert_eq!(warning, "", "{config}"),
            }
        }
    }

    #[test]
    fn the_token_file_variable_is_withheld_only_if_the_configuration_file_may_name_another_relay() {
        let home = Home::new("withheld");
        let token = format!("{}/token", home.0);
        for (config, is_sent) in [
            ("port = 2\ntoken-file = '/missing'", false),
            ("token-file = hunter2", false),
            ("prot = 2", false),
            ("[relay]\nport = 2", false),
            ("host = '::1'\nport = 1", false),
            ("port = 1\ntoken-file = '/missing'\ntls-ca = '/missing'", true),
            ("host = '::'\nport = 1", true),
            ("# port = 2", true),
        ] {
            let (common, warning) = home.apply(config, &["--target", "localhost:1"], &[("AEP_TOKEN_FILE", &token)]);
            assert_eq!(common.token.is_some(), is_sent, "{config}");
            assert_eq!(warning.is_empty(), is_sent, "{config}: {warning}");
            assert!(!warning.contains("hunter2"), "{warning}");
        }
    }

    #[test]
    fn the_configured_token_and_ca_apply_separately_and_only_to_the_relay_that_is_meant() {
        let home = Home::new("separate");
        let config = "port = 1\ntls-cert = 'cert'\ntoken-file = '~/token'\ntls-ca = '~/ca'";
        let ca = format!("{}/ca", home.0);
        std::fs::write(&ca, CA_CERTIFICATE).unwrap();
        for (flags, variable, token, tls_ca) in [
            ("https://127.0.0.1:1", None, Some("sesame"), Some(ca.as_str())),
            ("https://127.0.0.1:1", Some(("AEP_TOKEN", "t")), Some("t"), Some(&ca)),
            ("https://127.0.0.1:1 --tls-ca own", None, Some("sesame"), Some("own")),
            ("https://127.0.0.1:1", Some(("AEP_TLS_CA", "own")), Some("sesame"), Some("own")),
            ("https://h:1", Some(("AEP_URL", "https://h:1")), Some("sesame"), Some(&ca)),
            ("https://h:1", None, None, None),
        ] {
            let flags: Vec<&str> = ["--target"].into_iter().chain(flags.split(' ')).collect();
            let (common, warning) = home.apply(config, &flags, variable.as_slice());
            assert_eq!(common.token.as_deref(), token, "{flags:?} {variable:?}");
            assert_eq!(common.tls_ca.as_deref(), tls_ca.map(Path::new), "{flags:?} {variable:?}");
            assert_eq!(warning.contains("the tls-ca in AEP_CONFIG is ignored"), tls_ca.is_none(), "{warning}");
        }
    }

    #[test]
    fn an_unusable_configured_ca_causes_a_warning_and_leaves_the_token_and_the_system_cas() {
        let home = Home::new("unusable-ca");
        let damaged = "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n";
        std::fs::write(format!("{}/damaged", home.0), damaged).unwrap();
        for (ca, cause) in [
            ("/missing", "No such file"),
            ("~", "not a regular file"),
            ("/dev/null", "not a regular file"),
            ("~/token", "no certificate"),
            ("~/damaged", "no valid certificate"),
        ] {
            let config = format!("port = 1\ntls-cert = 'cert'\ntoken-file = '~/token'\ntls-ca = '{ca}'");
            let (common, warning) = home.apply(&config, &["--target", "https://127.0.0.1:1"], &[]);
            assert_eq!((common.token.as_deref(), common.tls_ca), (Some("sesame"), None), "{ca}");
            assert!(warning.starts_with("the tls-ca in AEP_CONFIG is unusable"), "{ca}: {warning}");
            assert!(warning.contains(cause), "{ca}: {warning}");

            let (_, warning) = home.apply(&config, &["--target", "https://h:1"], &[]);
            assert!(warning.contains("is ignored") && !warning.contains(cause), "{ca}: {warning}");
        }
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
