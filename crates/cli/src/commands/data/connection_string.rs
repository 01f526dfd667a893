//! Parses a connection string as libpq does, to separate its secrets from the other parameters.
//!
//! No error quotes the string, because any part of a malformed string can be a password.

use std::collections::BTreeMap;

use crate::exit::Failure;

const SECRET_KEYWORDS: &str =
    "password sslpassword oauth_client_secret scram_client_key scram_server_key";

/// The other keywords of libpq 18. An unknown keyword is refused, because it can be a mistyped
/// `password`, or a part of a password that lacks its quotes.
const PUBLIC_KEYWORDS: &str = "application_name channel_binding client_encoding connect_timeout \
    dbname fallback_application_name gssdelegation gssencmode gsslib host hostaddr keepalives \
    keepalives_count keepalives_idle keepalives_interval krbsrvname load_balance_hosts \
    max_protocol_version min_protocol_version oauth_client_id oauth_issuer oauth_scope options \
    passfile port replication require_auth requirepeer requiressl service \
    ssl_max_protocol_version ssl_min_protocol_version sslcert sslcertmode sslcompression sslcrl \
    sslcrldir sslkey sslkeylogfile sslmode sslnegotiation sslrootcert sslsni target_session_attrs \
    tcp_user_timeout user";

const MISPLACED_PASSWORD: &str = "a password seems to be a part of another parameter";

/// Keywords and their values, in the order of the string. The error says what is wrong.
type Parsed = Result<Vec<(String, Vec<u8>)>, &'static str>;

/// The values are bytes, because percent-encoding can express text that is not UTF-8.
#[derive(Default)]
pub(super) struct ConnectionString {
    pub(super) public: BTreeMap<String, Vec<u8>>,
    pub(super) secrets: BTreeMap<String, Vec<u8>>,
}

impl ConnectionString {
    /// Accepts a URL, a list of `key=value`, or the name of a database.
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        let url = text.strip_prefix("postgresql://").or_else(|| text.strip_prefix("postgres://"));
        let parsed = match url {
            Some(url) => parse_url(url),
            None if text.contains('=') => parse_list(text),
            None if text.contains([':', '@']) => Err("it does not begin with postgresql://"),
            None if text.is_empty() => Ok(Vec::new()),
            None => Ok(vec![("dbname".into(), text.into())]),
        };
        parsed.and_then(Self::separate).map_err(|problem| {
            Failure::usage(format!(
                "the database's URL is malformed: {problem}. Pass \
                 postgresql://USER:PASSWORD@HOST:PORT/DATABASE?KEY=VALUE, and percent-encode \
                 special characters, such as %40 for @ and %2F for /. Or pass one argument such \
                 as \"host=HOST password='PASSWORD'\""
            ))
        })
    }

    fn separate(parameters: Vec<(String, Vec<u8>)>) -> Result<Self, &'static str> {
        let mut separated = Self::default();
        for (keyword, value) in parameters {
            let is_in = |keywords: &str| keywords.split(' ').any(|it| it == keyword);
            if is_in(SECRET_KEYWORDS) {
                separated.secrets.insert(keyword, value);
            } else if is_in(PUBLIC_KEYWORDS) {
                check_public(&keyword, &String::from_utf8_lossy(&value))?;
                separated.public.insert(keyword, value);
            } else {
                return Err("it has a keyword that libpq 18 does not know");
            }
        }
        Ok(separated)
    }

    /// The parameters without the secrets, as a list of `key='value'`.
    pub(super) fn public_list(&self) -> Vec<u8> {
        let mut list = Vec::new();
        for (keyword, value) in &self.public {
            list.extend(format!("{keyword}='").bytes());
            for &byte in value {
                list.extend(matches!(byte, b'\'' | b'\\').then_some(b'\\'));
                list.push(byte);
            }
            list.extend(b"' ");
        }
        list
    }
}

/// Whether the text looks like a connection string with a secret, or like a part of one.
pub(crate) fn may_contain_password(text: &str) -> bool {
    let text = text.to_lowercase();
    SECRET_KEYWORDS.split(' ').any(|keyword| text.contains(&format!("{keyword}=")))
        || text.split_once("://").is_some_and(|(_, rest)| has_colon_before_at_sign(rest))
}

fn has_colon_before_at_sign(text: &str) -> bool {
    text.rsplit_once('@').is_some_and(|(before, _)| before.contains(':'))
}

/// Refuses a value into which a typo has moved a password.
fn check_public(keyword: &str, value: &str) -> Result<(), &'static str> {
    let mut items = value.split(',').map(str::trim);
    match keyword {
        _ if may_contain_password(value) => Err(MISPLACED_PASSWORD),
        "port" if items.any(|port| !port.is_empty() && port.parse::<u16>().is_err()) => {
            Err("a port is not a number up to 65535")
        }
        "host" if items.any(|host| !host.starts_with(['/', '@']) && host.contains('@')) => {
            Err("a host contains @")
        }
        _ => Ok(()),
    }
}

/// Parses the part of a URL after its scheme.
fn parse_url(url: &str) -> Parsed {
    let (credentials, rest) = match url.split_once('@') {
        Some((credentials, rest)) if !credentials.contains('/') => (credentials, rest),
        _ => ("", url),
    };
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    // In `host?password=a@b` and `user:a/b@host`, libpq would take a part of the password for the
    // host or the database.
    if credentials.split_once('?').is_some_and(|(_, query)| may_contain_password(query))
        || rest.contains('@') && (credentials.contains(':') || has_colon_before_at_sign(rest))
    {
        return Err("it has an @ that does not end the user and the password");
    }
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) =
        servers.split(',').map(split_host_and_port).collect::<Result<_, _>>()?;
    let (hosts, ports) = (hosts.join(","), ports.join(","));
    let mut parameters = Vec::new();
    for (keyword, value) in [
        ("user", user),
        ("password", password),
        ("host", &hosts),
        ("port", &ports),
        ("dbname", database),
    ] {
        if !value.is_empty() {
            parameters.push((keyword.to_owned(), percent_decode(value)?));
        }
    }
    for parameter in query.split_terminator('&') {
        let (keyword, value) = parameter
            .split_once('=')
            .filter(|(_, value)| !value.contains('='))
            .ok_or("a parameter after the ? does not have exactly one =")?;
        let (keyword, value) = (percent_decode(keyword)?, percent_decode(value)?);
        parameters.push(match (&*keyword, &*value) {
            (b"ssl", b"true") => ("sslmode".into(), "require".into()),
            _ => (String::from_utf8_lossy(&keyword).into_owned(), value),
        });
    }
    Ok(parameters)
}

fn split_host_and_port(server: &str) -> Result<(&str, &str), &'static str> {
    let Some(bracketed) = server.strip_prefix('[') else {
        return Ok(server.split_once(':').unwrap_or((server, "")));
    };
    let split = bracketed.split_once("]:").or_else(|| Some((bracketed.strip_suffix(']')?, "")));
    split.filter(|(host, _)| !host.is_empty()).ok_or("an IPv6 address is not [ADDRESS]:PORT")
}

fn percent_decode(text: &str) -> Result<Vec<u8>, &'static str> {
    let mut parts = text.split('%');
    let mut decoded = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let digits = part.get(..2).filter(|it| it.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let byte = digits.and_then(|it| u8::from_str_radix(it, 16).ok()).filter(|&it| it != 0);
        decoded.push(byte.ok_or("a % is not followed by two hexadecimal digits above 00")?);
        decoded.extend(part[2..].bytes());
    }
    Ok(decoded)
}

/// Parses `key=value key = 'a value'`. A backslash escapes the next character of a value.
fn parse_list(list: &str) -> Parsed {
    let is_space = |it: char| matches!(it, ' ' | '\t'..='\r');
    let (mut parameters, mut rest) = (Vec::new(), list.trim_start_matches(is_space));
    while !rest.is_empty() {
        let (keyword, after) = rest.split_once('=').ok_or("a word is not followed by =")?;
        let after = after.trim_start_matches(is_space);
        let quoted = after.strip_prefix('\'');
        let (mut characters, mut value) = (quoted.unwrap_or(after).chars(), String::new());
        loop {
            match (characters.next(), quoted.is_some()) {
                (Some('\\'), _) => value.extend(characters.next()),
                (None, true) => return Err("a quote is not closed"),
                (None, false) | (Some('\''), true) => break,
                (Some(character), false) if is_space(character) => break,
                (Some(character), _) => value.push(character),
            }
        }
        parameters.push((keyword.trim_end_matches(is_space).to_owned(), value.into()));
        rest = characters.as_str().trim_start_matches(is_space);
    }
    Ok(parameters)
}
