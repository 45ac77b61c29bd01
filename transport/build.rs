//! Stops a build that has no provider of cryptography.
//!
//! A `compile_error!` in the library would be followed by an error for each missing import.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if !cfg!(any(feature = "ring", feature = "aws-lc-rs")) {
        println!(
            "cargo::error=Rolecast needs a provider of cryptography: enable the feature `ring` or `aws-lc-rs` of the crate `rolecast`"
        );
    }
}
