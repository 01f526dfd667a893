//! Generates certificates for trying out TLS: two CAs, one for clients and servers and one for the
//! members of a cluster.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use leasehold_clock::wall_clock_time;
use leasehold_net::{CertificatesInUse, certificates_from_pem, key_from_pem};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls_pki_types::{CertificateDer, ServerName};
use time::{Duration, OffsetDateTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::exit::Failure;

/// How long the certificates of `leasehold certs` are valid.
pub(crate) const YEAR: Duration = Duration::days(365);
/// How long a CA is valid. It must outlive the certificates that it signs.
pub(crate) const DECADE: Duration = Duration::days(3_650);
/// Certificates are backdated by this much, to tolerate clock skew.
const TOLERANCE: Duration = Duration::hours(1);

/// The names at which a server on this machine is always reached.
const LOCAL: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Creates the missing certificates in `directory`, and returns the new files. Never changes a file
/// that exists, and does not leave new files behind on failure.
///
/// The certificates are `ca`, `server` and one for each client, and `peer-ca` and `peer` for the
/// members. Each has a file `.pem` and a private key `.key`. If `hosts` is empty, existing `server`
/// and `peer` certificates are not checked.
pub(crate) fn generate(
    directory: &Path,
    hosts: &[String],
    clients: &[String],
    valid_for: Duration,
) -> Result<Vec<PathBuf>, Failure> {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let mut plan = Plan { directory, valid_for, files: Vec::new() };
    let only_clients = hosts.is_empty() && plan.has_file("server.pem") && plan.has_file("peer.pem");
    let mut hosts: Vec<String> = hosts.to_vec();
    hosts.extend(LOCAL.map(str::to_owned));
    hosts.sort();
    hosts.dedup();
    let mut leaves: Vec<Leaf<'_>> =
        clients.iter().map(|name| Leaf { name, hosts: &[], usages: &[ClientAuth] }).collect();
    if !only_clients {
        leaves.push(Leaf { name: "server", hosts: &hosts, usages: &[ServerAuth] });
        let peer = Leaf { name: "peer", hosts: &hosts, usages: &[ServerAuth, ClientAuth] };
        plan.add("peer-ca", &[peer])?;
    }
    plan.add("ca", &leaves)?;
    plan.write()
}

/// A certificate that a CA signs.
struct Leaf<'a> {
    name: &'a str,
    hosts: &'a [String],
    usages: &'a [ExtendedKeyUsagePurpose],
}

/// The new files with their content. All are generated in memory first, so that an error leaves no
/// files behind.
struct Plan<'a> {
    directory: &'a Path,
    valid_for: Duration,
    files: Vec<(PathBuf, String)>,
}

impl Plan<'_> {
    fn has_file(&self, file: &str) -> bool {
        self.directory.join(file).exists()
    }

    /// Whether a certificate and its key exist. Fails if only one of them does.
    fn has_pair(&self, name: &str) -> Result<bool, Failure> {
        let (pem, key) = (format!("{name}.pem"), format!("{name}.key"));
        let (found, missing) = match (self.has_file(&pem), self.has_file(&key)) {
            (true, false) => (pem, key),
            (false, true) => (key, pem),
            (both, _) => return Ok(both),
        };
        Err(self.incomplete_pair_error(&found, &missing))
    }

    fn incomplete_pair_error(&self, found: &str, missing: &str) -> Failure {
        Failure::usage(format!(
            "{} has {found}, but not {missing}; put {missing} back, or use an empty directory for \
             a new set",
            self.directory.display()
        ))
    }

    fn add_pair(&mut self, name: &str, certificate: &Certificate, key: &KeyPair) {
        self.files.push((self.directory.join(format!("{name}.key")), key.serialize_pem()));
        self.files.push((self.directory.join(format!("{name}.pem")), certificate.pem()));
    }

    /// Adds the missing leaf certificates of a CA, and checks the others.
    fn add(&mut self, ca: &str, leaves: &[Leaf<'_>]) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for leaf in leaves {
            match self.has_pair(leaf.name)? {
                true => check_hosts(&self.directory.join(format!("{}.pem", leaf.name)), leaf)?,
                false => missing.push(leaf),
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let issuer = self.load_or_create_ca(ca)?;
        for leaf in missing {
            let mut params = params(leaf.name, leaf.hosts, self.valid_for)?;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = leaf.usages.to_vec();
            let key = KeyPair::generate().map_err(Failure::from_error)?;
            let certificate = params.signed_by(&key, &issuer).map_err(Failure::from_error)?;
            self.check_issuer(ca, leaf, &certificate)?;
            self.add_pair(leaf.name, &certificate, &key);
        }
        Ok(())
    }

    /// Refuses a certificate that the existing file of its CA does not verify.
    fn check_issuer(&self, ca: &str, leaf: &Leaf<'_>, new: &Certificate) -> Result<(), Failure> {
        if !self.has_pair(ca)? {
            return Ok(());
        }
        let file = self.directory.join(format!("{ca}.pem"));
        let ca = Some((file.clone(), read_certificates(&file)?));
        let chain = Some((leaf.name.into(), vec![new.der().clone()]));
        let usage = match leaf.usages[0] {
            ExtendedKeyUsagePurpose::ServerAuth => KeyUsage::server_auth(),
            _ => KeyUsage::client_auth(),
        };
        CertificatesInUse { chain, ca }.verify(usage).map_err(|_| {
            Failure::usage(format!(
                "{} and its key are not a CA that this command has created; issue certificates \
                 with the tool of that CA, or use an empty directory",
                file.display()
            ))
        })
    }

    /// Reads a CA, or adds a new one.
    fn load_or_create_ca(&mut self, name: &str) -> Result<Issuer<'static, KeyPair>, Failure> {
        let mut params = params(&format!("leasehold {name}"), &[], DECADE)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        if self.has_pair(name)? {
            let file = self.directory.join(format!("{name}.key"));
            let pem = fs::read(&file).map_err(Failure::at(&file))?;
            let key = key_from_pem(&pem).map_err(Failure::at(&file))?;
            return Ok(Issuer::new(params, KeyPair::try_from(&key).map_err(Failure::at(&file))?));
        }
        // A new CA would not match the existing server or peer certificate.
        let signed = if name == "ca" { "server.pem" } else { "peer.pem" };
        if self.has_file(signed) {
            return Err(self.incomplete_pair_error(signed, &format!("{name}.pem")));
        }
        let key = KeyPair::generate().map_err(Failure::from_error)?;
        self.add_pair(name, &params.self_signed(&key).map_err(Failure::from_error)?, &key);
        Ok(Issuer::new(params, key))
    }

    /// Writes the files. Only their owner can read them.
    fn write(self) -> Result<Vec<PathBuf>, Failure> {
        fs::create_dir_all(self.directory).map_err(Failure::at(self.directory))?;
        let mut written = Vec::new();
        for (path, text) in &self.files {
            let file = File::options().write(true).create_new(true).mode(0o600).open(path);
            let saved = file.and_then(|mut file| {
                written.push(path.clone());
                file.write_all(text.as_bytes())
            });
            if let Err(error) = saved {
                written
                    .iter()
                    .try_for_each(|path| fs::remove_file(path).map_err(Failure::at(path)))?;
                return Err(Failure::at(path)(error));
            }
        }
        Ok(written)
    }
}

/// A name that the certificate for `host` must be valid for. `host` may have a wildcard.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, Failure> {
    ServerName::try_from(host.replacen("*.", "any.", 1)).map_err(|_| {
        Failure::usage(format!(
            "--host {host} is not allowed; use one name or IP address without a port, and repeat \
             --host for more"
        ))
    })
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    certificates_from_pem(&fs::read(file).map_err(Failure::at(file))?).map_err(Failure::at(file))
}

/// Refuses an existing certificate that lacks one of the hosts.
fn check_hosts(file: &Path, leaf: &Leaf<'_>) -> Result<(), Failure> {
    let chain = read_certificates(file)?;
    let certificate = EndEntityCert::try_from(&chain[0]).map_err(Failure::at(file))?;
    for host in leaf.hosts {
        if certificate.verify_is_valid_for_subject_name(&server_name(host)?).is_err() {
            return Err(Failure::usage(format!(
                "{} exists, but is not valid for {host}; to replace it, delete server.* and peer.* \
                 in its directory, and run this command with all hosts",
                file.display()
            )));
        }
    }
    Ok(())
}

fn params(name: &str, hosts: &[String], valid_for: Duration) -> Result<CertificateParams, Failure> {
    let now = OffsetDateTime::UNIX_EPOCH + wall_clock_time();
    let mut params = CertificateParams::new(hosts.to_vec()).map_err(Failure::usage)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - TOLERANCE;
    params.not_after = now + valid_for;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
