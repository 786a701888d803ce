//! Reads the relay's configuration file as its client commands do.

use std::path::PathBuf;

use super::client_settings::Environment;

/// The settings that a client command takes from the file in `AEP_CONFIG`.
#[derive(Debug)]
pub(crate) struct ConfigFile {
    /// The relay that the file describes.
    pub(crate) url: String,
    pub(crate) token: Option<String>,
    pub(crate) tls_ca: Option<PathBuf>,
}

impl ConfigFile {
    /// Resolves the settings of `aep-relay check`. Other variables are left out, so the result is the file's alone.
    #[cfg(feature = "client")]
    pub(crate) fn read(environment: Environment<'_>) -> Result<Self, String> {
        use aep_relay::ops::config::{CliCommand, CommandLine, Config, Source};

        let line = CommandLine::parse(["aep-relay", "check"]).map_err(|_| "AEP_URL is invalid")?;
        let variable = |name: &str| environment(name).filter(|_| matches!(name, "AEP_CONFIG" | "HOME"));
        let config = Config::resolve(&line, &variable, Default::default());
        let config = config.map_err(|error| error.to_string())?;
        let Some(CliCommand::Client(command)) = &config.command else {
            return Err("it names no relay".into());
        };
        let tls_ca =
            config.settings().iter().find(|setting| setting.name == "tls-ca" && setting.source == Source::File);
        let tls_ca = tls_ca.map(|setting| match (setting.value.strip_prefix("~/"), environment("HOME")) {
            (Some(path), Some(home)) => PathBuf::from(home).join(path),
            _ => PathBuf::from(&setting.value),
        });
        let token = config.token.as_ref().map(|token| token.authorization().replacen("Bearer ", "", 1));
        Ok(Self { url: command.url.to_string(), token, tls_ca })
    }

    #[cfg(not(feature = "client"))]
    pub(crate) fn read(_environment: Environment<'_>) -> Result<Self, String> {
        Err("this build lacks the feature `client`".into())
    }
}
