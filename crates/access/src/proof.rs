//! Grant proofs: HMACs that show that the cluster issued a token. Fencing stops stale clients, but
//! not malicious ones: a client with the permission to write could present the token 2^64-1 and
//! block every later holder. A store that has the keys accepts only tokens with a proof.

use leasehold_types::{BadField, GrantProof, from_hex};
use ring::digest::{SHA256, digest};
use ring::hmac;
use subtle::ConstantTimeEq;

/// The fields of a grant that a proof signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant<'a> {
    /// The cluster that granted the lease.
    pub cluster_id: &'a str,
    /// The name that stores fence: a resource name, or a slot name such as `pool#3`.
    pub resource: &'a str,
    /// The token of the lease.
    pub token: u64,
    /// Whether the lease is shared. A shared lease allows only reads.
    pub is_shared: bool,
}

/// The HMAC keys for proofs. The first key signs, and all keys verify. So keys can be rotated
/// without refusing a valid proof.
#[derive(Debug)]
pub struct GrantKeys(Vec<(KeyId, hmac::Key)>);

type KeyId = [u8; 4];

/// The key file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum BadGrantKeys {
    /// A line is not a valid key.
    #[error(transparent)]
    Line(#[from] BadField),
    /// There is no key.
    #[error("the file has no key; generate one with `openssl rand -hex 32`")]
    Empty,
}

impl GrantKeys {
    /// Parses a key file: one key of 64 hexadecimal digits per line. Empty lines and lines that
    /// begin with `#` are skipped.
    ///
    /// # Errors
    /// [`BadGrantKeys`], which never contains a key.
    pub fn read(file: &[u8]) -> Result<Self, BadGrantKeys> {
        let lines = file.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).zip(1..);
        let lines = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with(b"#"));
        let keys = lines.map(|(line, number)| {
            let secret = std::str::from_utf8(line).ok().and_then(from_hex);
            let secret: [u8; 32] = secret.ok_or_else(|| {
                let allowed = "64 hexadecimal digits, as `openssl rand -hex 32` prints them";
                BadField::new(format!("line {number}"), format!("{} bytes", line.len()), allowed)
            })?;
            let hash = digest(&SHA256, &secret);
            let id = *hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
            Ok::<_, BadField>((id, hmac::Key::new(hmac::HMAC_SHA256, &secret)))
        });
        let keys: Vec<_> = keys.collect::<Result<_, _>>()?;
        if keys.is_empty() { Err(BadGrantKeys::Empty) } else { Ok(Self(keys)) }
    }

    /// The key ids in hexadecimal. They are not secret, because every proof contains its key id.
    pub fn ids(&self) -> Vec<String> {
        self.0.iter().map(|(id, _)| format!("{:08x}", u32::from_be_bytes(*id))).collect()
    }

    /// Signs a grant with the first key.
    pub fn prove(&self, grant: &Grant<'_>) -> GrantProof {
        let (id, key) = &self.0[0];
        proof(*id, key, grant)
    }

    /// Whether `presented` is a valid proof of this grant under any of the keys.
    pub fn confirm(&self, grant: &Grant<'_>, presented: &GrantProof) -> bool {
        let (id, _) = presented.as_bytes().split_at(size_of::<KeyId>());
        let mut known = self.0.iter().filter(|(own, _)| own == id);
        // Compares in constant time, so that an attacker cannot guess a proof byte by byte.
        known.any(|(id, key)| proof(*id, key, grant).as_bytes().ct_eq(presented.as_bytes()).into())
    }
}

/// The key's id, and 16 bytes of the HMAC over the fields. Each string is length-prefixed, so the
/// encoding is unambiguous.
fn proof(id: KeyId, key: &hmac::Key, grant: &Grant<'_>) -> GrantProof {
    let Grant { cluster_id, resource, token, is_shared } = grant;
    let mut context = hmac::Context::with_key(key);
    // A slot is fenced under its own name, so it counts as exclusive.
    let kind = if *is_shared { "shared" } else { "exclusive" };
    for text in ["leasehold grant 1", cluster_id, resource, kind] {
        context.update(&(text.len() as u64).to_be_bytes());
        context.update(text.as_bytes());
    }
    context.update(&token.to_be_bytes());
    let tag = context.sign();
    let mut bytes = [0; GrantProof::BYTES];
    let (id_part, tag_part) = bytes.split_at_mut(id.len());
    id_part.copy_from_slice(&id);
    tag_part.copy_from_slice(&tag.as_ref()[..tag_part.len()]);
    GrantProof::from_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRANT: Grant<'_> =
        Grant { cluster_id: "prod-1", resource: "jobs/nightly", token: 7, is_shared: false };

    fn keys(digits: &[&str]) -> GrantKeys {
        let lines: Vec<String> = digits.iter().map(|digit| digit.repeat(64)).collect();
        GrantKeys::read(lines.join("\n").as_bytes()).expect("keys")
    }

    #[test]
    fn a_proof_is_valid_for_exactly_one_grant() {
        let keys = keys(&["a"]);
        let proof = keys.prove(&GRANT);
        assert!(keys.confirm(&GRANT, &proof));
        // Nodes and stores of different versions must agree on these bytes.
        assert_eq!(proof.to_string(), "e0e77a50415ec0afdba3e4807f1399efa221de9b");
        for other in [
            Grant { token: u64::MAX, ..GRANT },
            Grant { token: 6, ..GRANT },
            Grant { is_shared: true, ..GRANT },
            Grant { resource: "jobs/nightl", ..GRANT },
            Grant { cluster_id: "prod-2", ..GRANT },
            Grant { cluster_id: "prod-1j", resource: "obs/nightly", ..GRANT },
        ] {
            assert!(!keys.confirm(&other, &proof), "{other:?}");
        }
        for at in 0..GrantProof::BYTES {
            let mut bytes = *proof.as_bytes();
            bytes[at] ^= 1;
            assert!(!keys.confirm(&GRANT, &GrantProof::from_bytes(bytes)), "byte {at}");
        }
    }

    #[test]
    fn proofs_stay_valid_during_a_key_rotation() {
        let (old, both, swapped, new) =
            (keys(&["a"]), keys(&["a", "b"]), keys(&["b", "a"]), keys(&["b"]));
        let steps =
            [(&old, &old), (&old, &both), (&both, &both), (&both, &swapped), (&swapped, &both)];
        for (node, store) in
            steps.into_iter().chain([(&swapped, &swapped), (&swapped, &new), (&new, &new)])
        {
            assert!(store.confirm(&GRANT, &node.prove(&GRANT)));
        }
        assert!(!new.confirm(&GRANT, &old.prove(&GRANT)));
    }

    #[test]
    fn the_error_for_an_invalid_key_file_does_not_leak_the_key() {
        let secret = "c0ffee".repeat(10);
        let error =
            GrantKeys::read(format!("# keys\n\n{secret}").as_bytes()).expect_err("too short");
        assert!(
            error.to_string().contains("line 3") && !error.to_string().contains("c0ffee"),
            "{error}"
        );
        assert!(matches!(GrantKeys::read(b"# none\n"), Err(BadGrantKeys::Empty)));
    }
}
