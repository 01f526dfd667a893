//! Verifies JSON Web Tokens (RFC 7519). A token's own keys and addresses are never used.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::issuer::Issuer;
use crate::jwks::KeySet;
use crate::principal::Principal;

/// The longest lifetime of a token, because nothing can revoke it.
const LIFETIME_MAX_SECONDS: f64 = 86_400.0;
/// How far the issuer's clock may be ahead.
const LEEWAY_SECONDS: f64 = 60.0;

/// Why a token is not accepted. No message quotes the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadJwt {
    /// The token will never be accepted.
    #[error("{0}")]
    Invalid(String),
    /// The issuer may have added a key since the last fetch.
    #[error("it is signed with a key that the issuer {0} has not published")]
    UnknownKey(String),
    /// The server's clock may be slow.
    #[error("it is not valid yet; check the clocks of the issuer and the server")]
    Early,
}

fn invalid<T>(why: impl Into<String>) -> Result<T, BadJwt> {
    Err(BadJwt::Invalid(why.into()))
}

/// A parsed token, which is not verified yet.
#[derive(Debug)]
pub struct Jwt<'a> {
    header: Map<String, Value>,
    claims: Map<String, Value>,
    signed: &'a [u8],
    signature: Vec<u8>,
}

/// What a valid signature proves. The token may have expired.
#[derive(Debug)]
pub struct VerifiedJwt {
    /// `jwt:ISSUER:SUBJECT`, with the subject's groups.
    pub principal: Principal,
    /// When the token expires, in Unix milliseconds.
    pub expires_ms: u64,
    /// The position of the signing key in its set.
    pub key: usize,
}

fn decode_json<T: DeserializeOwned>(part: &[u8]) -> Option<T> {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// The texts of a claim that is a string or a list.
fn texts_of(claim: Option<&Value>) -> impl Iterator<Item = &str> {
    let items = claim.map(|it| it.as_array().map_or(std::slice::from_ref(it), Vec::as_slice));
    items.into_iter().flatten().filter_map(Value::as_str)
}

impl<'a> Jwt<'a> {
    /// `None` if the token does not have the form of a JWT.
    pub fn parse(token: &'a [u8]) -> Option<Self> {
        let mut parts = token.splitn(3, |byte| *byte == b'.');
        let (header, claims, signature) = (parts.next()?, parts.next()?, parts.next()?);
        Some(Self {
            signed: &token[..header.len() + 1 + claims.len()],
            header: decode_json(header)?,
            claims: decode_json(claims)?,
            signature: BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?,
        })
    }

    /// The claim `iss`.
    pub fn issuer(&self) -> Option<&str> {
        self.claims.get("iss")?.as_str()
    }

    /// Makes the checks that need no key.
    pub fn check_form(&self, issuer: &Issuer, now_ms: u64) -> Result<(), BadJwt> {
        let algorithm = self.header.get("alg").and_then(Value::as_str);
        if !matches!(algorithm, Some("RS256" | "ES256")) || self.signature.is_empty() {
            return invalid("it is not signed with RS256 or ES256");
        } else if self.header.contains_key("crit") {
            return invalid("its header has critical extensions");
        } else if !texts_of(self.claims.get("aud")).any(|it| it == issuer.audience) {
            return invalid(format!("its audience is not {:?}", issuer.audience));
        }
        let Some(expires) = self.time("exp")? else { return invalid("it has no claim `exp`") };
        let began = self.time("iat")?.or(self.time("nbf")?).unwrap_or(now_ms as f64 / 1e3);
        if expires - began > LIFETIME_MAX_SECONDS + LEEWAY_SECONDS {
            return invalid("it is valid for more than 24 h; ask for a shorter lifetime");
        }
        Ok(())
    }

    /// Checks the token against an issuer and its keys.
    pub fn verify(
        &self,
        issuer: &Issuer,
        keys: &KeySet,
        now_ms: u64,
    ) -> Result<VerifiedJwt, BadJwt> {
        if self.issuer() != Some(&keys.issuer) {
            return invalid("it is from another issuer");
        }
        self.check_form(issuer, now_ms)?;
        let key = self.find_key(issuer, keys)?;
        let latest = now_ms as f64 / 1e3 + LEEWAY_SECONDS;
        if [self.time("nbf")?, self.time("iat")?].into_iter().flatten().any(|it| it > latest) {
            return Err(BadJwt::Early);
        }
        let subject = self.claims.get("sub").and_then(Value::as_str).filter(|it| !it.is_empty());
        let Some(subject) = subject else { return invalid("it has no claim `sub`") };
        let groups = texts_of(self.claims.get(&issuer.groups_claim));
        let groups = groups.map(|group| format!("group:{}:{group}", issuer.name)).collect();
        let Ok(principal) =
            Principal::with_groups(&format!("jwt:{}:{subject}", issuer.name), groups)
        else {
            return invalid("its subject is too long, or has invisible characters");
        };
        let expires_ms = (self.time("exp")?.unwrap_or(0.0) * 1e3) as u64;
        Ok(VerifiedJwt { principal, expires_ms, key })
    }

    fn find_key(&self, issuer: &Issuer, keys: &KeySet) -> Result<usize, BadJwt> {
        let text = |name| self.header.get(name).and_then(Value::as_str);
        let (id, mut is_named) = (text("kid"), false);
        for (position, key) in keys.keys.iter().enumerate() {
            let has_id = id.is_some() && key.id.as_deref() == id;
            if (has_id || id.is_none() || key.id.is_none())
                && text("alg") == Some(key.algorithm())
                && key.has_signed(self.signed, &self.signature)
            {
                return Ok(position);
            }
            is_named |= has_id;
        }
        match is_named {
            true => invalid("its signature is wrong"),
            false => Err(BadJwt::UnknownKey(issuer.name.clone())),
        }
    }

    fn time(&self, claim: &str) -> Result<Option<f64>, BadJwt> {
        match self.claims.get(claim).map(Value::as_f64) {
            Some(None) => invalid(format!("its claim `{claim}` is not a number")),
            seconds => Ok(seconds.flatten()),
        }
    }
}
