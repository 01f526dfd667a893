//! The access file: who may do what.

use std::collections::{BTreeSet, HashMap, HashSet};

use leasehold_types::{BadField, ResourceName, from_hex};
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use crate::bad_toml::{BadToml, from_toml};
use crate::issuer::{Issuer, RawIssuer};
use crate::namespace::{Template, check_braces};
use crate::permission::{Permission, Scope};
use crate::principal::{Pattern, Principal};
use crate::quota::{Quota, RawQuota, quotas_of};

/// The rules of an access file. Access is denied unless a rule allows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    rules: Vec<Rule>,
    bearers: Vec<(BearerHash, Principal)>,
    issuers: Vec<Issuer>,
    quotas: Vec<(Template, u64)>,
    digest: String,
}

/// The SHA-256 of a bearer token. The servers do not keep the token itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BearerHash([u8; 32]);

impl BearerHash {
    /// The hash of this token.
    pub fn of(token: &[u8]) -> Self {
        Self(digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

/// A rule that grants permissions on a set of resources to a set of principals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The rule's 1-based position in the file.
    pub number: usize,
    principals: Vec<Pattern>,
    resources: Vec<Template>,
    may: Vec<Permission>,
}

impl Rule {
    fn new(raw: RawRule, number: usize, issuers: &[Issuer]) -> Result<Self, BadField> {
        let RawRule { principals, resources, may } = raw;
        let resources = resources.iter().map(|text| resource_pattern("resources", text));
        let resources: Vec<_> = resources.collect::<Result<_, _>>()?;
        let principals = principals.iter().map(|text| Pattern::new(text));
        let principals: Vec<_> = principals.collect::<Result<_, _>>()?;
        if principals.iter().any(|it| it.0.around().is_some()) {
            resources.iter().try_for_each(|it| check_braces("resources", it.as_str()))?;
        }
        let has_placeholder = resources.iter().any(|it| it.around().is_some());
        for pattern in &principals {
            let bad =
                |allowed| BadField::new("principal", format!("{:?}", pattern.as_str()), allowed);
            if has_placeholder && pattern.0.around().is_none() {
                return Err(bad("a pattern with `{namespace}`, because a resource has it"));
            } else if pattern.issuer().is_some_and(|name| issuers.iter().all(|it| it.name != name))
            {
                return Err(bad("the `name` of an [[issuer]] after the source, and then a `:`"));
            }
        }
        Ok(Self { number, principals, resources, may })
    }

    /// The values of `{namespace}` with which the rule matches the principal.
    fn labels<'a>(&self, principal: &'a Principal) -> impl Iterator<Item = &'a str> {
        self.principals.iter().flat_map(|pattern| pattern.labels(principal))
    }

    fn allows(&self, principal: &Principal, permission: Permission, scope: Scope<'_>) -> bool {
        let is_named = || self.labels(principal).next().is_some();
        if scope == Scope::AnyPermission {
            return is_named();
        }
        self.resources_of(permission).any(|resources| match (resources.around(), scope) {
            (None, _) | (_, Scope::AnyResource) => {
                scope.is_within(resources.as_str()) && is_named()
            }
            (Some(_), _) => resources
                .cover(scope.name())
                .is_some_and(|(_, label)| self.labels(principal).any(|own| own == label)),
        })
    }

    /// The resource patterns for which this rule gives the permission.
    fn resources_of(&self, permission: Permission) -> impl Iterator<Item = &Template> {
        let gives = move |resources: &&Template| {
            self.may.iter().any(|it| it.includes(permission, resources.as_str()))
        };
        self.resources.iter().filter(gives)
    }
}

/// The access file is not valid.
#[derive(Debug, thiserror::Error)]
pub enum BadRules {
    /// The file is not UTF-8.
    #[error("the file is not UTF-8")]
    Text(#[from] std::str::Utf8Error),
    /// The file is not TOML, or has an unknown or missing key.
    #[error("the file is not valid")]
    Form(#[from] BadToml),
    /// A value is not allowed.
    #[error(transparent)]
    Field(#[from] BadField),
    /// The file has no rule, so it would deny everything. It was probably truncated.
    #[error("the file has no rule")]
    Empty,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFile {
    #[serde(default)]
    rule: Vec<RawRule>,
    #[serde(default)]
    bearer: Vec<RawBearer>,
    #[serde(default)]
    issuer: Vec<RawIssuer>,
    #[serde(default)]
    quota: Vec<RawQuota>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRule {
    principals: Vec<String>,
    resources: Vec<String>,
    may: Vec<Permission>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawBearer {
    name: String,
    sha256: String,
}

impl Rules {
    /// Reads an access file.
    pub fn read(file: &[u8]) -> Result<Self, BadRules> {
        let RawFile { rule, bearer, issuer, quota } = from_toml(std::str::from_utf8(file)?)?;
        let issuers: Vec<_> =
            issuer.into_iter().map(RawIssuer::checked).collect::<Result<_, _>>()?;
        check_distinct("issuer.name", issuers.iter().map(|it| &it.name))?;
        check_distinct("quota.prefix", quota.iter().map(|it| &it.prefix))?;
        let quotas = quota.iter().zip(1..).map(|(raw, number): (_, usize)| {
            let in_rules = rule.iter().any(|rule| rule.resources.contains(&raw.prefix));
            let checked = resource_pattern("prefix", &raw.prefix).and(raw.checked(in_rules));
            checked.map_err(|bad| bad.inside(&format!("quota {number}")))
        });
        let quotas = quotas.collect::<Result<_, _>>()?;
        let rules = rule.into_iter().zip(1..).map(|(raw, number)| {
            if raw.principals.is_empty() || raw.resources.is_empty() || raw.may.is_empty() {
                let allowed = "at least one principal, resource and permission";
                return Err(BadField::new(format!("rule {number}"), "an empty list", allowed));
            }
            Rule::new(raw, number, &issuers).map_err(|bad| bad.inside(&format!("rule {number}")))
        });
        let bearers = bearer.into_iter().map(|RawBearer { name, sha256 }| {
            let allowed =
                "the SHA-256 of the token: 64 hexadecimal digits, as `sha256sum` prints them";
            let hash = from_hex(&sha256).ok_or_else(|| {
                BadField::new("sha256", format!("{} characters", sha256.len()), allowed)
                    .inside(&format!("bearer {name:?}"))
            });
            Pattern::new(&format!("bearer:{name}"))?;
            Ok::<_, BadField>((BearerHash(hash?), Principal::new(&format!("bearer:{name}"))?))
        });
        let (rules, bearers) =
            (rules.collect::<Result<Vec<_>, _>>()?, bearers.collect::<Result<Vec<_>, _>>()?);
        check_one_owner(&bearers)?;
        if rules.is_empty() {
            return Err(BadRules::Empty);
        }
        let hash = digest(&SHA256, file);
        let digest = hash.as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Self { rules, bearers, issuers, quotas, digest })
    }

    /// The first rule that grants `principal` this permission in `scope`.
    pub fn matching_rule(
        &self,
        principal: &Principal,
        permission: Permission,
        scope: Scope<'_>,
    ) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.allows(principal, permission, scope))
    }

    /// The resource patterns of all rules that give `principal` this permission.
    pub fn resources_of(&self, principal: &Principal, permission: Permission) -> Vec<String> {
        let mut found = Vec::new();
        for rule in &self.rules {
            for label in BTreeSet::from_iter(rule.labels(principal)) {
                found.extend(rule.resources_of(permission).map(|resources| resources.with(label)));
            }
        }
        let mut seen = HashSet::new();
        found.retain(|resources| seen.insert(resources.clone()));
        found
    }

    /// The issuers whose tokens the servers accept.
    pub fn issuers(&self) -> &[Issuer] {
        &self.issuers
    }

    /// The quotas that limit the stored bytes of a resource, the shortest prefix first.
    pub fn quotas_of<'a>(&self, resource: &'a str) -> Vec<Quota<'a>> {
        let teams = self.rules.iter().flat_map(|rule| rule.resources_of(Permission::Write));
        quotas_of(resource, &self.quotas, teams)
    }

    /// The principal that a bearer token authenticates.
    pub fn owner_of(&self, token: &BearerHash) -> Option<&Principal> {
        // The comparison need not be constant-time, because an attacker cannot choose the hash of a
        // token.
        let found = self.bearers.iter().find(|(known, _)| known == token);
        found.map(|(_, principal)| principal)
    }

    /// The first 16 hexadecimal digits of the file's hash.
    pub fn digest(&self) -> &str {
        &self.digest
    }
}

/// Refuses a token with two names, because the rules of the second name would never match.
fn check_one_owner(bearers: &[(BearerHash, Principal)]) -> Result<(), BadField> {
    let mut owners = HashMap::new();
    for (hash, second) in bearers {
        if let Some(first) = owners.insert(hash.0, second).filter(|first| *first != second) {
            let got = format!("the same hash for {first} and {second}");
            return Err(BadField::new("bearer.sha256", got, "a token of its own for each name"));
        }
    }
    Ok(())
}

fn check_distinct<'a>(
    field: &'static str,
    mut values: impl Iterator<Item = &'a String>,
) -> Result<(), BadField> {
    let mut seen = HashSet::new();
    match values.find(|value| !seen.insert(*value)) {
        Some(value) => Err(BadField::new(field, format!("{value:?} twice"), "each value once")),
        None => Ok(()),
    }
}

/// Validates a resource pattern: empty (all resources), a name, or a prefix that ends in `/`.
fn resource_pattern(field: &'static str, text: &str) -> Result<Template, BadField> {
    check_typed_prefix(field, text)?;
    if !text.is_empty() {
        ResourceName::new(text)?;
    }
    Template::of_resource(field, text)
}

/// Refuses a name or prefix in a config that is valid, but would not match what its author meant.
pub fn check_typed_prefix(field: &'static str, text: &str) -> Result<(), BadField> {
    let allowed = if text.contains('*') {
        "\"billing/\" for everything below it, without a `*`"
    } else if ["/,", "/;", ", ", "; "].iter().any(|separator| text.contains(separator)) {
        "one name or prefix; put each into quotes of its own"
    } else if text.starts_with(['"', '\'']) || text.split('/').any(|part| part.trim() != part) {
        "no further quotes, and no space at an end or next to a `/`"
    } else {
        return Ok(());
    };
    Err(BadField::new(field, format!("{text:?}"), allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        [[rule]]
        principals = ["uri:spiffe://corp/billing/*", "bearer:ci"]
        resources = ["reports", "billing/"]
        may = ["hold", "inspect"]

        [[rule]]
        principals = ["cn:operator"]
        resources = [""]
        may = ["admin"]

        [[bearer]]
        name = "other"
        sha256 = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a09"

        [[bearer]]
        name = "ci"
        sha256 = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
    "#;

    fn matching_rule_number(
        principal: &str,
        permission: Permission,
        scope: Scope<'_>,
    ) -> Option<usize> {
        let rules = Rules::read(FILE.as_bytes()).expect("valid");
        let principal = Principal::new(principal).expect("a name");
        rules.matching_rule(&principal, permission, scope).map(|rule| rule.number)
    }

    #[test]
    fn access_is_denied_unless_a_rule_allows_it() {
        let bill = Scope::Resource("billing/x");
        assert_eq!(
            matching_rule_number("uri:spiffe://corp/billing/w7", Permission::Hold, bill),
            Some(1)
        );
        assert_eq!(
            matching_rule_number("bearer:ci", Permission::Inspect, Scope::Prefix("billing/")),
            Some(1)
        );
        assert_eq!(matching_rule_number("bearer:ci", Permission::Inspect, Scope::Prefix("")), None);
        assert_eq!(
            matching_rule_number("bearer:ci", Permission::Hold, Scope::Resource("reports")),
            Some(1)
        );
        assert_eq!(
            matching_rule_number("cn:uri:spiffe://corp/billing/w7", Permission::Hold, bill),
            None
        );
        assert_eq!(matching_rule_number("bearer:ci", Permission::Write, bill), None);
        assert_eq!(
            matching_rule_number("bearer:ci", Permission::Hold, Scope::Resource("jobs/x")),
            None
        );
        assert_eq!(matching_rule_number("cn:bearer:ci", Permission::Hold, bill), None);
        assert_eq!(matching_rule_number("anonymous", Permission::Hold, bill), None);
        assert_eq!(matching_rule_number("cn:operator", Permission::Admin, Scope::Server), Some(2));
        assert_eq!(matching_rule_number("cn:operator", Permission::Hold, bill), None);
        assert_eq!(matching_rule_number("bearer:ci", Permission::Admin, Scope::Server), None);
        assert_eq!(
            matching_rule_number("cn:operator", Permission::Inspect, Scope::AnyPermission),
            Some(2)
        );
        assert_eq!(
            matching_rule_number("cn:nobody", Permission::Inspect, Scope::AnyPermission),
            None
        );
    }

    #[test]
    fn only_rules_with_the_principal_and_the_permission_contribute_resources() {
        let second = "[[rule]]\nprincipals = ['bearer:ci']\nresources = ['jobs/']\nmay = ['hold']";
        let rules = Rules::read(format!("{FILE}{second}").as_bytes()).expect("valid");
        let of =
            |name| rules.resources_of(&Principal::new(name).expect("a name"), Permission::Hold);
        assert_eq!(of("bearer:ci"), ["reports", "billing/", "jobs/"]);
        assert!(of("cn:operator").is_empty());
    }

    #[test]
    fn a_bearer_token_is_looked_up_by_its_hash() {
        let rules = Rules::read(FILE.as_bytes()).expect("valid");
        assert_eq!(
            rules.owner_of(&BearerHash::of(b"test")).map(Principal::as_str),
            Some("bearer:ci")
        );
        assert_eq!(rules.owner_of(&BearerHash::of(b"tess")), None);
    }

    #[test]
    fn the_error_for_an_invalid_rules_file_contains_the_location() {
        let rule = |principal: &str, may: &str| {
            format!("[[rule]]\nprincipals = [{principal:?}]\nresources = ['']\nmay = [{may:?}]")
        };
        assert!(Rules::read(rule("*", "hold").as_bytes()).is_ok());
        for (file, named) in [
            (rule("worker", "hold"), "rule 1.principal"),
            (rule("*", "own"), "own"),
            (rule("*", "hold").replace("['']", "['jobs/*']"), "without a `*`"),
            (rule("*", "hold").replace("['']", r#"["\t"]"#), "rule 1.resource"),
            ("[[rule]]\nprincipals = ['*']\nmay = ['hold']".into(), "resources"),
            ("[[rules]]".into(), "rules"),
            ("[[bearer]]\nname = 'ci'\nsha256 = 'secret'".into(), "sha256"),
            ("[[bearer]]\nname = 'ci'\ntoken = 'secret'".into(), "token"),
            ("bearer = ['secret']".into(), "line 1"),
            (String::new(), "no rule"),
            (rule("*", "hold").replace("['']", "[]"), "an empty list"),
        ] {
            let error = Rules::read(file.as_bytes()).expect_err(&file);
            let text = leasehold_types::with_causes(&error);
            assert!(text.contains(named) && !text.contains("secret"), "{text}");
        }
    }

    #[test]
    fn a_rule_that_would_never_match_is_refused_with_the_cause() {
        for (clean, typed, cause) in [
            ("cn:operator", "cn:operator ", "without spaces"),
            ("cn:operator", "cn: operator", "without spaces"),
            ("cn:operator", " cn:operator", "with its source"),
            ("cn:operator", "cn:operator\u{A0}", "U+00A0"),
            ("cn:operator", "cn:operator, cn:backup", "one principal"),
            ("cn:operator", "cn:operator;cn:backup", "one principal"),
            ("reports", "reports, search", "one name or prefix"),
            ("billing/*", "*/billing", "at the end"),
            ("\"billing/\"", "\"billing/ \"", "no space"),
            ("\"billing/\"", "\" billing/\"", "no space"),
            ("\"billing/\"", "\"billing /\"", "no space"),
            ("\"billing/\"", "\"billing/, search/\"", "one name or prefix"),
            ("\"billing/\"", "\"billing/*/daily\"", "without a `*`"),
            ("[\"\"]", "[\" \"]", "no space"),
            ("\"ci\"", "\"ci \"", "without spaces"),
            ("0a09", "0a08", "bearer:other and bearer:ci"),
        ] {
            let error = Rules::read(FILE.replace(clean, typed).as_bytes()).expect_err(typed);
            assert!(error.to_string().contains(cause), "{typed}: {error}");
        }
        let spaces = FILE.replace("cn:operator", "cn:Doe, Jo").replace("reports", "my reports");
        assert!(Rules::read(spaces.as_bytes()).is_ok());
    }

    #[test]
    fn a_file_from_a_windows_editor_has_the_same_rules() {
        let saved = format!("\u{FEFF}{}", FILE.replace('\n', "\r\n").replace("9f86d", "9F86D"));
        let [clean, saved] = [FILE, &saved].map(|it| Rules::read(it.as_bytes()).expect("valid"));
        assert_eq!((clean.rules, clean.bearers), (saved.rules, saved.bearers));
    }

    #[test]
    fn different_files_have_different_digests() {
        let digest = |file: &str| Rules::read(file.as_bytes()).expect("valid").digest().to_owned();
        assert_eq!(digest(FILE), digest(FILE));
        assert_ne!(digest(FILE), digest(&format!("{FILE}\n")));
        assert_eq!(digest(FILE).len(), 16);
    }
}
