//! Access control, configured by the file `access`.

use std::path::Path;
use std::sync::Arc;

use leasehold_access::{BadRules, Rules};
use leasehold_net::{CLUSTER_ID_HEADER, LoadError, Reloadable};
use leasehold_types::{BadField, CLUSTER_ID_BYTES_MAX};
use tonic::Request;

use crate::accept::call::CallInfo;
use crate::context::Context;
use crate::issuers::Issuers;

/// The access rules of a node or store. Cheap to clone. The default allows everything.
#[derive(Clone, Debug, Default)]
pub struct Protection {
    /// The rules of the access file. Without them, all requests are allowed.
    pub rules: Option<Reloadable<Rules>>,
    /// Verifies the tokens of the issuers in `rules`.
    pub issuers: Option<Arc<Issuers>>,
    /// Whether other machines can connect without TLS.
    pub accepts_plain_text: bool,
}

impl Protection {
    /// Reads the access file, if there is one. Valid changes to it are reloaded automatically.
    /// The keys of its issuers are saved in `data_dir`.
    pub fn load(
        access: Option<&Path>,
        data_dir: Option<&Path>,
        accepts_plain_text: bool,
    ) -> Result<Self, LoadError> {
        let rules = access.map(load_rules).transpose()?;
        let issuers =
            rules.clone().map(|rules| Issuers::start(rules, data_dir.map(Path::to_owned)));
        Ok(Self { rules, issuers: issuers.transpose()?, accepts_plain_text })
    }

    /// The context of a gRPC request.
    pub fn context<T>(&self, request: &Request<T>) -> Context {
        let header = request.metadata().get(CLUSTER_ID_HEADER);
        // Truncates the header, because a stream keeps it in memory. The extra byte ensures that an
        // overlong id matches no cluster.
        let header = header.map(|it| &it.as_bytes()[..it.len().min(CLUSTER_ID_BYTES_MAX + 1)]);
        let expected_cluster = header.map(|it| String::from_utf8_lossy(it).into_owned());
        Context::new(CallInfo::of(request), expected_cluster, self.rules.clone())
    }

    /// A hash of the access file. Empty without a file.
    pub fn access_digest(&self) -> String {
        self.rules.as_ref().map_or_else(String::new, |rules| rules.get().digest().to_owned())
    }
}

/// Checks the file `access` of a daemon's config.
pub fn check_access_file(access: Option<&Path>) -> Result<(), BadField> {
    access.map(load_rules).transpose().map(drop).map_err(|error| {
        BadField::new("access", leasehold_types::with_causes(&error), "the path of a valid file")
    })
}

fn load_rules(file: &Path) -> Result<Reloadable<Rules>, LoadError> {
    Reloadable::load(vec![file.to_owned()], |contents: &[Vec<u8>]| {
        let rules = Rules::read(&contents[0])?;
        let digest = rules.digest();
        tracing::info!(target: "audit", digest, "loaded the access rules");
        Ok::<_, BadRules>(rules)
    })
}
