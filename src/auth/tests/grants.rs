//! Tests how grants are parsed, compared and merged.

use crate::auth::grants::{TokenGrants, merge_grants};

#[test]
fn malformed_grants_are_errors() {
    for (grants, problem) in [
        ("[]", "must be an object"),
        (r#"{"read":true,"read":true}"#, "repeated"),
        (r#"{"write":true}"#, "unknown grant"),
        (r#"{"inspect":1}"#, "true or false"),
        (r#"{"tenant":""}"#, "a tenant's name"),
        (r#"{"tenant":["a","b\n"]}"#, "a tenant's name"),
    ] {
        assert!(TokenGrants::parse(grants).unwrap_err().contains(problem), "{grants}");
    }
}

#[test]
fn grants_are_a_superset_only_if_no_permission_is_missing() {
    for (wide, narrow) in [
        (r#"{"inspect":true}"#, r#"{"inspect":false}"#),
        (r#"{"tenant":true}"#, r#"{"tenant":["a","b"]}"#),
        (r#"{"tenant":["a","b"]}"#, r#"{"tenant":"a"}"#),
        (r#"{"tenant":"a"}"#, r#"{"tenant":false}"#),
        (r#"{"read":true}"#, "{}"),
    ] {
        let [more, less] = [wide, narrow].map(|text| TokenGrants::parse(text).unwrap());

        assert!(more.is_superset_of(&more) && less.is_superset_of(&less), "{wide}");
        assert!(more.is_superset_of(&less), "{wide}");
        assert!(!less.is_superset_of(&more), "{wide}");
    }
}

#[test]
fn merged_grants_allow_what_either_part_allows_in_any_order() {
    for (first, second, merged) in [
        (r#"{"tenant":"a"}"#, r#"{"tenant":["a","b"]}"#, r#"{"tenant":["a","b"]}"#),
        (r#"{"tenant":"a"}"#, r#"{"tenant":true}"#, r#"{"tenant":true}"#),
        (r#"{"tenant":"a"}"#, r#"{"tenant":false,"inspect":false}"#, r#"{"tenant":["a"]}"#),
    ] {
        assert_eq!(merge_grants(&[first.into(), second.into()]), merged);
        assert_eq!(merge_grants(&[second.into(), first.into()]), merged);
    }
}
