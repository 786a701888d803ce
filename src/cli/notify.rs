//! The arguments of `aep-relay notify`.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};

use super::client::{CAPTURE_LEVELS, UrlArgument};
use super::resolved_arguments::resolved_from;
use crate::ops::config::parse_duration;
use crate::ops::relay_url::RelayUrl;

#[derive(Debug, Clone)]
pub(crate) struct NotifyCommand {
    pub(crate) url: RelayUrl,
    /// The destination's URL.
    pub(crate) to: Option<SecretSource>,
    /// The signing secrets of the `json` format.
    pub(crate) secret: Option<SecretSource>,
    /// The URL of the forward proxy for the destination.
    pub(crate) proxy: Option<SecretSource>,
    pub(crate) format: NotifyFormat,
    /// The watch page's address.
    pub(crate) link: Option<RelayUrl>,
    /// How long a question must stay open before it is reported.
    pub(crate) after: Duration,
    /// Older questions and runs are not reported.
    pub(crate) max_age: Duration,
    /// Whether `max_age` spares a question that is answerable or has yet to expire. It does unless the user has set it.
    pub(crate) reports_old_questions: bool,
    pub(crate) reports_finished: bool,
    /// The accepted values of `session` and `agent`.
    pub(crate) having: Vec<(&'static str, Vec<String>)>,
    /// Selects the events to forward, in place of questions and runs.
    pub(crate) filter: Option<String>,
    pub(crate) capture: String,
    pub(crate) state: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum NotifyFormat {
    Ntfy,
    Slack,
    Json,
}

/// A secret, or the file that holds it. clap quotes a value that it refuses, so the command validates secrets itself.
#[derive(Clone)]
pub(crate) enum SecretSource {
    Value(String),
    File(PathBuf),
}

impl fmt::Debug for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretSource")
    }
}

resolved_from!(NotifyCommand, NotifyArguments);

#[derive(Args)]
#[command(after_help = AFTER_HELP)]
struct NotifyArguments {
    #[command(flatten)]
    relay: UrlArgument,
    /// URL of the ntfy topic, Slack webhook or other webhook
    #[arg(long, value_name = "URL", env = "AEP_NOTIFY_TO", hide_env_values = true)]
    to: Option<String>,
    /// Read the URL from FILE, instead of --to
    #[arg(long, value_name = "FILE")]
    to_file: Option<PathBuf>,
    /// Reach the destination through this HTTP proxy. HTTPS_PROXY is ignored
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// Read the proxy's URL from FILE, instead of --proxy. Use this if it has a password
    #[arg(long, value_name = "FILE", conflicts_with = "proxy")]
    proxy_file: Option<PathBuf>,
    /// What the destination expects
    #[arg(long)]
    format: NotifyFormat,
    /// Address of the watch page. Messages link to it, and hooks wait for an answer there
    #[arg(long, value_name = "URL", value_parser = parse_link)]
    link: Option<RelayUrl>,
    /// Report a question once it has been open for this long
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_age)]
    after: Duration,
    /// Do not report questions and runs that are older than this. The default spares questions that are answerable or
    /// have yet to expire
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_age)]
    max_age: Duration,
    /// Also report runs that have finished
    #[arg(long)]
    finished: bool,
    /// Report only this session (repeatable)
    #[arg(long)]
    session: Vec<String>,
    /// Report only this agent (repeatable)
    #[arg(long)]
    agent: Vec<String>,
    /// With --format json: forward every event that matches, instead
    #[arg(long, value_name = "JSON", conflicts_with_all = ["after", "max_age", "finished"])]
    filter: Option<String>,
    /// How much content to send. redacted and full add prompts and commands
    #[arg(long, value_name = "LEVEL", default_value = "metadata", value_parser = CAPTURE_LEVELS)]
    capture: String,
    /// Save progress in FILE, and resume from it after a restart
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Signing secret
    // Defined for its variable. The flag is hidden, because other users can read a process's arguments.
    #[arg(long, env = "AEP_NOTIFY_SECRET", hide = true)]
    secret: Option<String>,
    /// With --format json: read the signing secret from FILE, instead of AEP_NOTIFY_SECRET
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

impl NotifyArguments {
    fn resolve(self, given: &ArgMatches) -> NotifyCommand {
        let secret = |value: Option<String>, file: Option<PathBuf>| {
            file.map(SecretSource::File).or(value.filter(|value| !value.is_empty()).map(SecretSource::Value))
        };
        let mut having = vec![("session", self.session), ("agent", self.agent)];
        having.retain(|(_, values)| !values.is_empty());

        NotifyCommand {
            url: self.relay.url,
            to: secret(self.to, self.to_file),
            secret: secret(self.secret, self.secret_file),
            proxy: secret(self.proxy, self.proxy_file),
            format: self.format,
            link: self.link,
            after: self.after,
            max_age: self.max_age,
            reports_old_questions: given.value_source("max_age") == Some(ValueSource::DefaultValue),
            reports_finished: self.finished,
            having,
            filter: self.filter,
            capture: self.capture,
            state: self.state,
        }
    }
}

/// Parses the address of the watch page.
pub(super) fn parse_link(text: &str) -> Result<RelayUrl, &'static str> {
    let url = RelayUrl::parse(text).ok().filter(|url| !text.trim().is_empty() && url.socket().is_none());
    url.ok_or("expected http://HOST[:PORT][/PATH] or https://..., without credentials, a query or a fragment")
}

fn parse_age(text: &str) -> Result<Duration, &'static str> {
    let age = parse_duration(text)?.filter(|age| *age <= Duration::from_secs(30 * 86_400));
    age.ok_or("expected a duration of up to 30 days, such as 5s or 1h")
}

const AFTER_HELP: &str = "Example:
  aep-relay notify --to https://ntfy.example.com/agents --format ntfy --link https://relay.example.com

Set the relay's token with AEP_TOKEN or --token-file.
Exit status: 1 refused or failed, 2 invalid arguments, 130 interrupted.";
