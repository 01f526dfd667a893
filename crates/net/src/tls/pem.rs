//! Reads a PEM file whole, or refuses it.
//!
//! A PEM parser skips each line that it does not recognise. So after a byte order mark or a missing
//! newline, it would silently lose a certificate. Here it gets one block at a time, and must return
//! that block.

use leasehold_types::trim_input;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::tls::certificates::provider;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const CERTIFICATE: &str = "CERTIFICATE";
const KEYS: [&str; 3] = ["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"];
/// `openssl ecparam -genkey` writes this block before the key.
const PARAMETERS: &str = "EC PARAMETERS";

/// Why a PEM file cannot be used. No error has the parser's message, because that can quote a key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadPem {
    /// The file has a NUL byte.
    #[error("it is binary or UTF-16, at least in part; save it as PEM in UTF-8")]
    NotText,
    /// A block lacks its first or last line, or its content is malformed.
    #[error("a PEM block in it is incomplete or damaged; copy it again, with its line breaks")]
    Damaged,
    /// A block is neither a certificate nor a private key.
    #[error("it has a PEM block {0}; keep only CERTIFICATE and PRIVATE KEY, or convert that block")]
    Label(String),
    /// The key needs a passphrase.
    #[error("the private key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW`")]
    Encrypted,
    /// There is no block with this label.
    #[error("it has no PEM block {BEGIN}{0}-----")]
    Missing(&'static str),
    /// The TLS library cannot sign with the key.
    #[error(
        "the private key is not supported; use RSA with 2048 bits or more, P-256, P-384 or \
         Ed25519, as `openssl genpkey` writes them"
    )]
    UnsupportedKey,
    /// The file of a key has several.
    #[error("it has several keys; keep one private key, the one of the certificate")]
    SeveralKeys,
}

/// The certificates in a PEM file. It may also have private keys.
///
/// # Errors
/// [`BadPem`] if there is no certificate, or any part of the file cannot be read.
pub fn certificates_from_pem(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, BadPem> {
    Some(read(file)?.0).filter(|all| !all.is_empty()).ok_or(BadPem::Missing(CERTIFICATE))
}

/// The private key in a PEM file. It may also have certificates.
///
/// # Errors
/// [`BadPem`] unless there is exactly one key, or if any part of the file cannot be read.
pub fn key_from_pem(file: &[u8]) -> Result<PrivateKeyDer<'static>, BadPem> {
    let mut keys = read(file)?.1;
    let key = keys.pop().ok_or(BadPem::Missing(KEYS[0]))?;
    if !keys.is_empty() {
        return Err(BadPem::SeveralKeys);
    }
    let signer = provider().key_provider.load_private_key(key.clone_key());
    signer.map(|_| key).map_err(|_| BadPem::UnsupportedKey)
}

fn read(
    file: &[u8],
) -> Result<(Vec<CertificateDer<'static>>, Vec<PrivateKeyDer<'static>>), BadPem> {
    if file.contains(&0) {
        return Err(BadPem::NotText);
    }
    // Only comments can have other bytes than ASCII.
    let text = String::from_utf8_lossy(file);
    let count = |marker: &str| text.matches(marker).count();
    // A word processor replaces the dashes of both lines.
    if count(BEGIN) != count(END) || count("END CERTIFICATE") != count("-----END CERTIFICATE") {
        return Err(BadPem::Damaged);
    }
    let (mut certificates, mut keys) = (Vec::new(), Vec::new());
    for rest in text.split(BEGIN).skip(1) {
        let lines = Vec::from_iter(rest.split(['\n', '\r']).map(trim_input));
        let block = format!("{BEGIN}{}", lines.join("\n"));
        match lines[0].strip_suffix("-----").filter(|it| is_label(it)).ok_or(BadPem::Damaged)? {
            "ENCRYPTED PRIVATE KEY" => return Err(BadPem::Encrypted),
            _ if lines.contains(&"Proc-Type: 4,ENCRYPTED") => return Err(BadPem::Encrypted),
            CERTIFICATE => certificates.push(certificate(&block)?),
            label if KEYS.contains(&label) => keys.push(parse(&block)?),
            PARAMETERS => {}
            label => return Err(BadPem::Label(label.to_owned())),
        }
    }
    Ok((certificates, keys))
}

fn is_label(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b' ' | b'#'))
}

fn parse<T: PemObject>(block: &str) -> Result<T, BadPem> {
    T::from_pem_slice(block.as_bytes()).map_err(|_: pem::Error| BadPem::Damaged)
}

/// Also parses the DER, because rustls would send a damaged intermediate certificate as it is.
fn certificate(block: &str) -> Result<CertificateDer<'static>, BadPem> {
    let der = parse(block)?;
    match webpki::anchor_from_trusted_cert(&der) {
        Err(webpki::Error::BadDer | webpki::Error::TrailingData(_)) => Err(BadPem::Damaged),
        _ => Ok(der),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    /// Deletes, doubles or replaces each byte and each line of a bundle.
    #[test]
    fn no_damage_to_a_bundle_silently_removes_a_certificate() {
        let key = KeyPair::generate().unwrap();
        let one = || CertificateParams::default().self_signed(&key).unwrap().pem();
        let bundle = [one(), one(), one()].concat();
        let lines = bundle
            .split_inclusive('\n')
            .scan(0, |start, line| Some(std::mem::replace(start, *start + line.len())..*start));
        let (mut whole, mut refused) = (0, 0);
        for part in lines.chain((0..bundle.len()).map(|at| at..at + 1)) {
            for new in ["", &bundle[part.clone()].repeat(2), "\u{FEFF}", "\n ", "\u{2014}", "\0"] {
                let mut damaged = bundle.clone();
                damaged.replace_range(part.clone(), new);
                match certificates_from_pem(damaged.as_bytes()) {
                    Ok(all) if all.len() == 3 => whole += 1,
                    Ok(_) => panic!("read in part: {damaged}"),
                    Err(_) => refused += 1,
                }
            }
        }
        assert!(whole > 0 && refused > 0, "{whole} and {refused}");
    }
}
