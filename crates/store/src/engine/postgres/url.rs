//! Reads the `postgres.url` setting into options with the names of libpq. The driver's own parser
//! refuses many options found in the URLs of hosted databases.
//!
//! Errors never include option values, because a typo can move part of the password into any value.

use std::collections::BTreeMap;

use leasehold_types::BadField;
use percent_encoding::percent_decode_str;

/// Options that the store passes to the driver.
pub(super) const DRIVER_OPTIONS: &str = "\
    host hostaddr port user password dbname options application_name channel_binding \
    sslnegotiation";
/// Options, or single values of them, that the store ignores. The store finds the primary, and has
/// its own timeouts, connections and schema. The last two lines are for other drivers and for
/// poolers.
const IGNORED: &str = "\
    connect_timeout tcp_user_timeout keepalives keepalives_idle keepalives_interval \
    keepalives_count load_balance_hosts client_encoding fallback_application_name \
    target_session_attrs=any target_session_attrs=primary target_session_attrs=read-write \
    gssencmode=disable gssencmode=prefer sslcertmode=disable sslcertmode=allow sslsni=1 \
    sslcompression ssl_min_protocol_version ssl_max_protocol_version=TLSv1.3 \
    pgbouncer pool_mode supa schema connection_limit pool_timeout statement_cache_size \
    uselibpqcompat currentSchema prepareThreshold connectTimeout targetServerType=primary";
/// The other options of libpq. Errors may include these names, because they are not secret.
const UNSUPPORTED: &str = "\
    sslcert sslkey sslpassword sslcertmode sslcrl sslcrldir sslsni ssl_max_protocol_version \
    passfile service require_auth requirepeer gssencmode gsslib gssdelegation krbsrvname \
    replication target_session_attrs min_protocol_version max_protocol_version";

pub(super) type Options = BTreeMap<String, String>;

pub(super) fn bad_url(got: impl Into<String>, allowed: &str) -> BadField {
    BadField::new("postgres.url", got, allowed.to_owned())
}

pub(super) fn not_a_url(got: &str) -> BadField {
    let allowed = "a URL such as \"postgresql://store:password@db-1,db-2/orders\", with special \
                   characters percent-encoded (%40 for @)";
    bad_url(got, allowed)
}

/// Parses a URL, or a list of `key=value`. Returns `sslmode`, `sslrootcert` and [`DRIVER_OPTIONS`].
pub(super) fn parse(text: &str) -> Result<Options, BadField> {
    let text = text.trim().trim_start_matches("jdbc:");
    let url = text.strip_prefix("postgresql://").or(text.strip_prefix("postgres://"));
    let pairs = url.map_or_else(|| split_list(text), split_url);
    let pairs = pairs.filter(|pairs| !pairs.iter().any(may_show_password)).ok_or_else(|| {
        not_a_url("a string that cannot be parsed (hidden, because it can contain a password)")
    })?;
    let (mut options, mut follows_password) = (Options::new(), false);
    for (key, value) in &pairs {
        let pair = format!("{key}={value}");
        let is_in = |list: &str| list.split(' ').any(|item| item == key || item == pair);
        match (key.as_str(), value.as_str()) {
            (_, "") => {}
            // Accepts the JDBC spellings of these options.
            ("ssl", "true" | "require") => {
                options.entry("sslmode".into()).or_insert("require".into());
            }
            ("channelBinding", _) => {
                options.insert("channel_binding".into(), value.clone());
            }
            _ if is_in(DRIVER_OPTIONS) || is_in("sslmode sslrootcert") => {
                options.insert(key.clone(), value.clone());
            }
            _ if is_in(IGNORED) => {}
            _ if follows_password && !is_in(UNSUPPORTED) => {
                return Err(not_a_url("an unknown option right after `password`"));
            }
            _ => {
                let allowed = "a URL without this option, because the store does not support the \
                    option or its value";
                return Err(bad_url(format!("the option `{key}`"), allowed));
            }
        }
        follows_password = key == "password";
    }
    Ok(options)
}

/// Whether a typo seems to have moved part of the password into this option. It could then leak,
/// because PostgreSQL's errors include values, and the store's errors include keys.
fn may_show_password((key, value): &(String, String)) -> bool {
    let may_have_at = ["user", "options", "application_name", "sslrootcert"].contains(&&**key);
    let is_odd = value.to_lowercase().contains("password=") || value.contains('@') && !may_have_at;
    key != "password" && is_odd || key.contains(|c: char| !c.is_alphanumeric() && !"_-".contains(c))
}

/// Splits `user:password@host:port,host:port/dbname?key=value&key=value`. Each part is optional.
fn split_url(url: &str) -> Option<Vec<(String, String)>> {
    fn split(text: &str, at: char) -> (&str, &str) {
        text.split_once(at).unwrap_or((text, ""))
    }
    // A password can contain a question mark, and an option can contain an @.
    let login = url.split_once('@').filter(|(login, _)| !split(login, '/').1.contains('?'));
    let (login, rest) = login.unwrap_or(("", url));
    let ((user, password), (path, query)) = (split(login, ':'), split(rest, '?'));
    let (servers, dbname) = split(path, '/');
    let servers = servers.split(',').map(|server| {
        let with_port = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
        let (host, port) = with_port.unwrap_or((server, ""));
        (host.trim_matches(['[', ']']), port)
    });
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.unzip();
    let (host, port) = (hosts.join(","), ports.join(","));
    let keys = ["user", "password", "host", "port", "dbname"];
    let head = keys.into_iter().zip([user, password, &host, &port, dbname]).map(Some);
    let decode = |text| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
    let pairs = head.chain(query.split_terminator('&').map(|option| option.split_once('=')));
    pairs.map(|pair| decode(pair?.0).zip(decode(pair?.1))).collect()
}

/// Splits a list of `key=value`. A value ends at a space, or at its closing quote. A backslash
/// escapes both.
fn split_list(mut text: &str) -> Option<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    while !text.is_empty() {
        let (key, rest) = text.split_once('=')?;
        let quoted = rest.trim_start().strip_prefix('\'');
        let (mut rest, mut value) = (quoted.unwrap_or(rest.trim_start()).chars(), String::new());
        loop {
            match rest.next() {
                Some('\\') => value.push(rest.next()?),
                Some('\'') if quoted.is_some() => break,
                next if quoted.is_none() && next.is_none_or(char::is_whitespace) => break,
                next => value.push(next?),
            }
        }
        pairs.push((key.trim().to_owned(), value));
        text = rest.as_str();
    }
    Some(pairs)
}
