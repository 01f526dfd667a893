//! Reads the setting `postgres.url`. No error quotes it, because it can have a password in it.

use std::net::IpAddr;
use std::path::Path;

use leasehold_types::{BadField, with_causes};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use super::tls::Tls;
use crate::engine::PostgresConfig;

const FIELD: &str = "postgres.url";
const ALLOWED: &str = "the database, such as \
    \"postgresql://store:password@db-1,db-2/orders?sslrootcert=ca.pem\", with special characters \
    percent-encoded (%40 for @); sslcert, sslkey, passfile and service are not supported";

/// Checks the section `[postgres]`, and reads the file of the CA.
///
/// With a CA, every connection is encrypted and checked. Without one, the URL must name only this
/// machine, or say `sslmode=disable`. The store never falls back from one to the other, because an
/// attacker could cause that.
pub(super) fn configure(config: &PostgresConfig) -> Result<(Config, Option<Tls>), BadField> {
    let bad_url = |got, allowed| BadField::new(FIELD, got, allowed);
    let url = config.url.as_deref().ok_or_else(|| bad_url("nothing", ALLOWED))?;
    let hidden = "a text that cannot be read (hidden, because it can contain a password)";
    let (mut url, mode, root) = parse(url).ok_or_else(|| bad_url(hidden, ALLOWED))?;
    let (ca, root) = (config.ca.as_deref(), root.as_deref().map(Path::new));
    if root.is_some() && ca.is_some() && root != ca {
        let allowed = "either `sslrootcert` or `postgres.ca`";
        return Err(bad_url("another file than `postgres.ca`", allowed));
    }
    let no_ca = |why| {
        let allowed = format!("the file with the CA of the server's certificate, because {why}");
        Err(BadField::new("postgres.ca", "nothing", allowed))
    };
    let tls = match (mode.as_deref().unwrap_or("prefer"), ca.or(root)) {
        ("disable", None) => None,
        ("disable", Some(_)) => {
            let allowed = "`sslmode=verify-full`, or no `postgres.ca` and no `sslrootcert`";
            return Err(bad_url("sslmode=disable", allowed));
        }
        ("allow" | "prefer", None) if is_local(&url) => None,
        ("allow" | "prefer", None) => {
            return no_ca(
                "the database is on another machine; for plain text, add `sslmode=disable` to \
                 postgres.url",
            );
        }
        ("require" | "verify-ca" | "verify-full", None) => {
            return no_ca("postgres.url asks for TLS");
        }
        ("allow" | "prefer" | "require" | "verify-ca" | "verify-full", Some(file)) => {
            Some(Tls::load(file).map_err(|error| {
                BadField::new("postgres.ca", with_causes(&error), "the path of a PEM file")
            })?)
        }
        _ => return Err(bad_url("an unknown sslmode", "verify-full or disable")),
    };
    url.ssl_mode(if tls.is_some() { SslMode::Require } else { SslMode::Disable });
    Ok((url, tls))
}

pub(super) fn uses_tcp(url: &Config) -> bool {
    !url.get_hostaddrs().is_empty()
        || url.get_hosts().iter().any(|host| matches!(host, Host::Tcp(_)))
}

fn is_local(url: &Config) -> bool {
    let is_loopback = |address: &IpAddr| address.to_canonical().is_loopback();
    let is_local = |host: &Host| match host {
        Host::Tcp(name) => name == "localhost" || name.parse().is_ok_and(|ip| is_loopback(&ip)),
        Host::Unix(_) => true,
    };
    url.get_hostaddrs().iter().all(is_loopback) && url.get_hosts().iter().all(is_local)
}

/// Parses a URL, or a list of `key=value`. Returns `sslmode` and `sslrootcert` apart, because the
/// driver does not know all of them.
fn parse(text: &str) -> Option<(Config, Option<String>, Option<String>)> {
    let is_url = text.starts_with("postgresql://") || text.starts_with("postgres://");
    let (head, options, separator, empty) = match is_url {
        true => {
            // A password can contain a question mark.
            let host = text.find('@').unwrap_or(0);
            let query = text[host..].find('?').map_or(text.len(), |at| host + at + 1);
            (&text[..query], text[query..].split('&').collect(), "&", "postgresql://?")
        }
        false => ("", split_pairs(text), " ", ""),
    };
    // The driver decodes the value, under a key that it knows.
    let decode = |value: &str| {
        let config: Config = format!("{empty}dbname={value}").parse().ok()?;
        config.get_dbname().map(str::to_owned)
    };
    let (mut mode, mut root, mut others) = (None, None, Vec::new());
    for option in options {
        match option.split_once('=').map(|(key, value)| (key.trim(), value)) {
            Some(("sslmode", value)) => mode = Some(decode(value)?),
            Some(("sslrootcert", value)) => root = Some(decode(value)?),
            _ => others.push(option),
        }
    }
    let config: Config = format!("{head}{}", others.join(separator)).parse().ok()?;
    // After a typing error, the password can be a part of another value, which errors of the
    // database would quote.
    let places = format!("{:?}", (config.get_hosts(), config.get_dbname()));
    let values = format!("{:?}", (&places, config.get_user(), config.get_options(), &root));
    let has_host = !config.get_hosts().is_empty() || !config.get_hostaddrs().is_empty();
    let is_valid = has_host && !places.contains('@') && !values.contains("password=");
    is_valid.then_some((config, mode, root))
}

/// Splits a list of `key=value`. A value ends at a space, or at its closing quote. A backslash
/// escapes both.
fn split_pairs(mut text: &str) -> Vec<&str> {
    let mut pairs = Vec::new();
    while let Some((_, value)) = text.split_once('=') {
        let value = value.trim_start();
        let (is_quoted, mut is_escaped) = (value.starts_with('\''), false);
        let last = value.char_indices().skip(is_quoted.into()).find(|&(_, next)| {
            let ends = !is_escaped && if is_quoted { next == '\'' } else { next.is_whitespace() };
            is_escaped = !is_escaped && next == '\\';
            ends
        });
        let rest = last.map_or(0, |(at, last)| value.len() - at - last.len_utf8());
        let (pair, rest) = text.split_at(text.len() - rest);
        pairs.push(pair);
        text = rest;
    }
    pairs.push(text);
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(url: &str) -> PostgresConfig {
        PostgresConfig { url: Some(url.to_owned()), ..PostgresConfig::default() }
    }

    #[test]
    fn both_forms_give_their_tls_options_and_keep_the_password() {
        for text in [
            "postgresql://u:a?sslmode=x'%20b@db/d?sslmode=verify-full&connect_timeout=1\
             &sslrootcert=my%20ca",
            r"host=db sslmode = verify-full password='a?sslmode=x\' b' sslrootcert=my\ ca",
        ] {
            let (config, mode, root) = parse(text).expect(text);
            assert_eq!(config.get_password(), Some(&b"a?sslmode=x' b"[..]));
            assert_eq!((mode.as_deref(), root.as_deref()), (Some("verify-full"), Some("my ca")));
        }
    }

    #[test]
    fn plain_text_needs_this_machine_or_a_word_in_the_url() {
        for (url, is_allowed) in [
            ("postgresql://localhost,127.0.0.2,[::1],%2Ftmp/d", true),
            ("postgresql://db/d?sslmode=disable", true),
            ("postgresql://db/d", false),
            ("postgresql://localhost,db/d?sslmode=prefer", false),
            ("host=localhost hostaddr=10.0.0.1", false),
            ("host=localhost sslmode=require", false),
            ("host=localhost sslmode=verify_full", false),
            ("host=localhost sslmode=disable sslrootcert=ca.pem", false),
        ] {
            assert_eq!(configure(&section(url)).is_ok(), is_allowed, "{url}");
        }
    }

    #[test]
    fn a_password_in_the_wrong_place_is_refused_and_not_shown() {
        for url in [
            "postgresql://u:a@secret@localhost/d?sslmode=disable",
            "postgresql://localhost/d&password=secret",
            "postgresql://localhost/d?password=a&secret=b",
            "postgresql://localhost/d?sslrootcert=ca.pem?password=secret",
            "host=localhost user= password=secret",
            "host=localhost password=a secret=b",
        ] {
            let refused = configure(&section(url)).expect_err(url);
            assert!(!format!("{refused:?}").contains("secret"), "{refused}");
        }
        let config = configure(&section("postgresql://u:secret@localhost/d"));
        assert!(!format!("{:?}", config.expect("is valid")).contains("secret"));
    }
}
