//! Gives each user a name, and the servers of that name's cell.

use crate::load::answer_arguments::TurnArgs;
use crate::load::arguments::CommonArgs;
use crate::load::failure::Failure;
use crate::load::target_server::{Target, percent_encoded};
use crate::load::url::canonical_list;

/// The servers of all keys. They have no token, because each request brings its own.
#[derive(Debug)]
pub(super) struct Routes {
    /// The start of each key's session names, and the key's servers.
    keys: Vec<(String, Vec<Target>)>,
    run: u32,
}

/// Where one user's events go.
#[derive(Debug)]
pub(super) struct Route<'a> {
    /// The names of the user's conversations start with this and a slash.
    pub(super) user: String,
    pub(super) publisher: &'a Target,
    /// In a cluster, this differs from the publisher's server.
    pub(super) viewer: &'a Target,
    /// The key's place in the list, as a fraction below 1.
    pub(super) key_place: f64,
}

impl Routes {
    pub(super) fn new(common: &CommonArgs, turns: &TurnArgs, run: u32) -> Result<Self, Failure> {
        let urls = canonical_list(common.target()).map_err(Failure::Usage)?;
        let anonymous = CommonArgs { token: None, ..common.clone() };
        let mut keys = Vec::new();
        for (index, (key, urls)) in urls_by_key(turns, &urls)?.into_iter().enumerate() {
            let servers = urls.iter().map(|url| Target::new(url, &anonymous, index)).collect::<Result<_, _>>()?;
            let key = key.map_or(String::new(), |key| format!("{key}/"));
            keys.push((key + &common.session_prefix, servers));
        }
        Ok(Self { keys, run })
    }

    /// Returns the route of the user with this number.
    pub(super) fn route(&self, number: usize) -> Route<'_> {
        let (key, within_key) = (number % self.keys.len(), number / self.keys.len());
        let (prefix, servers) = &self.keys[key];
        Route {
            user: format!("{prefix}load-{:08x}-{number}", self.run),
            publisher: &servers[within_key % servers.len()],
            viewer: &servers[(within_key + 1) % servers.len()],
            key_place: key as f64 / self.keys.len() as f64,
        }
    }
}

/// A key, unless the run has none, and the URLs that serve it.
type KeyUrls<'a> = (Option<&'a str>, Vec<String>);

fn urls_by_key<'a>(turns: &'a TurnArgs, urls: &[String]) -> Result<Vec<KeyUrls<'a>>, Failure> {
    let keys = turns.keys.iter().map(String::as_str);
    if turns.keys.is_empty() {
        return Ok(vec![(None, urls.to_vec())]);
    }
    if turns.proxy {
        if urls.iter().any(|url| url.starts_with("unix:")) {
            return Err(Failure::Usage("--proxy requires an http or https URL in --target".into()));
        }
        let below = |key| urls.iter().map(|url| format!("{url}/k/{}", percent_encoded(key))).collect();
        return Ok(keys.map(|key| (Some(key), below(key))).collect());
    }
    if turns.keys.len() == 1 || urls.len() == 1 {
        return Ok(keys.map(|key| (Some(key), urls.to_vec())).collect());
    }
    if turns.keys.len() != urls.len() {
        return Err(Failure::Usage("--keys: give one key for each URL in --target, or use --proxy".into()));
    }

    let mut groups: Vec<KeyUrls<'a>> = Vec::new();
    for (key, url) in keys.zip(urls) {
        match groups.iter_mut().find(|(known, _)| *known == Some(key)) {
            Some((_, urls)) => urls.push(url.clone()),
            None => groups.push((Some(key), vec![url.clone()])),
        }
    }
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::load::arguments::{Arguments, Command};

    #[test]
    fn keys_go_below_a_proxy_or_to_their_own_urls() {
        for (options, urls, expected) in [
            ("--turns 1", "a,b", "=a+b"),
            ("--keys x", "a,b", "x=a+b"),
            ("--keys x,y", "a", "x=a y=a"),
            ("--keys x,y,x", "a,b,c", "x=a+c y=b"),
            ("--keys x,é --proxy", "a,b", "x=a/k/x+b/k/x é=a/k/%C3%A9+b/k/%C3%A9"),
            ("--keys x,y", "a,b,c", "--keys: give one key for each URL in --target, or use --proxy"),
        ] {
            let command = Arguments::parse_from(format!("aep-load answers {options}").split(' ')).command;
            let Command::Answers { answers } = command else { unreachable!() };
            let describe = |(key, urls): &KeyUrls<'_>| format!("{}={}", key.unwrap_or_default(), urls.join("+"));
            let found = match urls_by_key(&answers.turns, &urls.split(',').map(String::from).collect::<Vec<_>>()) {
                Ok(groups) => groups.iter().map(describe).collect::<Vec<_>>().join(" "),
                Err(failure) => failure.to_string(),
            };
            assert_eq!(found, expected, "{options}");
        }
    }
}
