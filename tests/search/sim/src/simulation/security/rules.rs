//! Random access files, and a model of what they allow. The model follows
//! `docs/reference/access.md`, and shares no code with the servers.

use std::fmt;

use super::super::random;

/// The hostile clients and their principals. The names share prefixes on purpose.
pub(super) const HOSTILE: [(u64, &str); 5] =
    [(901, "cn:eve"), (902, "cn:evelyn"), (903, "bearer:eve"), (904, "anonymous"), (905, OPERATOR)];
/// The only principal that can get the permission `admin`.
pub(super) const OPERATOR: &str = "cn:operator";
/// The store as a client of the nodes, and its principal.
pub(super) const STORE_CLIENT: u64 = 2_000;
pub(crate) const STORE_PRINCIPAL: &str = "dns:store";
pub(super) const BEARER_TOKEN: &[u8] = b"leasehold-simulated-bearer";
pub(super) const BEARER_SHA256: &str =
    "29e9390d615ce4b9b11d88bbfcb8b45040fd34dc032268115fa4a7143dd79032";

/// The version of the rules in which hostile clients have no permission.
pub(super) const LOCKOUT: u64 = u64::MAX;

const PERMISSIONS: [&str; 6] = ["inspect", "read", "hold", "write", "force", "admin"];
const PATTERNS: [&str; 8] =
    ["cn:eve", "cn:eve*", "bearer:eve", "bearer:*", "anonymous", "anonymous", "cn:*", "*"];
/// Number of random rules in a file.
const RULES: u64 = 8;
/// The lifetime of a rule, in versions of the file.
const RULE_LIFETIME_VERSIONS: u64 = 3;

pub(super) fn principal(client: u64) -> String {
    let named = HOSTILE.iter().chain(&[(STORE_CLIENT, STORE_PRINCIPAL)]).find(|it| it.0 == client);
    named.map_or_else(|| format!("dns:app-{client}"), |(_, name)| (*name).to_owned())
}

/// A permission that a message requires.
#[derive(Clone, Debug)]
pub(super) enum Requirement {
    /// The named permission for one resource.
    Resource(&'static str, String),
    /// The permission `inspect` for all names with this prefix.
    Prefix(String),
    /// The permission `hold` for at least one resource.
    HoldAny,
    Admin,
    /// The permission `store`, which `admin` includes.
    Store,
    AnyPermission,
}

/// One version of the access file. `Display` writes it.
pub(super) struct AccessModel {
    rules: Vec<Rule>,
    /// The name of the bearer token. If it is not `eve`, open calls with this token lose all
    /// permissions.
    bearer: &'static str,
}

struct Rule {
    principal: &'static str,
    resources: Vec<&'static str>,
    may: Vec<&'static str>,
}

impl AccessModel {
    pub(super) fn new(seed: u64, version: u64) -> Self {
        let rule = |place: u64| {
            let age = (version + place) / RULE_LIFETIME_VERSIONS;
            let mut rng = random::stream(seed, &format!("rule {place} {age}"));
            let mut principal = PATTERNS[rng.usize(..PATTERNS.len())];
            // Hostile clients may see the resources of the honest ones, but never change them.
            let (resources, permissions): (&[&'static str], &[&'static str]) = match place {
                0 => {
                    principal = OPERATOR;
                    (&[""], &["admin"])
                }
                1 | 2 => (&["", "counter/"], &PERMISSIONS[..2]),
                _ => (&["open/", "open/", "open/a", "open/b/"], &PERMISSIONS),
            };
            let resources = (0..rng.u8(1..=2)).map(|_| resources[rng.usize(..resources.len())]);
            let resources = resources.collect();
            let may = permissions.iter().copied().filter(|_| rng.u8(..5) < 3).collect();
            Rule { principal, resources, may }
        };
        let mut rules: Vec<Rule> = (0..RULES)
            .filter(|_| version != LOCKOUT)
            .map(rule)
            .filter(|it| !it.may.is_empty())
            .collect();
        rules.push(Rule {
            principal: "dns:app-*",
            resources: vec![""],
            may: PERMISSIONS[..4].to_vec(),
        });
        rules.push(Rule { principal: STORE_PRINCIPAL, resources: vec![""], may: vec!["store"] });
        // This client prunes the store, and revokes leases.
        let may = vec!["admin", "force"];
        rules.push(Rule { principal: "dns:app-1", resources: vec![""], may });
        let is_withdrawn = random::stream(seed, &format!("bearer {version}")).u8(..5) == 0;
        Self { rules, bearer: if is_withdrawn { "another" } else { "eve" } }
    }

    pub(super) fn allows(&self, principal: &str, needs: &[Requirement]) -> bool {
        let is_valid = principal.strip_prefix("bearer:").is_none_or(|name| name == self.bearer);
        let gives = |need| {
            self.rules.iter().any(|rule| rule.matches_principal(principal) && rule.grants(need))
        };
        is_valid && needs.iter().all(gives)
    }
}

impl Rule {
    fn matches_principal(&self, principal: &str) -> bool {
        match self.principal.split_once('*') {
            Some((start, _)) => principal != "anonymous" && principal.starts_with(start),
            None => principal == self.principal,
        }
    }

    fn grants(&self, need: &Requirement) -> bool {
        self.resources.iter().any(|own| {
            let is_below = |name: &str| {
                own.is_empty() || name.match_indices('/').any(|(at, _)| name[..=at] == **own)
            };
            match need {
                Requirement::Resource(permission, name) => {
                    let without_slot = name.split_once('#').map_or(name.as_str(), |it| it.0);
                    self.may.contains(permission) && (without_slot == *own || is_below(name))
                }
                Requirement::Prefix(prefix) => self.may.contains(&"inspect") && is_below(prefix),
                Requirement::Admin => self.may.contains(&"admin") && own.is_empty(),
                Requirement::Store => {
                    own.is_empty() && self.may.iter().any(|it| ["store", "admin"].contains(it))
                }
                Requirement::HoldAny => self.may.contains(&"hold"),
                Requirement::AnyPermission => true,
            }
        })
    }
}

impl fmt::Display for AccessModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "bearer = [{{ name = {:?}, sha256 = {BEARER_SHA256:?} }}]", self.bearer)?;
        writeln!(f, "rule = [")?;
        for Rule { principal, resources, may } in &self.rules {
            writeln!(
                f,
                "{{ principals = [{principal:?}], resources = {resources:?}, may = {may:?} }},"
            )?;
        }
        writeln!(f, "]")
    }
}
