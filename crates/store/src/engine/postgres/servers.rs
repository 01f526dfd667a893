//! Checks the `[postgres]` section, and builds the driver's config for each server.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leasehold_types::{BadField, with_causes};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, Host, SslMode, SslNegotiation};

use super::tls::Tls;
use super::url::{self, DRIVER_OPTIONS, Options, bad_url, not_a_url};
use crate::engine::PostgresConfig;

/// A connection that was idle for this long is probed, every second, and is closed after four
/// probes without a reply.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Where Debian, Red Hat and macOS keep the system CA bundle.
const SYSTEM_CAS: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// Returns one config for each server. With a shared config, a server that accepts a connection but
/// does not respond would keep the driver from trying the next one.
pub(super) fn configure(config: &PostgresConfig) -> Result<(Vec<Config>, Option<Tls>), BadField> {
    let options = url::parse(config.url.as_deref().ok_or_else(|| not_a_url("nothing"))?)?;
    let hosts = options.get("host").or(options.get("hostaddr"));
    let count = hosts.ok_or_else(|| not_a_url("no host"))?.split(',').count();
    let mut servers = (0..count).map(|at| server(&options, at)).collect::<Result<Vec<_>, _>>()?;
    let tls = choose_tls(&options, config.ca.as_deref(), &servers)?;
    for server in &mut servers {
        server.ssl_mode(if tls.is_some() { SslMode::Require } else { SslMode::Disable });
    }
    Ok((servers, tls))
}

fn server(options: &Options, at: usize) -> Result<Config, BadField> {
    let mut text = String::from("application_name='leasehold store'");
    for key in DRIVER_OPTIONS.split(' ') {
        // TLS needs a host, even if the address is known.
        let value = options.get(key).or(options.get("hostaddr").filter(|_| key == "host"));
        let Some(mut value) = value.map(String::as_str) else { continue };
        // One port can be given for all servers.
        if ["host", "hostaddr"].contains(&key) || key == "port" && value.contains(',') {
            let too_few = || bad_url(format!("too few values of `{key}`"), "one for each host");
            value = value.split(',').nth(at).ok_or_else(too_few)?;
        }
        text += &format!(" {key}='{}'", value.replace('\\', r"\\").replace('\'', r"\'"));
    }
    // The driver's error is safe to show, because it names the option but not its value.
    let mut config: Config = text.parse().map_err(|error| not_a_url(&with_causes(&error)))?;
    config
        .keepalives_idle(KEEPALIVE)
        .keepalives_interval(Duration::from_secs(1))
        .keepalives_retries(4)
        .tcp_user_timeout(2 * KEEPALIVE);
    Ok(config)
}

/// Connections are unencrypted with `sslmode=disable`, or if they stay on this machine and nothing
/// asks for TLS. All others are encrypted, and the certificate is checked. Unlike psql, the store
/// never falls back to a weaker mode, because that would allow downgrade attacks.
fn choose_tls(
    options: &Options,
    ca: Option<&Path>,
    servers: &[Config],
) -> Result<Option<Tls>, BadField> {
    let root = options.get("sslrootcert").map(Path::new);
    let file = root.filter(|root| *root != Path::new("system"));
    if file.is_some() && ca.is_some() && file != ca {
        let allowed = "either `sslrootcert` or `postgres.ca`";
        return Err(bad_url("a file other than `postgres.ca`", allowed));
    }
    let needs_tls = ca.or(root).is_some()
        || servers[0].get_channel_binding() == ChannelBinding::Require
        || servers[0].get_ssl_negotiation() == SslNegotiation::Direct;
    let checks_name = match options.get("sslmode").map_or("prefer", String::as_str) {
        "disable" if needs_tls => {
            let allowed = "`sslmode=verify-full`, because `postgres.ca`, `sslrootcert`, \
                           `channel_binding` or `sslnegotiation` asks for TLS";
            return Err(bad_url("sslmode=disable", allowed));
        }
        "disable" => return Ok(None),
        "allow" | "prefer" if !needs_tls && servers.iter().all(is_local) => return Ok(None),
        "allow" | "prefer" | "require" | "verify-full" => true,
        // With the system CAs, the host name is checked anyway, because an attacker can get a
        // certificate from a public CA.
        "verify-ca" => ca.or(file).is_none(),
        _ => return Err(bad_url("an unknown sslmode", "verify-full, verify-ca or disable")),
    };
    let allowed = "a PEM file with the CA of the server's certificate, here or as `sslrootcert` in \
                   postgres.url; for plain text, use `sslmode=disable`";
    let bad_ca = |got: &str| BadField::new("postgres.ca", got, allowed);
    let file = ca.or(file).map(PathBuf::from).or_else(system_cas);
    let file = file.ok_or_else(|| bad_ca("no value (and no system CA bundle was found)"))?;
    Tls::load(&file, checks_name).map(Some).map_err(|error| bad_ca(&with_causes(&error)))
}

fn system_cas() -> Option<PathBuf> {
    let usual = || SYSTEM_CAS.iter().map(PathBuf::from).find(|file| file.exists());
    std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).or_else(usual)
}

pub(super) fn uses_tcp(server: &Config) -> bool {
    !server.get_hostaddrs().is_empty() || matches!(server.get_hosts(), [Host::Tcp(_)])
}

fn is_local(server: &Config) -> bool {
    let is_loopback = |address: &IpAddr| address.to_canonical().is_loopback();
    let is_local = |host: &Host| match host {
        Host::Tcp(name) => name == "localhost" || name.parse().is_ok_and(|ip| is_loopback(&ip)),
        Host::Unix(_) => true,
    };
    server.get_hostaddrs().iter().all(is_loopback) && server.get_hosts().iter().all(is_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(url: &str) -> Result<(Vec<Config>, Option<Tls>), BadField> {
        configure(&PostgresConfig { url: Some(url.to_owned()), ..PostgresConfig::default() })
    }

    #[test]
    fn all_connection_string_formats_parse_to_the_same_servers() {
        for text in [
            r"postgresql://u%40x:a?b='%20\@db:7,[::1]/d?sslmode=disable&connect_timeout=1",
            r"postgres://old:1/e?host=db,::1&port=7,&dbname=d&sslmode=disable&user=u@x&password=a?b=' \",
            "jdbc:postgresql://db:7,[::1]:5432/d?user=u@x&password=a?b='%20%5C&sslmode=disable\n",
            r"host=db,::1 port=7, sslmode = disable password='a?b=\' \\' user=u\@x dbname=d",
        ] {
            let (servers, _) = read(text).expect(text);
            assert_eq!(servers.len(), 2);
            for (server, (host, port)) in servers.iter().zip([("db", 7), ("::1", 5432)]) {
                assert_eq!(server.get_hosts(), [Host::Tcp(host.into())]);
                assert_eq!(server.get_ports(), [port]);
                assert_eq!((server.get_user(), server.get_dbname()), (Some("u@x"), Some("d")));
                assert_eq!(server.get_password(), Some(&br"a?b=' \"[..]));
            }
        }
    }

    #[test]
    fn plain_text_needs_a_local_server_or_an_explicit_sslmode() {
        for (url, is_plain) in [
            ("postgresql://localhost,127.0.0.2,[::1],%2Ftmp/d", true),
            ("postgresql://u@/d?host=/cloudsql/project:region:name", true),
            ("postgresql://db/d?sslmode=disable", true),
            ("postgresql://db/d", false),
            ("postgresql://localhost,db/d?sslmode=prefer", false),
            ("host=localhost hostaddr=10.0.0.1", false),
            ("host=localhost sslmode=require", false),
            ("host=localhost ssl=true", false),
            ("host=localhost channel_binding=require", false),
            ("host=localhost sslrootcert=system", false),
            ("host=localhost sslmode=verify_full", false),
            ("host=localhost sslmode=disable sslrootcert=ca.pem", false),
        ] {
            assert_eq!(matches!(read(url), Ok((_, None))), is_plain, "{url}");
        }
    }

    #[test]
    fn an_unsupported_option_is_reported_without_its_value() {
        for key in ["sslcert", "gssencmode", "target_session_attrs", "port", "sslmode", "novel"] {
            let refused = read(&format!("postgresql://u:secret@localhost?{key}=secret"));
            let said = refused.expect_err(key).to_string();
            assert!(said.contains(key) && !said.contains("secret"), "{said}");
        }
    }

    #[test]
    fn a_password_in_the_wrong_place_is_refused_and_not_shown() {
        for url in [
            "postgresql://u:a@secret@localhost/d?sslmode=disable",
            "postgresql://u:a@b?secret=c@localhost/d",
            "postgresql://u:1/b?secret=c&d=e@localhost/d",
            "postgresql://u:secret/d",
            "postgresql://localhost/d&password=secret",
            "postgresql://localhost/d?password=a&secret=b",
            "postgresql://localhost/d?sslrootcert=ca.pem?password=secret",
            "mysql://u:secret@localhost/d?a=b",
            "host=localhost user= password=secret",
            "host=localhost password=a secret=b",
            "host=localhost;Password=secret",
        ] {
            let refused = read(url).expect_err(url);
            assert!(!format!("{refused:?}").contains("secret"), "{refused}");
        }
        let config = read("postgresql://u:secret@localhost/d");
        assert!(!format!("{:?}", config.expect("is valid")).contains("secret"));
    }
}
