//! The sections `[[issuer]]` of the access file: whose JSON Web Tokens the servers accept.

use std::path::PathBuf;

use leasehold_types::BadField;
use serde::Deserialize;

use crate::namespace::split_label;

/// A trusted issuer of tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issuer {
    /// The name in principals: `jwt:NAME:SUBJECT` and `group:NAME:GROUP`.
    pub name: String,
    /// The value that the claim `aud` must contain.
    pub audience: String,
    /// The claim that lists the subject's groups.
    pub groups_claim: String,
    /// Where the public keys come from.
    pub keys: KeySource,
}

/// The source of an issuer's public keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// The API server of the Kubernetes cluster in which this server runs.
    Kubernetes,
    /// An issuer with OpenID Connect discovery.
    Discovery {
        /// The issuer's URL.
        url: String,
        /// The CA of its certificate. `None` trusts the public CAs.
        ca: Option<PathBuf>,
    },
    /// A file with a JSON Web Key Set.
    File {
        /// The path of the file.
        path: PathBuf,
        /// The value of the claim `iss`.
        issuer: String,
    },
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawIssuer {
    name: String,
    audience: String,
    keys: String,
    issuer: Option<String>,
    ca: Option<PathBuf>,
    groups_claim: Option<String>,
}

impl RawIssuer {
    pub(crate) fn checked(self) -> Result<Issuer, BadField> {
        let Self { name, audience, keys, issuer, ca, groups_claim } = self;
        let bad = |field, got: &str, allowed| {
            Err(BadField::new(field, got, allowed).inside(&format!("issuer {name:?}")))
        };
        if split_label(&name).is_none_or(|(_, rest)| !rest.is_empty()) {
            return bad("name", "other text", "1 to 63 lower-case letters, digits and hyphens");
        }
        let groups_claim = groups_claim.unwrap_or_else(|| "groups".to_owned());
        let texts = [("audience", &audience), ("keys", &keys), ("groups_claim", &groups_claim)];
        for (field, text) in texts.into_iter().chain(issuer.iter().map(|it| ("issuer", it))) {
            if text.is_empty() || text.trim() != text {
                return bad(field, &format!("{text:?}"), "a text without spaces around it");
            }
        }
        let is_url = keys.starts_with("https://");
        if ca.is_some() && !is_url {
            return bad("ca", "a path", "nothing, unless `keys` is an https URL");
        }
        let keys = match issuer {
            _ if is_url
                && (keys.contains(['@', '?', '#']) || keys.trim_end_matches('/') == "https:")
                || keys.contains("/.well-known/") =>
            {
                return bad("keys", "another URL", "the issuer's URL, as in the claim `iss`");
            }
            None if is_url => KeySource::Discovery { url: keys, ca },
            None if keys == "kubernetes" => KeySource::Kubernetes,
            Some(_) if is_url || keys == "kubernetes" => {
                return bad("issuer", "a value", "nothing, because `keys` determines the issuer");
            }
            Some(issuer) if !keys.contains("://") => KeySource::File { path: keys.into(), issuer },
            _ => {
                let allowed = "\"kubernetes\", the https URL of an OIDC issuer, or the path of a \
                               JWKS file together with `issuer`";
                return bad("keys", "other text", allowed);
            }
        };
        Ok(Issuer { name, audience, groups_claim, keys })
    }
}
