//! The files of `aep-relay setup`, and the choices that it has saved.

use std::collections::BTreeMap;
use std::error::Error;
use std::ffi::OsStr;
use std::path::{self, Path, PathBuf};
use std::{env, fs, io};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::user_files::{directory_from_env_or_home, read_text};
use crate::base::invisible_characters::with_invisible_character;
use crate::base::text_encoding;
use crate::ops::auth::Token;
use crate::ops::relay_url::RelayUrl;

const VERSION: u32 = 1;
/// A larger token file counts as invalid.
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// The contents of `setup.json`. It holds no secret.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SetupChoices {
    version: u32,
    pub(crate) port: u16,
    /// The names of the agents to connect. An empty list stands for all that are installed.
    pub(crate) agents: Vec<String>,
    /// Each connected agent's name and settings file. A variable such as `CODEX_HOME` may differ in a later run.
    pub(crate) settings_files: Vec<(String, PathBuf)>,
    /// Whether any run has connected an agent. Releases up to 0.9.0 show that only in `settings_files`.
    #[serde(default)]
    pub(crate) has_connected: bool,
    /// The hooks that the latest run's release had for each connected agent. Any other hook is new.
    #[serde(default)]
    pub(crate) known_hooks: BTreeMap<String, Vec<String>>,
    /// The flags of hooks that are added from now on. `None` stands for the default.
    pub(crate) hook_flags: Option<Vec<String>>,
    /// The address at which a phone reaches the relay.
    pub(crate) link: Option<String>,
    /// The user's flags for `notify`. `None` if notifications are off.
    pub(crate) notify_flags: Option<Vec<String>>,
    /// The names and values of the variables that `notify` gets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) notify_environment: Vec<(String, String)>,
}

impl SetupChoices {
    pub(crate) const fn new(port: u16) -> Self {
        Self {
            version: VERSION,
            port,
            agents: Vec::new(),
            settings_files: Vec::new(),
            has_connected: false,
            known_hooks: BTreeMap::new(),
            hook_flags: None,
            link: None,
            notify_flags: None,
            notify_environment: Vec::new(),
        }
    }

    pub(crate) fn url(&self) -> RelayUrl {
        RelayUrl::from_listen_address(&format!("127.0.0.1:{}", self.port))
    }

    /// Returns whether `url` names the relay of these choices.
    pub(crate) fn is_relay_url(&self, url: &str) -> bool {
        url.trim_end_matches('/').replacen("://localhost:", "://127.0.0.1:", 1) == self.url().to_string()
    }
}

/// The paths of the files.
pub(crate) struct Installation {
    pub(crate) choices: PathBuf,
    pub(crate) token: PathBuf,
    /// The relay's configuration file, which belongs to the user once it exists.
    pub(crate) relay_config: PathBuf,
    pub(crate) data: PathBuf,
    /// The file with the URL that notifications are posted to.
    pub(crate) notify_url: PathBuf,
    pub(crate) notify_state: PathBuf,
    /// The script that hooks and services run in place of the program.
    pub(crate) launcher: PathBuf,
    /// The symbolic link through which the launcher reaches the program.
    pub(crate) program_link: PathBuf,
}

impl Installation {
    pub(crate) fn locate() -> Result<Self, Box<dyn Error>> {
        let directory = |variable, default| -> Result<PathBuf, Box<dyn Error>> {
            Ok(path::absolute(directory_from_env_or_home(variable, default)?.join("aep-relay"))?)
        };
        let config = directory("XDG_CONFIG_HOME", ".config")?;
        Ok(Self {
            choices: config.join("setup.json"),
            token: config.join("token"),
            relay_config: config.join("relay.toml"),
            data: directory("XDG_DATA_HOME", ".local/share")?,
            notify_url: config.join("notify.url"),
            notify_state: directory("XDG_STATE_HOME", ".local/state")?.join("notify.json"),
            launcher: config.join("bin/aep-relay"),
            program_link: config.join("libexec/aep-relay"),
        })
    }

    /// Returns the saved choices, or `None` if `setup` has not run.
    pub(crate) fn read_choices(&self) -> Result<Option<SetupChoices>, String> {
        #[derive(Deserialize)]
        struct FormatVersion {
            version: u32,
        }
        let failed = |reason: &str| format!("cannot read {}: {reason}", self.choices.display());
        let Some(text) = read_text(&self.choices).map_err(|error| failed(&error.to_string()))? else {
            return Ok(None);
        };
        let mut json = text.clone().into_bytes();
        if simd_json::from_slice::<FormatVersion>(&mut json.clone()).is_ok_and(|format| format.version != VERSION) {
            return Err(failed("another version of aep-relay wrote it; use that version"));
        }
        let advice = "correct it, or delete it and run `aep-relay setup` with all the flags that you gave before";
        simd_json::from_slice(&mut json).map(Some).map_err(|error| {
            let problem = with_invisible_character(format!("it is damaged ({error})"), &text, None);
            failed(&format!("{problem}; {advice}"))
        })
    }
}

/// Returns 122 random bits from the operating system, in characters that need no escaping in a URL.
pub(crate) fn new_token() -> String {
    Uuid::new_v4().simple().to_string()
}

/// Returns the token in a file, unless the file is missing or invalid.
pub(crate) fn read_token(path: &Path) -> Option<Token> {
    let content = text_encoding::read_and_decode(fs::File::open(path).ok()?, TOKEN_FILE_BYTES_MAX).ok()?;
    Token::parse_for_client_command(text_encoding::trim_bom_and_whitespace(&content))
}

/// Returns the files named `name` in the directories of `PATH`. Relative directories are left out.
pub(crate) fn find_programs_in_path(name: &str) -> Vec<PathBuf> {
    let directories = env::var_os("PATH").unwrap_or_default();
    let paths = env::split_paths(&directories).map(|directory| directory.join(name));
    paths.filter(|path| path.is_absolute() && path.is_file()).collect()
}

/// Returns the path of this program that is most likely to outlast an upgrade.
///
/// Package managers such as Homebrew and Nix keep each version in its own directory, and link to it from `PATH`. The
/// path that the system reports for a process has those links resolved.
pub(crate) fn stable_program_path() -> io::Result<PathBuf> {
    let program = fs::canonicalize(env::current_exe()?)?;
    // The launcher's link must not come to point to itself.
    let own_link = Installation::locate().ok().map(|installation| installation.program_link);
    let invoked = env::args_os().next().and_then(|path| path::absolute(path).ok());
    let is_usable = |path: &PathBuf| {
        Some(path) != own_link.as_ref()
            && path.file_name() == Some(OsStr::new("aep-relay"))
            && fs::canonicalize(path).is_ok_and(|resolved| resolved == program)
    };
    Ok(find_programs_in_path("aep-relay").into_iter().chain(invoked).find(is_usable).unwrap_or(program))
}
