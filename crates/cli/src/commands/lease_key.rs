//! Identifies an existing lease for `renew`, `release` and `set-note`: by its token, or by its
//! request id.

use leasehold_client::Client;
use leasehold_types::{ClaimAnswer, FencingToken, HIDDEN_NAME, Refusal, RequestId};

use crate::exit::Failure;
use crate::token::parse_token;

#[derive(Debug, clap::Args)]
pub(super) struct LeaseArgs {
    /// Name of the resource
    pub(super) name: String,
    /// The lease's token, as `acquire` printed it
    #[arg(
        long,
        env = "LEASEHOLD_TOKEN",
        hide_env_values = true,
        value_parser = parse_token,
        allow_negative_numbers = true,
        required_unless_present = "request_id"
    )]
    token: Option<FencingToken>,
    /// The lease's request id, in place of the token; a shared lease needs it
    #[arg(long, value_name = "ID")]
    request_id: Option<RequestId>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum LeaseKey {
    Token(FencingToken),
    Request(RequestId),
}

impl LeaseArgs {
    pub(super) fn key(&self) -> LeaseKey {
        match self.request_id {
            Some(request) => LeaseKey::Request(request),
            None => LeaseKey::Token(self.token.expect("clap requires one of the two")),
        }
    }
}

impl LeaseKey {
    /// Renews the lease, and checks that it belongs to the resource `name`. A renewal is the only
    /// way to look up the resource of a request id.
    pub(super) async fn renew(
        self,
        client: &Client,
        name: &str,
    ) -> Result<Result<ClaimAnswer, Refusal>, Failure> {
        let mut answers = match self {
            Self::Token(token) => client.renew(&[token], &[]).await?,
            Self::Request(request) => client.renew(&[], &[request]).await?,
        };
        match answers.pop().expect("the library returns one answer for each item") {
            Ok(claim) if ![name, HIDDEN_NAME].contains(&claim.resource.as_str()) => {
                Err(Failure::usage(format!(
                    "this lease is on {}, not on {name}; check the name",
                    claim.resource
                )))
            }
            answer => Ok(answer),
        }
    }
}
