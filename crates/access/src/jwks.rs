//! The public keys of an issuer, from a JSON Web Key Set (RFC 7517).

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde::Deserialize;
use serde_json::Value;

/// Bounds the work for a token without a key id, which is checked against every key.
const KEYS_MAX: usize = 256;
const RSA_BYTES_MIN: usize = 256;

/// The keys of one issuer.
#[derive(Debug, PartialEq, Eq)]
pub struct KeySet {
    /// The value of the claim `iss` in the issuer's tokens.
    pub issuer: String,
    /// The keys that can verify a signature.
    pub keys: Vec<Key>,
}

/// A public key for RS256 or ES256.
#[derive(Debug, PartialEq, Eq)]
pub struct Key {
    pub(crate) id: Option<String>,
    material: Material,
}

#[derive(Debug, PartialEq, Eq)]
enum Material {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An uncompressed point.
    P256(Vec<u8>),
}

/// A key set cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadKeySet {
    /// The parser's message is omitted, because it could quote a private key.
    #[error("it is not a JSON Web Key Set, which is an object with the list \"keys\"")]
    Form,
    /// There are too many keys.
    #[error("it has more than {KEYS_MAX} keys")]
    TooLarge,
}

impl KeySet {
    /// Reads a key set. It skips the keys for other algorithms and purposes, as the RFC demands.
    pub fn read(issuer: String, json: &str) -> Result<Self, BadKeySet> {
        #[derive(Deserialize)]
        struct Raw {
            keys: Vec<Value>,
        }
        let raw: Raw =
            serde_json::from_str(leasehold_types::trim_input(json)).map_err(|_| BadKeySet::Form)?;
        let keys = Vec::from_iter(raw.keys.iter().filter_map(Key::read));
        match keys.len() {
            ..=KEYS_MAX => Ok(Self { issuer, keys }),
            _ => Err(BadKeySet::TooLarge),
        }
    }
}

impl Key {
    fn read(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk[name].as_str();
        let bytes = |name| BASE64_URL_SAFE_NO_PAD.decode(text(name)?.trim_end_matches('=')).ok();
        // Some issuers write a leading zero, which ring refuses.
        let number =
            |name| Some(Vec::from_iter(bytes(name)?.into_iter().skip_while(|it| *it == 0)));
        let material = match (text("kty")?, text("crv")) {
            ("RSA", _) => Material::Rsa {
                n: number("n").filter(|n| n.len() >= RSA_BYTES_MIN)?,
                e: number("e")?,
            },
            ("EC", Some("P-256")) => Material::P256([vec![4], bytes("x")?, bytes("y")?].concat()),
            _ => return None,
        };
        let key = Self { id: text("kid").map(str::to_owned), material };
        let is_for_signatures = text("use").is_none_or(|it| it == "sig");
        (is_for_signatures && text("alg").is_none_or(|it| it == key.algorithm())).then_some(key)
    }

    /// The key's type determines its algorithm, so a token cannot choose another one.
    pub(crate) const fn algorithm(&self) -> &'static str {
        match self.material {
            Material::Rsa { .. } => "RS256",
            Material::P256(_) => "ES256",
        }
    }

    pub(crate) fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let verified = match &self.material {
            Material::Rsa { n, e } => RsaPublicKeyComponents { n, e }.verify(
                &RSA_PKCS1_2048_8192_SHA256,
                message,
                signature,
            ),
            Material::P256(point) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(message, signature)
            }
        };
        verified.is_ok()
    }
}
