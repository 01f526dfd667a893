//! `leasehold access check`: evaluates the access rules for a client.

use std::path::PathBuf;

use leasehold_access::{Permission, Principal, Rules, Scope};
use leasehold_types::{AccessRefusal, with_causes};
use serde::Serialize;

use crate::exit::{Exit, Failure};
use crate::output::{Format, Show};

/// Check the access rules
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold access check --as uri:spiffe://corp/billing/w7 hold billing/x
  leasehold access check --file ./access.toml --as anonymous inspect jobs/")]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
}

#[derive(Debug, clap::Subcommand)]
enum AccessCommand {
    Check(CheckArgs),
}

/// Show whether a client has a permission, and which rule grants it
///
/// Reads the access file without contacting a server. Exits with 0 if the client has the
/// permission, and with 77 if not.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold access check --as uri:spiffe://corp/billing/w7 hold billing/x
  leasehold access check --as bearer:ci inspect billing/    # everything below billing/
  leasehold access check --as jwt:corp:ann --group billing force billing/
  leasehold access check --as cn:operator admin")]
struct CheckArgs {
    /// The access file
    #[arg(long, env = "LEASEHOLD_ACCESS", value_name = "FILE")]
    #[arg(default_value = "/etc/leasehold/access.toml")]
    file: PathBuf,
    /// The client: uri:..., dns:... or cn:... from its certificate, bearer:NAME,
    /// jwt:ISSUER:SUBJECT, or anonymous
    #[arg(long = "as", value_name = "PRINCIPAL")]
    principal: String,
    /// A group in the client's token from an issuer; can be repeated
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// One of hold, inspect, read, write, force, backup, prune, store and admin
    #[arg(value_parser = permission)]
    permission: Permission,
    /// The resource, or a prefix that ends with "/" [default: all resources]
    #[arg(default_value = "", hide_default_value = true)]
    resource: String,
}

fn permission(text: &str) -> Result<Permission, String> {
    let found = Permission::ALL.into_iter().find(|permission| permission.as_str() == text);
    found.ok_or_else(|| {
        "use hold, inspect, read, write, force, backup, prune, store or admin".to_owned()
    })
}

#[derive(Debug, Serialize)]
struct Decision {
    allowed: bool,
    rule: usize,
}

impl Show for Decision {
    fn text(&self) -> String {
        format!("allowed by rule {}", self.rule)
    }
}

pub(crate) fn run(output: Format, args: &AccessArgs) -> Result<Exit, Failure> {
    let AccessCommand::Check(CheckArgs { file, principal, groups, permission, resource }) =
        &args.command;
    let at = |why: String| Failure::config(format!("{}: {why}", file.display()));
    let bytes = std::fs::read(file).map_err(|error| at(error.to_string()))?;
    let rules = Rules::read(&bytes).map_err(|error| at(with_causes(&error)))?;
    let issuer = principal.strip_prefix("jwt:").and_then(|it| Some(it.split_once(':')?.0));
    let groups = groups.iter().map(|group| Some(format!("group:{}:{group}", issuer?)));
    let groups = groups.collect::<Option<_>>();
    let groups = groups.ok_or_else(|| Failure::usage("--group needs --as jwt:ISSUER:SUBJECT"))?;
    let principal = Principal::with_groups(principal, groups)?;
    let scope = match resource.is_empty() || resource.ends_with('/') {
        // These permissions are server-wide, so the resource is ignored.
        _ if matches!(permission, Permission::Admin | Permission::Backup | Permission::Store) => {
            Scope::Server
        }
        _ if *permission == Permission::Prune => Scope::Prefix(resource),
        true => Scope::Prefix(resource),
        false => Scope::Resource(resource),
    };
    let Some(rule) = rules.matching_rule(&principal, *permission, scope) else {
        let (principal, permission) = (principal.to_string(), permission.to_string());
        return Err(AccessRefusal::NotAllowed {
            principal,
            permission,
            resource: resource.clone(),
        }
        .into());
    };
    output.show(&Decision { allowed: true, rule: rule.number }).map(|()| Exit::Done)
}
