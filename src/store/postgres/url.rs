//! Splits a PostgreSQL URL into TLS parameters and one driver configuration per host.
//!
//! The driver knows only three `sslmode` values, and its connect timeout covers only the TCP handshake. The relay
//! therefore handles the TLS parameters and the list of hosts itself.
//!
//! A URL's file is read again at each connection, but only its user and password may change without a restart. The URL
//! takes libpq's `keepalives`, `keepalives_idle` (60 seconds by default), `keepalives_interval`, `keepalives_count` and
//! `tcp_user_timeout`. Without PgBouncer, `options=-csearch_path%3Daep` selects a schema.
//!
//! `connect_timeout` limits DNS, TLS and login together. With one host, it defaults to the query timeout, which is
//! `--device-validation-time` for accounts and depends on `--lease-time` for sessions. Commands such as `aep-relay
//! account` wait 30 seconds.

use tokio_postgres::Config;
use tokio_postgres::config::Host;

use super::describe_error;
use super::tls::PostgresTls;
use crate::ops::renewable_credential_file::RenewableFile;
use crate::wire::url::form_decode;

/// The settings in a database URL.
pub(super) struct PostgresUrl {
    /// At least one.
    pub(super) hosts: Vec<PostgresHost>,
    pub(super) prepared_statements: bool,
    /// A file with a URL whose user and password replace those of `hosts`.
    pub(super) login_file: Option<RenewableFile>,
}

/// One server of a database URL.
pub(super) struct PostgresHost {
    pub(super) config: Config,
    pub(super) tls: PostgresTls,
}

/// Parses a database URL. Errors never contain the password.
pub(super) fn parse(url: &str) -> Result<PostgresUrl, String> {
    // The driver ends the password at the first `@`, so a password may contain `/` and `?`.
    let hosts_at = url.find('@').map(|at| at + 1).or_else(|| url.find("://").map(|at| at + 3));
    let (login, rest) = url.split_at(hosts_at.ok_or("the URL must start with postgres://")?);
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let database = location.find('/').map_or("", |at| &location[at..]);

    let mut mode = None;
    let mut roots = None;
    let mut prepared_statements = false;
    let mut login_file = None;
    let mut keepalives_count = 0;
    // A later parameter overrides these defaults. The keepalives stop a NAT from forgetting an idle connection.
    let mut common = String::from("?target_session_attrs=read-write&keepalives_idle=60");
    let mut addresses = String::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        match pair.split_once('=') {
            Some(("sslmode", value)) => mode = Some(percent_decode_parameter(value)?),
            Some(("sslrootcert", value)) => {
                roots = Some(percent_decode_parameter(value)?).filter(|path| !path.is_empty())
            }
            Some(("login_file", value)) => {
                login_file = Some(RenewableFile::new(percent_decode_parameter(value)?.into()))
            }
            Some(("prepared_statements", value)) => {
                prepared_statements = value.parse().map_err(|_| "prepared_statements must be true or false")?;
            }
            Some(("keepalives_count", value)) => {
                let count = percent_decode_parameter(value)?.parse::<i32>();
                keepalives_count = count.map_err(|_| "keepalives_count must be a whole number")?;
            }
            Some(("target_session_attrs", "primary")) => {}
            Some(("host" | "hostaddr" | "port", _)) => addresses.extend(["&", pair]),
            _ => common.extend(["&", pair]),
        }
    }

    // The driver has another name for this libpq parameter, and does not take 0 to mean the system's default.
    if keepalives_count > 0 {
        common.extend(["&keepalives_retries=", &keepalives_count.to_string()]);
    }

    let config = |url: String| url.parse::<Config>().map_err(|error| describe_error(&error));
    let all = config(format!("{login}{location}{common}{addresses}"))?;
    let hosts = config_per_host(&all, &config(format!("{login}{database}{common}"))?)?;
    let with_tls =
        |config| PostgresTls::new(mode.as_deref(), roots.as_deref(), &config).map(|tls| PostgresHost { config, tls });
    let hosts = hosts.into_iter().map(with_tls).collect::<Result<_, _>>()?;
    Ok(PostgresUrl { hosts, prepared_statements, login_file })
}

fn percent_decode_parameter(value: &str) -> Result<String, &'static str> {
    // Unlike in a form, `+` does not mean a space here.
    form_decode(&value.replace('+', "%2B"))
        .map(String::from)
        .map_err(|_| "a parameter of the PostgreSQL URL has invalid percent-encoding")
}

/// Returns a copy of `common` for each host in `all`.
fn config_per_host(all: &Config, common: &Config) -> Result<Vec<Config>, &'static str> {
    let names = all.get_hosts();
    let addresses = all.get_hostaddrs();
    let ports = all.get_ports();

    let count = names.len().max(addresses.len());
    if count == 0 {
        return Err("the URL has no host; use postgres://USER:PASSWORD@HOST:PORT/DATABASE");
    }
    let fits = |length| length == 0 || length == count;
    if !(fits(names.len()) && fits(addresses.len()) && (fits(ports.len()) || ports.len() == 1)) {
        return Err("the number of ports or hostaddr values in the URL does not match the number of hosts");
    }

    let host = |index: usize| {
        let mut config = common.clone();
        match names.get(index) {
            Some(Host::Tcp(name)) => config.host(name),
            Some(Host::Unix(path)) => config.host_path(path),
            // TLS needs a name.
            None => config.host(addresses[index].to_string()),
        };
        if let Some(address) = addresses.get(index) {
            config.hostaddr(*address);
        }
        if let Some(port) = ports.get(index).or(ports.first()) {
            config.port(*port);
        }
        config
    };
    Ok((0..count).map(host).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio_postgres::config::SslMode;

    use super::*;

    fn parse_query(query: &str) -> Result<Vec<Config>, String> {
        parse(&format!("postgres://u@a,b/d?sslmode=disable&{query}"))
            .map(|url| url.hosts.into_iter().map(|host| host.config).collect())
    }

    #[test]
    fn without_sslmode_each_host_needs_tls_unless_it_is_on_this_machine() {
        for (rest, needs_tls) in [
            ("db.example/d", &[true][..]),
            ("db/d", &[true]),
            ("192.0.2.1/d", &[true]),
            ("[2001:db8::1]/d", &[true]),
            ("localhost.example,127.0.0.1.example/d", &[true, true]),
            ("localhost/d?hostaddr=192.0.2.1", &[true]),
            ("%2Frun/d?hostaddr=192.0.2.1", &[true]),
            ("LocalHost,127.0.0.2,[::1],[::ffff:127.0.0.1],%2Frun/d", &[false; 5]),
            ("db.example/d?hostaddr=127.0.0.1", &[false]),
            ("localhost,db.example/d", &[false, true]),
            ("localhost/d?sslrootcert=system", &[true]),
            ("db.example/d?sslmode=prefer", &[false]),
        ] {
            let hosts = parse(&format!("postgres://u@{rest}")).unwrap().hosts;
            let found: Vec<_> = hosts.iter().map(|host| host.tls.attempts == [SslMode::Require]).collect();
            assert_eq!(found, needs_tls, "{rest}");
        }
    }

    #[test]
    fn every_keepalive_parameter_of_libpq_reaches_each_host() {
        let query = "keepalives=1&keepalives_idle=30&keepalives_interval=10&keepalives_count=3&tcp_user_timeout=9000";

        for host in parse_query(query).unwrap() {
            assert_eq!(host.get_keepalives_idle(), Duration::from_secs(30));
            assert_eq!(host.get_keepalives_interval(), Some(Duration::from_secs(10)));
            assert_eq!(host.get_keepalives_retries(), Some(3));
            assert_eq!(host.get_tcp_user_timeout(), Some(&Duration::from_secs(9)));
        }
        assert!(!parse_query("keepalives=0").unwrap()[0].get_keepalives());
    }

    #[test]
    fn a_keepalives_count_below_one_means_the_default_and_text_is_refused() {
        for (query, retries) in [
            ("keepalives_count=0", None),
            ("keepalives_count=-1", None),
            ("keepalives_count=3&keepalives_count=0", None),
            ("keepalives_retries=4", Some(4)),
        ] {
            assert_eq!(parse_query(query).unwrap()[0].get_keepalives_retries(), retries, "{query}");
        }
        assert!(parse_query("keepalives_count=many").unwrap_err().starts_with("keepalives_count"));
    }
}
