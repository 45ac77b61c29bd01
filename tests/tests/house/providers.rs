//! The cargo features `ring` and `aws-lc-rs` alone choose the provider of cryptography.
//!
//! These tests build nothing; `.ci/night providers` runs a program with each provider.

use crate::workspace::resolved;

/// The crates that a user's program depends on.
const LIBRARIES: &str = "--edges=no-dev -p rolecast -p rolecast-sim -p rolecast-opentelemetry";

#[test]
fn the_features_of_the_library_choose_the_provider() {
    let cases: [(&str, &[&str]); 5] = [
        ("", &["ring"]),
        (" --no-default-features", &[]),
        (" --no-default-features -F rolecast/ring", &["ring"]),
        (
            " --no-default-features -F rolecast/aws-lc-rs",
            &["aws-lc-rs"],
        ),
        (" -F rolecast/aws-lc-rs", &["aws-lc-rs", "ring"]),
    ];
    for (flags, expected) in cases {
        assert_providers(&format!("{LIBRARIES}{flags}"), expected);
    }
}

#[test]
fn the_simulator_and_the_integration_choose_no_provider() {
    assert_providers(
        "--edges=no-dev -p rolecast-sim -p rolecast-opentelemetry",
        &[],
    );
}

#[test]
fn the_workspace_and_its_tests_compile_only_ring() {
    assert_providers("--workspace -F canaries,models,processes", &["ring"]);
}

/// Asserts that a build compiles exactly these providers, and enables exactly these in rustls.
fn assert_providers(arguments: &str, expected: &[&str]) {
    let packages = resolved(arguments);
    for (provider, feature) in [("aws-lc-rs", "aws_lc_rs"), ("ring", "ring")] {
        let is_expected = expected.contains(&provider);
        let is_compiled = packages.contains_key(provider);
        assert_eq!(
            is_compiled, is_expected,
            "{provider} in `cargo tree {arguments}`"
        );
        let is_enabled = packages["rustls"].contains(feature);
        assert_eq!(
            is_enabled, is_expected,
            "rustls/{feature} in `cargo tree {arguments}`"
        );
    }
}
