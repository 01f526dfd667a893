//! Rules with `{namespace}` and groups, and quotas.

use crate::Permission::{Force, Hold, Write};
use crate::Scope::{AnyResource, Prefix, Resource, Server};
use crate::{Principal, Rules};

const FILE: &str = r#"
    [[issuer]]
    name = "k8s"
    audience = "leasehold"
    keys = "kubernetes"

    [[rule]]
    principals = ["jwt:k8s:system:serviceaccount:{namespace}:*", "group:k8s:team-{namespace}"]
    resources = ["apps/{namespace}/"]
    may = ["hold", "write"]

    [[rule]]
    principals = ["group:k8s:operators"]
    resources = ["", "apps/", "report"]
    may = ["force", "write"]

    [[quota]]
    prefix = "apps/{namespace}/cache/"
    bytes = "1 KiB"

    [[quota]]
    prefix = "apps/big/cache/"
    bytes = 5000

    [[quota]]
    prefix = "apps/big/"
    bytes = "10Gi"
"#;

fn rules() -> Rules {
    Rules::read(FILE.as_bytes()).unwrap()
}

fn account(namespace: &str, name: &str) -> Principal {
    Principal::new(&format!("jwt:k8s:system:serviceaccount:{namespace}:{name}")).unwrap()
}

fn member(groups: &[&str]) -> Principal {
    let groups = groups.iter().map(|group| format!("group:k8s:{group}")).collect();
    Principal::with_groups("jwt:k8s:ann", groups).unwrap()
}

#[test]
fn a_namespace_reaches_only_its_own_prefix() {
    let (rules, namespaces) = (rules(), ["a", "a-b", "ab", "b", "1"]);
    for own in namespaces {
        for client in [account(own, "w"), member(&["x", &format!("team-{own}")])] {
            let may = |scope: crate::Scope<'_>| rules.matching_rule(&client, Hold, scope).is_some();
            for other in namespaces {
                assert_eq!(may(Resource(&format!("apps/{other}/{own}/x"))), own == other);
                assert_eq!(may(Prefix(&format!("apps/{other}/"))), own == other);
                assert!(!may(Prefix(&format!("apps/{other}"))));
            }
            assert!(may(AnyResource));
            let wide = [Prefix("apps/"), Prefix(""), Server, Resource("apps/{namespace}/x")];
            assert!(!wide.into_iter().any(may));
            assert_eq!(rules.resources_of(&client, Hold), [format!("apps/{own}/")]);
        }
    }
}

#[test]
fn a_name_that_is_not_a_dns_label_gets_no_prefix() {
    for name in ["", "a/b", "A", "a.b", "a_b", "{namespace}", "*", &"a".repeat(64)] {
        for client in [account(name, "w"), member(&[&format!("team-{name}")])] {
            assert_eq!(rules().resources_of(&client, Hold), [""; 0], "{name}");
        }
    }
}

#[test]
fn a_member_has_the_permissions_of_all_its_groups_and_a_subject_has_none_of_them() {
    let (rules, ann) = (rules(), member(&["team-b", "team-a", "team-b"]));
    assert_eq!(rules.resources_of(&ann, Write), ["apps/a/", "apps/b/"]);
    assert!(rules.matching_rule(&member(&["operators"]), Force, Server).is_some());
    for name in ["jwt:k8s:operators", "jwt:k8s:group:k8s:operators", "cn:group:k8s:operators"] {
        assert!(rules.matching_rule(&Principal::new(name).unwrap(), Force, Server).is_none());
    }
}

#[test]
fn the_accounts_of_a_namespace_share_their_limits_but_not_their_leases() {
    let [one, second, other] = [account("a", "1"), account("a", "2"), account("b", "1")];
    assert_eq!(one.team(), second.team());
    assert_ne!(one.caller(), second.caller());
    assert_ne!(one.team(), other.team());
    assert_eq!(member(&[]).team(), member(&[]).caller());
}

#[test]
fn a_resource_has_all_quotas_that_cover_it_and_the_default_of_its_team() {
    let rules = rules();
    for (resource, expected) in [
        ("apps/a/x", &[("apps/a/", None)][..]),
        ("apps/a/cache/x", &[("apps/a/", None), ("apps/a/cache/", Some(1_024))]),
        ("apps/big/cache/x", &[("apps/big/", Some(10 << 30)), ("apps/big/cache/", Some(5_000))]),
        ("apps/x", &[("apps/", None)]),
        ("report#3", &[("report", None)]),
        ("jobs/x", &[]),
    ] {
        let quotas = rules.quotas_of(resource).into_iter().map(|it| (it.prefix, it.bytes));
        assert_eq!(Vec::from_iter(quotas), expected, "{resource}");
    }
}

#[test]
fn a_section_that_would_not_do_what_its_author_meant_is_refused_with_the_cause() {
    for (clean, typed, cause) in [
        ("[\"apps/{namespace}/\"]", "[\"apps/{namespace}\"]", "`{namespace}/`"),
        ("[\"apps/{namespace}/\"]", "[\"apps/{namespace}-x/\"]", "`{namespace}/`"),
        ("team-{namespace}", "team", "because a resource has it"),
        ("team-{namespace}", "team-{namespace}*", "before a separator"),
        ("team-{namespace}", "team-{team}", "and no other"),
        ("group:k8s:operators", "group:corp:operators", "[[issuer]]"),
        ("team-{namespace}", "team-${namespace}", "and no other"),
        ("team-{namespace}", "team-{{namespace}}", "and no other"),
        ("[\"apps/{namespace}/\"]", "[\"apps/{ns}/\"]", "and no other"),
        ("{namespace}/cache", "{ns}/cache", "and no other"),
        ("group:k8s:operators", "group:k8s", "[[issuer]]"),
        ("group:k8s:operators", "group:operators", "[[issuer]]"),
        ("\"kubernetes\"", "\"http://login.example\"", "https URL"),
        ("\"kubernetes\"", "\"keys.json\"", "together with `issuer`"),
        ("\"kubernetes\"", "\"https://a/.well-known/jwks.json\"", "the issuer's URL"),
        ("\"leasehold\"", "\"\"", "audience"),
        ("\"apps/big/\"", "\"apps/big\"", "ends with `/`"),
        ("\"apps/big/\"", "\"apps/big/cache/\"", "twice"),
        ("5000", "0", "above 0"),
        ("5000", "\"a lot\"", "500MiB"),
    ] {
        let error = Rules::read(FILE.replace(clean, typed).as_bytes()).expect_err(typed);
        assert!(error.to_string().contains(cause), "{typed}: {error}");
    }
}
