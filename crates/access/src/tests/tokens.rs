//! The verification of tokens. The system tests cover RS256, with real issuers.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};

use crate::{BadJwt, Issuer, Jwt, KeySet, KeySource, Pattern, VerifiedJwt};

const NOW: u64 = 1_800_000_000;

fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

struct Signer(EcdsaKeyPair);

impl Signer {
    fn new() -> Self {
        let key = EcdsaKeyPair::generate_pkcs8(&ES256, &SystemRandom::new()).unwrap();
        Self(EcdsaKeyPair::from_pkcs8(&ES256, key.as_ref(), &SystemRandom::new()).unwrap())
    }

    fn jwk(&self) -> Value {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": "1", "x": base64(x), "y": base64(y)})
    }

    /// A valid token, with these changes. Null removes a field.
    fn token(&self, header: Value, claims: Value) -> String {
        let valid_header = json!({"alg": "ES256", "kid": "1"});
        let valid_claims =
            json!({"iss": "us", "aud": "lh", "sub": "ann", "iat": NOW, "exp": NOW + 60});
        let signed = [(valid_header, header), (valid_claims, claims)].map(|(mut part, changes)| {
            let fields = part.as_object_mut().unwrap();
            fields.extend(changes.as_object().unwrap().clone());
            fields.retain(|_, value| !value.is_null());
            base64(part.to_string())
        });
        let signed = signed.join(".");
        format!(
            "{signed}.{}",
            base64(self.0.sign(&SystemRandom::new(), signed.as_bytes()).unwrap())
        )
    }

    fn verify(&self, token: &str) -> Result<VerifiedJwt, BadJwt> {
        let [name, audience, groups_claim] = ["corp", "lh", "groups"].map(str::to_owned);
        let issuer = Issuer { name, audience, groups_claim, keys: KeySource::Kubernetes };
        let keys = json!({"keys": [{"kty": "OKP"}, self.jwk()]}).to_string();
        let jwt = Jwt::parse(token.as_bytes()).ok_or(BadJwt::Invalid("malformed".into()))?;
        jwt.verify(&issuer, &KeySet::read("us".into(), &keys).unwrap(), NOW * 1_000)
    }
}

#[test]
fn a_valid_token_names_its_subject_its_groups_and_its_expiry() {
    let signer = Signer::new();
    for (header, claims) in [
        (json!({}), json!({"groups": ["a", 7, "b"]})),
        (json!({"kid": null}), json!({"groups": "b", "aud": ["other", "lh"], "iat": null})),
        (json!({}), json!({"groups": ["b"], "nbf": NOW + 60, "iat": NOW + 60 - 86_400})),
    ] {
        let verified = signer.verify(&signer.token(header, claims)).unwrap();
        assert_eq!(verified.principal.as_str(), "jwt:corp:ann");
        assert_eq!(verified.expires_ms, (NOW + 60) * 1_000);
        assert!(Pattern::new("group:corp:b").unwrap().matches(&verified.principal));
    }
}

#[test]
fn a_token_with_a_wrong_or_missing_field_is_refused_with_the_cause() {
    let signer = Signer::new();
    for (header, claims, cause) in [
        (json!({"alg": "none"}), json!({}), "not signed"),
        (json!({"alg": "HS256"}), json!({}), "not signed"),
        (json!({"alg": "RS256"}), json!({}), "signature is wrong"),
        (json!({"crit": ["b64"]}), json!({}), "critical"),
        (json!({"kid": "2"}), json!({}), "has not published"),
        (json!({}), json!({"iss": "them"}), "another issuer"),
        (json!({}), json!({"iss": null}), "another issuer"),
        (json!({}), json!({"aud": ["lh2"]}), "audience"),
        (json!({}), json!({"aud": null}), "audience"),
        (json!({}), json!({"sub": ""}), "`sub`"),
        (json!({}), json!({"sub": "a\nb"}), "invisible"),
        (json!({}), json!({"exp": null}), "`exp`"),
        (json!({}), json!({"exp": "never"}), "not a number"),
        (json!({}), json!({"exp": NOW + 87_000}), "24 h"),
        (json!({}), json!({"exp": NOW + 87_000, "iat": null}), "24 h"),
        (json!({}), json!({"iat": NOW - 87_000}), "24 h"),
        (json!({}), json!({"nbf": NOW + 61}), "not valid yet"),
        (json!({}), json!({"iat": NOW + 900_000, "exp": NOW + 900_060}), "not valid yet"),
    ] {
        let error = signer.verify(&signer.token(header.clone(), claims.clone())).unwrap_err();
        assert!(error.to_string().contains(cause), "{header} {claims}: {error}");
    }
}

#[test]
fn a_token_is_refused_with_another_signer_or_with_any_changed_character() {
    let (signer, forger) = (Signer::new(), Signer::new());
    assert!(signer.verify(&forger.token(json!({"jwk": forger.jwk()}), json!({}))).is_err());
    let token = signer.token(json!({}), json!({}));
    for at in 0..token.len() {
        let other = if &token[at..=at] == "A" { "B" } else { "A" };
        assert!(signer.verify(&[&token[..at], other, &token[at + 1..]].concat()).is_err(), "{at}");
        assert!(signer.verify(&token[..at]).is_err(), "{at}");
    }
}

#[test]
fn a_key_set_has_only_keys_for_signatures_and_its_errors_quote_nothing() {
    let mut for_encryption = Signer::new().jwk();
    for_encryption["use"] = "enc".into();
    let short = json!({"kty": "RSA", "n": base64([255; 128]), "e": "AQAB"});
    let keys = json!({"keys": [for_encryption, short, {"kty": "oct", "k": "secret"}]});
    assert_eq!(KeySet::read("us".into(), &keys.to_string()).unwrap().keys, []);
    for text in ["<html>", "{}", r#"{"keys": "secret"}"#] {
        assert!(!KeySet::read("us".into(), text).unwrap_err().to_string().contains("secret"));
    }
}
