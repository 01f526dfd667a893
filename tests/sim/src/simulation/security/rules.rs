//! Random access files, and a model of what they allow. The model follows `docs/security.md`, and
//! shares no code with the servers.

use std::fmt;

use super::super::random;

/// The hostile clients and their principals. The names begin alike on purpose.
pub(super) const HOSTILE: [(u64, &str); 5] =
    [(901, "cn:eve"), (902, "cn:evelyn"), (903, "bearer:eve"), (904, "anonymous"), (905, OPERATOR)];
/// The only principal that can get the right `admin`.
pub(super) const OPERATOR: &str = "cn:operator";
pub(super) const BEARER_TOKEN: &[u8] = b"leasehold-simulated-bearer";
pub(super) const BEARER_SHA256: &str =
    "29e9390d615ce4b9b11d88bbfcb8b45040fd34dc032268115fa4a7143dd79032";

/// The version of the rules in which hostile clients have no right.
pub(super) const LOCKOUT: u64 = u64::MAX;

const RIGHTS: [&str; 6] = ["inspect", "read", "hold", "write", "force", "admin"];
const PATTERNS: [&str; 8] =
    ["cn:eve", "cn:eve*", "bearer:eve", "bearer:*", "anonymous", "anonymous", "cn:*", "*"];
/// Number of random rules in a file.
const RULES: u64 = 8;
/// Number of versions for which a rule stays.
const RULE_STAYS: u64 = 3;

pub(super) fn principal(client: u64) -> String {
    let hostile = HOSTILE.iter().find(|(id, _)| *id == client);
    hostile.map_or_else(|| format!("dns:app-{client}"), |(_, name)| (*name).to_owned())
}

/// What a message needs from the rules.
#[derive(Clone, Debug)]
pub(super) enum Need {
    /// This right for this resource.
    Resource(&'static str, String),
    /// The right `inspect` for all names with this prefix.
    Prefix(String),
    /// The right `hold` for at least one resource.
    HoldAny,
    Admin,
    AnyRight,
}

/// One version of the access file. `Display` writes it.
pub(super) struct Model {
    rules: Vec<Rule>,
    /// The name to which the bearer token belongs. Under another name than `eve`, open calls lose
    /// all rights.
    bearer: &'static str,
}

struct Rule {
    principal: &'static str,
    resources: Vec<&'static str>,
    may: Vec<&'static str>,
}

impl Model {
    pub(super) fn new(seed: u64, version: u64) -> Self {
        let rule = |place: u64| {
            let age = (version + place) / RULE_STAYS;
            let mut chance = random::stream(seed, &format!("rule {place} {age}"));
            let mut principal = PATTERNS[chance.usize(..PATTERNS.len())];
            // Hostile clients may see the resources of the honest ones, but never change them.
            let (resources, rights): (&[&'static str], &[&'static str]) = match place {
                0 => {
                    principal = OPERATOR;
                    (&[""], &["admin"])
                }
                1 | 2 => (&["", "counter/"], &RIGHTS[..2]),
                _ => (&["open/", "open/", "open/a", "open/b/"], &RIGHTS),
            };
            let resources =
                (0..chance.u8(1..=2)).map(|_| resources[chance.usize(..resources.len())]);
            let resources = resources.collect();
            let may = rights.iter().copied().filter(|_| chance.u8(..5) < 3).collect();
            Rule { principal, resources, may }
        };
        let mut rules: Vec<Rule> = (0..RULES)
            .filter(|_| version != LOCKOUT)
            .map(rule)
            .filter(|it| !it.may.is_empty())
            .collect();
        rules.push(Rule { principal: "dns:app-*", resources: vec![""], may: RIGHTS[..4].to_vec() });
        // This client prunes the store.
        rules.push(Rule { principal: "dns:app-1", resources: vec![""], may: vec!["admin"] });
        let is_withdrawn = random::stream(seed, &format!("bearer {version}")).u8(..5) == 0;
        Self { rules, bearer: if is_withdrawn { "another" } else { "eve" } }
    }

    pub(super) fn allows(&self, principal: &str, needs: &[Need]) -> bool {
        let is_valid = principal.strip_prefix("bearer:").is_none_or(|name| name == self.bearer);
        let gives = |need| self.rules.iter().any(|rule| rule.names(principal) && rule.gives(need));
        is_valid && needs.iter().all(gives)
    }
}

impl Rule {
    fn names(&self, principal: &str) -> bool {
        match self.principal.split_once('*') {
            Some((start, _)) => principal != "anonymous" && principal.starts_with(start),
            None => principal == self.principal,
        }
    }

    fn gives(&self, need: &Need) -> bool {
        self.resources.iter().any(|own| {
            let is_below = |name: &str| {
                own.is_empty() || name.match_indices('/').any(|(at, _)| name[..=at] == **own)
            };
            match need {
                Need::Resource(right, name) => {
                    let without_slot = name.split_once('#').map_or(name.as_str(), |it| it.0);
                    self.may.contains(right) && (without_slot == *own || is_below(name))
                }
                Need::Prefix(prefix) => self.may.contains(&"inspect") && is_below(prefix),
                Need::Admin => self.may.contains(&"admin") && own.is_empty(),
                Need::HoldAny => self.may.contains(&"hold"),
                Need::AnyRight => true,
            }
        })
    }
}

impl fmt::Display for Model {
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
