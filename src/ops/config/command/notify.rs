//! The arguments of `aep-relay notify`.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Command, value_parser};

use super::client::{CAPTURE_LEVELS, switch_argument, url_argument, value_argument};
use crate::ops::config::setting::value::parse_duration;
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

impl NotifyCommand {
    pub(super) fn from_matches(given: &ArgMatches) -> Option<Self> {
        let secret = |value: &str, file: &str| {
            let value = given.get_one::<String>(value).filter(|value| !value.is_empty());
            given.get_one(file).cloned().map(SecretSource::File).or_else(|| value.cloned().map(SecretSource::Value))
        };
        let values = |name: &'static str| Some((name, given.get_many(name)?.cloned().collect()));

        Some(Self {
            url: given.get_one("url").cloned()?,
            to: secret("to", "to-file"),
            secret: secret("secret", "secret-file"),
            proxy: secret("proxy", "proxy-file"),
            format: match given.get_one::<String>("format")?.as_str() {
                "ntfy" => NotifyFormat::Ntfy,
                "slack" => NotifyFormat::Slack,
                _ => NotifyFormat::Json,
            },
            link: given.get_one("link").cloned(),
            after: *given.get_one("after")?,
            max_age: *given.get_one("max-age")?,
            reports_old_questions: given.value_source("max-age") == Some(ValueSource::DefaultValue),
            reports_finished: given.get_flag("finished"),
            having: ["session", "agent"].into_iter().filter_map(values).collect(),
            filter: given.get_one("filter").cloned(),
            capture: given.get_one("capture").cloned()?,
            state: given.get_one("state").cloned(),
        })
    }
}

/// Parses the address of the watch page.
pub(super) fn parse_link(text: &str) -> Result<RelayUrl, &'static str> {
    let url = RelayUrl::parse(text).ok().filter(|url| !text.trim().is_empty() && url.socket().is_none());
    url.ok_or("expected http://HOST[:PORT][/PATH] or https://..., without credentials, a query or a fragment")
}

pub(super) fn define() -> Command {
    let duration = |name, default: &'static str, help| {
        value_argument(name, "DURATION", help).default_value(default).value_parser(|text: &str| {
            let duration = parse_duration(text).filter(|duration| *duration <= Duration::from_secs(30 * 86_400));
            duration.ok_or("expected a duration of up to 30 days, such as 5s or 1h")
        })
    };
    let file = |name, help| value_argument(name, "FILE", help).value_parser(value_parser!(PathBuf));

    Command::new("notify")
        .about("Send a notification when an agent waits or fails")
        .args([
            url_argument().long("url"),
            value_argument("to", "URL", "URL of the ntfy topic, Slack webhook or other webhook")
                .env("AEP_NOTIFY_TO")
                .hide_env_values(true),
            file("to-file", "Read the URL from FILE, instead of --to"),
            value_argument("proxy", "URL", "Reach the destination through this HTTP proxy. HTTPS_PROXY is ignored"),
            file("proxy-file", "Read the proxy's URL from FILE, instead of --proxy. Use this if it has a password")
                .conflicts_with("proxy"),
            value_argument("format", "FORMAT", "What the destination expects")
                .required(true)
                .value_parser(["ntfy", "slack", "json"]),
            value_argument(
                "link",
                "URL",
                "Address of the watch page. Messages link to it, and hooks wait for an answer there",
            )
            .value_parser(parse_link),
            duration("after", "5s", "Report a question once it has been open for this long"),
            duration(
                "max-age",
                "1h",
                "Do not report questions and runs that are older than this. The default spares questions that are \
                 answerable or have yet to expire",
            ),
            switch_argument("finished", "Also report runs that have finished"),
            value_argument("session", "SESSION", "Report only this session (repeatable)").action(ArgAction::Append),
            value_argument("agent", "AGENT", "Report only this agent (repeatable)").action(ArgAction::Append),
            value_argument("filter", "JSON", "With --format json: forward every event that matches, instead")
                .conflicts_with_all(["after", "max-age", "finished"]),
            value_argument("capture", "LEVEL", "How much content to send. redacted and full add prompts and commands")
                .default_value("metadata")
                .value_parser(CAPTURE_LEVELS),
            file("state", "Save progress in FILE, and resume from it after a restart"),
            // Defined for its variable. The flag is hidden, because other users can read a process's arguments.
            value_argument("secret", "SECRET", "Signing secret").env("AEP_NOTIFY_SECRET").hide(true),
            file("secret-file", "With --format json: read the signing secret from FILE, instead of AEP_NOTIFY_SECRET"),
        ])
        .after_help(
            "Example:\n  aep-relay notify --to https://ntfy.example.com/agents --format ntfy \
             --link https://relay.example.com\n\n\
             Set the relay's token with AEP_TOKEN or --token-file.\n\
             Exit status: 1 refused or failed, 2 invalid arguments, 130 interrupted.",
        )
}
