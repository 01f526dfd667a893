//! The authenticated identity of a client.

use std::fmt;
use std::sync::Arc;

use leasehold_types::{BadField, Caller, PrincipalName, team_of};
use ring::digest::{SHA256, digest};
use rustls_pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::certificate::CertificateFields;
use crate::namespace::{Template, split_label};

/// A client's authenticated identity, prefixed with its source: `uri:spiffe://corp/billing/w7`,
/// `dns:worker-7` or `cn:worker` from a certificate, `bearer:ci` from a bearer token,
/// `jwt:ISSUER:SUBJECT` from the token of an issuer, or `anonymous`.
///
/// The source is part of the name. So a certificate with the common name `bearer:ci` is
/// `cn:bearer:ci`, and cannot impersonate a bearer token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal(Option<Arc<Identity>>);

#[derive(Debug, PartialEq, Eq)]
struct Identity {
    name: PrincipalName,
    caller: Caller,
    team: Caller,
    /// Each has the form `group:ISSUER:NAME`.
    groups: Vec<String>,
}

const ANONYMOUS: &str = "anonymous";
const SOURCES: [&str; 6] = ["uri:", "dns:", "cn:", "bearer:", "jwt:", GROUP];
const GROUP: &str = "group:";
const ALLOWED: &str = "\"anonymous\", or a name with its source, such as \
                       \"uri:spiffe://corp/w7\", \"dns:w7\", \"cn:w7\", \"bearer:ci\" or \
                       \"jwt:ISSUER:SUBJECT\"";

/// Why no principal can be derived from a certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadCertificate {
    /// The certificate cannot be read.
    #[error("the certificate cannot be read: {0}")]
    Unreadable(String),
    /// The certificate has no valid URI, DNS name or common name.
    #[error("the certificate has no valid URI, DNS name or common name")]
    Nameless,
    /// The name has invisible characters, or is too long.
    #[error("the name in the certificate is not allowed")]
    Name(#[from] BadField),
}

impl Principal {
    /// An unauthenticated client.
    pub const ANONYMOUS: Self = Self(None);

    /// The principal of a certificate: its first URI, else its first DNS name, else its common
    /// name. This function does not verify the certificate.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, BadCertificate> {
        let read = EndEntityCert::try_from(certificate)
            .map_err(|error| BadCertificate::Unreadable(error.to_string()))?;
        let uri = read.valid_uri_names().next().map(|name| format!("uri:{name}"));
        let dns = || read.valid_dns_names().next().map(|name| format!("dns:{name}"));
        let common_name =
            || Some(format!("cn:{}", CertificateFields::read(certificate)?.common_name?));
        let name = uri.or_else(dns).or_else(common_name).ok_or(BadCertificate::Nameless)?;
        Ok(Self::new(&name)?)
    }

    /// Parses a principal name as written in the access file, such as `cn:worker`.
    ///
    /// # Errors
    /// [`BadField`] if the name has no known source, is too long, or has invisible characters.
    pub fn new(name: &str) -> Result<Self, BadField> {
        Self::with_groups(name, Vec::new())
    }

    /// Like [`Self::new`], for a member of groups such as `group:corp:billing`.
    pub fn with_groups(name: &str, groups: Vec<String>) -> Result<Self, BadField> {
        if name == ANONYMOUS {
            return Ok(Self::ANONYMOUS);
        } else if name.starts_with(GROUP) {
            return Err(BadField::new("principal", "a group", ALLOWED));
        }
        check_source(name)?;
        let (caller, team) = (caller_of(name), caller_of(team_of(name).unwrap_or(name)));
        Ok(Self(Some(Arc::new(Identity { name: PrincipalName::new(name)?, caller, team, groups }))))
    }

    /// The full name, including a source prefix such as `dns:`.
    pub fn as_str(&self) -> &str {
        self.0.as_ref().map_or(ANONYMOUS, |named| named.name.as_str())
    }

    /// The name as stored in the replicated state.
    pub fn name(&self) -> PrincipalName {
        self.0.as_ref().map(|named| named.name.clone()).unwrap_or_default()
    }

    /// The numeric id of this principal, for the ownership of leases. `None` for anonymous clients.
    pub fn caller(&self) -> Option<Caller> {
        self.0.as_ref().map(|named| named.caller)
    }

    /// The id for limits and fair queues: that of [`team_of`], or else [`Self::caller`].
    pub fn team(&self) -> Option<Caller> {
        self.0.as_ref().map(|named| named.team)
    }
}

fn caller_of(name: &str) -> Caller {
    let hash = digest(&SHA256, name.as_bytes());
    let first = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    Caller::principal(u64::from_be_bytes(*first))
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

fn check_source(name: &str) -> Result<(), BadField> {
    let has_source =
        SOURCES.iter().any(|source| name.strip_prefix(source).is_some_and(|rest| !rest.is_empty()));
    match has_source {
        true => Ok(()),
        false => Err(BadField::new("principal", format!("{name:?}"), ALLOWED)),
    }
}

/// Matches one principal, or all principals with a given prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern(pub(crate) Template);

impl Pattern {
    /// Parses a pattern: a name with its source, which may end with `*`. `*` alone matches all
    /// authenticated clients. `group:ISSUER:NAME` matches the members of a group.
    pub fn new(text: &str) -> Result<Self, BadField> {
        if text != "*" && text != ANONYMOUS {
            check_source(text)?;
            PrincipalName::new(text)?;
            let name = text.split_once(':').unwrap_or_default().1;
            let is_list = |part: &str| check_source(part.trim_start()).is_ok();
            let bad = |allowed| Err(BadField::new("principal", format!("{text:?}"), allowed));
            // The name of a wildcard certificate begins with `*.`, and is matched literally.
            let inner = name.strip_prefix("*.").unwrap_or(name);
            if inner.strip_suffix('*').unwrap_or(inner).contains('*') {
                return bad("at most one `*`, at the end");
            } else if name.trim() != name {
                return bad("a name without spaces around it");
            } else if name.split([',', ';', ' ']).skip(1).any(is_list) {
                return bad("one principal; put each into quotes of its own");
            }
        }
        Template::of_principal(text).map(Self)
    }

    /// The pattern as it is written in a file.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Whether the pattern matches this principal.
    pub fn matches(&self, principal: &Principal) -> bool {
        self.labels(principal).next().is_some()
    }

    /// Whether the pattern matches a principal with this name, regardless of its groups. The
    /// empty name is anonymous.
    pub fn matches_name(&self, name: &str) -> bool {
        self.label(if name.is_empty() { ANONYMOUS } else { name }).is_some()
    }

    /// Whether the pattern is for the members of groups.
    pub fn is_group(&self) -> bool {
        self.as_str().starts_with(GROUP)
    }

    /// The name of the issuer whose tokens the pattern is for.
    pub(crate) fn issuer(&self) -> Option<&str> {
        let rest = ["jwt:", GROUP].iter().find_map(|it| self.as_str().strip_prefix(it))?;
        (rest != "*").then(|| rest.split_once(':').unwrap_or_default().0)
    }

    /// One item for each match: the value of `{namespace}`, or "" without that placeholder.
    pub(crate) fn labels<'a>(&self, principal: &'a Principal) -> impl Iterator<Item = &'a str> {
        let is_group = self.is_group();
        let groups = principal.0.iter().filter(move |_| is_group).flat_map(|it| &it.groups);
        let names = groups.map(String::as_str).chain((!is_group).then(|| principal.as_str()));
        names.filter_map(|name| self.label(name))
    }

    fn label<'a>(&self, name: &'a str) -> Option<&'a str> {
        let (pattern, (label, rest)) = match self.0.around() {
            Some((before, after)) => (after, split_label(name.strip_prefix(before)?)?),
            None => (self.as_str(), ("", name)),
        };
        let is_match = match pattern.strip_suffix('*') {
            Some(start) => name != ANONYMOUS && rest.starts_with(start),
            None => rest == pattern,
        };
        is_match.then_some(label)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    fn principal_from_names(
        common_name: Option<&str>,
        others: Vec<SanType>,
    ) -> Result<Principal, BadCertificate> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "corp");
        if let Some(name) = common_name {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        params.subject_alt_names = others;
        let key = KeyPair::generate().expect("a key");
        Principal::from_certificate(params.self_signed(&key).expect("a certificate").der())
    }

    fn uri(text: &str) -> SanType {
        SanType::URI(text.try_into().expect("ASCII"))
    }

    fn dns(text: &str) -> SanType {
        SanType::DnsName(text.try_into().expect("ASCII"))
    }

    #[test]
    fn a_certificate_principal_prefers_the_uri_then_the_dns_name_then_the_common_name() {
        let name = |found: Result<Principal, _>| found.expect("named").to_string();
        let all = vec![dns("w7.corp"), uri("spiffe://corp/w7"), uri("spiffe://corp/w8")];
        assert_eq!(name(principal_from_names(Some("w"), all)), "uri:spiffe://corp/w7");
        assert_eq!(name(principal_from_names(Some("w"), vec![dns("w7.corp")])), "dns:w7.corp");
        assert_eq!(name(principal_from_names(Some("w"), Vec::new())), "cn:w");
        assert_eq!(principal_from_names(None, Vec::new()), Err(BadCertificate::Nameless));
        let address = SanType::IpAddress("10.0.0.7".parse().expect("an address"));
        assert_eq!(name(principal_from_names(Some("w"), vec![address.clone()])), "cn:w");
        for wrong in ["bad name!", "*.corp"] {
            let names = vec![address.clone(), dns(wrong)];
            assert_eq!(
                principal_from_names(Some("operator"), names),
                Err(BadCertificate::Nameless),
                "{wrong}"
            );
        }
    }

    #[test]
    fn a_common_name_cannot_impersonate_a_bearer_or_anonymous_principal() {
        let forged = principal_from_names(Some("bearer:ci"), Vec::new()).expect("a name");
        assert_eq!(forged.as_str(), "cn:bearer:ci");
        let real = Principal::new("bearer:ci").expect("a name");
        assert_ne!(forged, real);
        assert_ne!(forged.caller(), real.caller());
        assert!(!Pattern::new("bearer:*").expect("a pattern").matches(&forged));
        assert_ne!(
            principal_from_names(Some("anonymous"), Vec::new()).expect("a name"),
            Principal::ANONYMOUS
        );
    }

    #[test]
    fn an_unprintable_name_is_refused() {
        for name in ["a\nb", "a\u{202E}b", &"x".repeat(600)] {
            let refused = principal_from_names(Some(name), Vec::new());
            assert!(matches!(refused, Err(BadCertificate::Name(_))), "{refused:?}");
        }
    }

    #[test]
    fn a_principal_name_without_a_valid_type_prefix_is_refused() {
        for bad in ["", "w7", "spiffe://corp/w7", "uri:", "user:w7"] {
            assert!(Principal::new(bad).is_err() && Pattern::new(bad).is_err(), "{bad}");
        }
        let wildcard = Pattern::new("dns:*.lease.corp").expect("a pattern");
        let matches = |name| wildcard.matches(&Principal::new(name).expect("a name"));
        assert!(matches("dns:*.lease.corp") && !matches("dns:a.lease.corp"));
        assert!(Pattern::new("dns:**").is_err());
    }

    #[test]
    fn the_wildcard_pattern_matches_every_authenticated_client() {
        let pattern = |text| Pattern::new(text).expect("a pattern");
        let principal = |text| Principal::new(text).expect("a name");
        assert!(pattern("*").matches(&principal("cn:w")));
        assert!(!pattern("*").matches(&Principal::ANONYMOUS));
        assert!(pattern("anonymous").matches(&Principal::ANONYMOUS));
        assert!(pattern("uri:spiffe://corp/*").matches(&principal("uri:spiffe://corp/w7")));
        assert!(!pattern("uri:spiffe://corp/*").matches(&principal("uri:spiffe://corporation/w7")));
        assert!(!pattern("dns:w7").matches(&principal("dns:w77")));
    }

    #[test]
    fn malformed_der_fails_without_a_panic() {
        let key = KeyPair::generate().expect("a key");
        let whole = CertificateParams::default().self_signed(&key).expect("a certificate");
        assert!(Principal::from_certificate(whole.der()).is_ok());
        for end in 0..whole.der().len() {
            let part = CertificateDer::from(&whole.der()[..end]);
            assert!(Principal::from_certificate(&part).is_err(), "{end}");
            assert!(CertificateFields::read(&part).is_none(), "{end}");
        }
    }

    #[test]
    fn a_malformed_subject_alt_name_does_not_fall_back_to_the_common_name() {
        let key = KeyPair::generate().expect("a key");
        // A DNS name and a URI that are not UTF-8, and a DNS name that is truncated.
        for name in [[0x82, 1, 0xFF], [0x86, 1, 0xFF], [0x82, 9, b'w']] {
            let names = [&[0x30, 3], &name[..]].concat();
            let mut params = CertificateParams::default();
            params
                .custom_extensions
                .push(rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 17], names));
            let certificate = params.self_signed(&key).expect("a certificate");
            assert_eq!(
                Principal::from_certificate(certificate.der()),
                Err(BadCertificate::Nameless),
                "{name:?}"
            );
        }
    }
}
