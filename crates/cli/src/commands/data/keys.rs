//! The verbs of `leasehold data` that read and write keys.

use std::io::Read;
use std::sync::atomic::Ordering;

use leasehold_client::internal::page_of_entries;
use leasehold_client::{Entry, Mutation, StoreClient, WriteResult};
use leasehold_types::{BadField, FencingToken, VALUE_BYTES_MAX, trim_input};
use serde::Serialize;

use crate::common::Common;
use crate::exit::{Exit, Failure, NOT_ALLOWED, OTHER, with_advice};
use crate::lock::environment::OuterLease;
use crate::output::{Format, Show, print_bytes};
use crate::token::parse_token;

#[derive(Debug, clap::Args)]
struct ProofArg {
    /// Proof that the token was granted, as `acquire --output json` prints it; without it, the lease
    /// must be live and your own
    #[arg(long, env = "LEASEHOLD_PROOF", hide_env_values = true)]
    proof: Option<String>,
}

#[derive(Debug, clap::Args)]
struct WriteArgs {
    /// The lease's token [default: the token of a surrounding `leasehold lock` of this resource or
    /// slot]
    #[arg(long, value_parser = parse_token, allow_negative_numbers = true)]
    token: Option<FencingToken>,
    #[command(flatten)]
    proof: ProofArg,
    /// Sequence number of this write under its token, so that a retry is not applied twice; 0 for
    /// none
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    sequence: u64,
}

#[derive(Debug, clap::Args)]
pub(super) struct ValueArgs {
    /// The resource
    resource: String,
    /// The key: 1 to 1,024 bytes of UTF-8
    key: String,
    /// The value, at most 1 MiB; "-" reads standard input
    #[arg(allow_hyphen_values = true)]
    value: String,
    #[command(flatten)]
    write: WriteArgs,
    /// Write only if the key has this version; 0: only if the key does not exist
    #[arg(long, value_name = "VERSION", allow_negative_numbers = true)]
    if_version: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(super) struct DeleteArgs {
    /// The resource
    resource: String,
    /// The key
    key: String,
    #[command(flatten)]
    write: WriteArgs,
    /// Delete only if the key has this version
    #[arg(long, value_name = "VERSION", allow_negative_numbers = true)]
    if_version: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(super) struct FenceArgs {
    /// The resource
    resource: String,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct GetArgs {
    /// The resource
    resource: String,
    /// The key
    key: String,
    /// Before reading, make the store refuse smaller tokens: no earlier holder can then change the
    /// value [default: the token of a surrounding `leasehold lock` of this resource or slot]
    #[arg(long, value_parser = parse_token, allow_negative_numbers = true)]
    token: Option<FencingToken>,
    #[command(flatten)]
    proof: ProofArg,
    /// If the key does not exist, print this value and exit with 0
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    default: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    /// The resource
    resource: String,
    /// Only keys that start with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Before reading, make the store refuse smaller tokens [default: the token of a surrounding
    /// `leasehold lock` of this resource or slot]
    #[arg(long, value_parser = parse_token, allow_negative_numbers = true)]
    token: Option<FencingToken>,
    #[command(flatten)]
    proof: ProofArg,
}

#[derive(Debug, Serialize)]
struct WriteOutput<'a> {
    resource: &'a str,
    token: u64,
    sequence: u64,
    revision: u64,
}

impl Show for WriteOutput<'_> {
    fn text(&self) -> String {
        String::new()
    }
}

/// A value in JSON: a string if it is UTF-8, otherwise an array of bytes.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Value {
    Text(String),
    Bytes(Vec<u8>),
}

#[derive(Debug, Serialize)]
struct EntryOutput {
    key: String,
    value: Value,
    version: u64,
    token: u64,
}

impl From<Entry> for EntryOutput {
    fn from(Entry { key, value, version, token, .. }: Entry) -> Self {
        let value = match String::from_utf8(value.to_vec()) {
            Ok(text) => Value::Text(text),
            Err(not_text) => Value::Bytes(not_text.into_bytes()),
        };
        Self { key, value, version, token }
    }
}

impl Show for EntryOutput {
    fn text(&self) -> String {
        self.key.clone()
    }
}

pub(super) struct Store<'a> {
    pub(super) common: &'a Common,
}

impl Store<'_> {
    /// The client for a request under `lease`.
    fn client(&self, lease: Option<&OuterLease>, given: &ProofArg) -> Result<StoreClient, Failure> {
        let given = given.proof.as_deref().map(trim_input).filter(|hex| !hex.is_empty());
        let proof = lease.and_then(|lease| lease.proof).or(given.map(str::parse).transpose()?);
        Ok(self.common.store_client(&self.common.cluster_id)?.with_proof(proof))
    }

    /// The client and the token for a read.
    fn reader(
        &self,
        resource: &str,
        given: Option<FencingToken>,
        proof: &ProofArg,
    ) -> Result<(StoreClient, Option<FencingToken>), Failure> {
        let lease = match outer_lease(OuterLease::all()?, resource, given) {
            // The lease on one slot does not cover the whole resource, which anyone may read.
            Err(_) if given.is_none() => None,
            lease => lease?,
        };
        let token = given.or(lease.as_ref().map(|lease| lease.token));
        Ok((self.client(lease.as_ref(), proof)?, token))
    }

    pub(super) async fn put(&self, args: &ValueArgs) -> Result<Exit, Failure> {
        let mutation = Mutation::put(&args.key, read_value(&args.value)?);
        self.write(&args.resource, &args.write, Some((mutation, args.if_version))).await
    }

    pub(super) async fn append(&self, args: &ValueArgs) -> Result<Exit, Failure> {
        let mutation = Mutation::append(&args.key, read_value(&args.value)?);
        self.write(&args.resource, &args.write, Some((mutation, args.if_version))).await
    }

    pub(super) async fn delete(&self, args: &DeleteArgs) -> Result<Exit, Failure> {
        let mutation = Mutation::delete(&args.key);
        self.write(&args.resource, &args.write, Some((mutation, args.if_version))).await
    }

    pub(super) async fn fence(&self, args: &FenceArgs) -> Result<Exit, Failure> {
        self.write(&args.resource, &args.write, None).await
    }

    async fn write(
        &self,
        resource: &str,
        write: &WriteArgs,
        mutation: Option<(Mutation, Option<u64>)>,
    ) -> Result<Exit, Failure> {
        let lease = outer_lease(OuterLease::all()?, resource, write.token)?;
        let token = match (&lease, write.token) {
            (Some(lease), _) if lease.is_shared => Err(Failure::usage(format!(
                "the lease on {resource} is shared, and allows only reads; lock it without \
                 --shared to write"
            ))),
            (&Some(OuterLease { token, .. }), _) | (None, Some(token)) => Ok(token),
            (None, None) => Err(Failure::usage(
                "no token given: pass --token with the token that `leasehold acquire` printed",
            )),
        }?;
        let mutations = mutation.map(|(mutation, version)| match version {
            Some(version) => mutation.expecting(version),
            None => mutation,
        });
        let client = self.client(lease.as_ref(), &write.proof)?;
        let WriteResult { mark, revision, .. } = client
            .write_with(resource, token, write.sequence, mutations.into_iter().collect())
            .await?;
        let wrote = WriteOutput { resource, token: mark.token, sequence: mark.sequence, revision };
        self.common.output.show(&wrote).map(|()| Exit::Done)
    }

    pub(super) async fn get(&self, args: &GetArgs) -> Result<Exit, Failure> {
        let (client, token) = self.reader(&args.resource, args.token, &args.proof)?;
        let got = client.get(&args.resource, &args.key, token).await;
        let got = got.map_err(|error| read_failure(error, token))?;
        let default = || {
            let mut entry = Entry::default();
            (entry.key, entry.value) = (args.key.clone(), args.default.clone()?.into());
            Some(entry)
        };
        let Some(entry) = got.entry.or_else(default) else {
            let message = format!("{} has no key {:?}", args.resource, args.key);
            return Err(Failure::new(OTHER, "NO_SUCH_KEY", message));
        };
        match self.common.output {
            Format::Text | Format::Csv => print_bytes(&entry.value)?,
            Format::Json => Format::Json.show(&EntryOutput::from(entry))?,
        }
        Ok(Exit::Done)
    }

    pub(super) async fn list(&self, args: &ListArgs) -> Result<Exit, Failure> {
        let (client, token) = self.reader(&args.resource, args.token, &args.proof)?;
        let (ListArgs { resource, prefix, .. }, mut page_token) = (args, String::new());
        loop {
            let page = page_of_entries(&client, resource, prefix, token, &mut page_token).await;
            let page = page.map_err(|error| read_failure(error, token))?;
            self.common.is_under_way.store(true, Ordering::Relaxed);
            self.common.output.show_lines(page.into_iter().map(EntryOutput::from))?;
            if page_token.is_empty() {
                return Ok(Exit::Done);
            }
        }
    }
}

/// Explains why a read needs the permission to write.
fn read_failure(error: leasehold_client::Error, token: Option<FencingToken>) -> Failure {
    let advice = "; a read with a token needs `write`, because it shuts out earlier holders. To \
                  read without the token of `leasehold lock`, run `env -u LEASEHOLD_TOKEN \
                  leasehold data ...`";
    with_advice(error, NOT_ALLOWED, if token.is_some() { advice } else { "" })
}

/// The lease of the surrounding `leasehold lock` of `resource`, unless `--token` gives another
/// token. The lease of another resource is never used, because the store would refuse its token.
///
/// # Errors
/// The lease is for a slot, but `resource` names the whole resource.
fn outer_lease(
    leases: Vec<OuterLease>,
    resource: &str,
    given: Option<FencingToken>,
) -> Result<Option<OuterLease>, Failure> {
    let mut leases = leases.into_iter();
    let is_for_it = |lease: &OuterLease| lease.fenced_as == resource || lease.resource == resource;
    match leases.find(|lease| is_for_it(lease) && given.is_none_or(|token| token == lease.token)) {
        Some(OuterLease { fenced_as, .. }) if fenced_as != resource => {
            Err(Failure::usage(format!(
                "the lease is for one slot of {resource}; use the name {fenced_as} \
             (LEASEHOLD_FENCED_AS)"
            )))
        }
        lease => Ok(lease),
    }
}

fn read_value(argument: &str) -> Result<Vec<u8>, Failure> {
    if argument != "-" {
        return Ok(argument.as_bytes().to_vec());
    }
    let mut bytes = Vec::new();
    let read = std::io::stdin().lock().take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::other(format!("cannot read standard input: {error}")))?;
    if bytes.len() > VALUE_BYTES_MAX {
        let got = format!("more than {VALUE_BYTES_MAX} bytes on standard input");
        return Err(BadField::new("value", got, "at most 1 MiB; split it into several keys").into());
    }
    Ok(bytes)
}
