//! The workspace as cargo describes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// One package of the workspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Package {
    /// Its name.
    pub(crate) name: String,
    /// Its direct dependencies by name, those inside the workspace included.
    pub(crate) dependencies: BTreeMap<String, Dependency>,
}

/// How a package depends on another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dependency {
    /// Whether only its tests and examples do.
    pub(crate) dev_only: bool,
    /// Whether the other one is part of the workspace.
    pub(crate) in_workspace: bool,
}

/// The root of the workspace.
#[must_use]
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("this package lies in a directory of the workspace")
        .to_owned()
}

/// A call of the cargo that runs the tests, at the root. It only reads manifests, and never builds.
fn cargo() -> Command {
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(root());
    command
}

/// The packages of the workspace by name.
#[must_use]
pub(crate) fn packages() -> BTreeMap<String, Package> {
    let metadata = output(cargo().args([
        "metadata",
        "--format-version=1",
        "--no-deps",
        "--locked",
        "--offline",
    ]));
    let metadata: Value = serde_json::from_str(&metadata).expect("cargo metadata writes JSON");
    let packages = metadata["packages"].as_array().expect("a list of packages");
    packages
        .iter()
        .map(package)
        .map(|package| (package.name.clone(), package))
        .collect()
}

/// The names of all packages that are linked into this one with its default features, itself included.
#[must_use]
pub(crate) fn linked_into(package: &str) -> BTreeSet<String> {
    tree(package, "{p}")
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

/// The features with which one package is linked into another.
#[must_use]
pub(crate) fn features_of(linked: &str, into: &str) -> BTreeSet<String> {
    tree(into, "{p} :{f}")
        .lines()
        .filter(|line| line.split_whitespace().next() == Some(linked))
        .filter_map(|line| line.split_once(" :"))
        .flat_map(|(_, features)| features.trim_end_matches(" (*)").split(','))
        .map(str::to_owned)
        .collect()
}

/// Every package that is compiled for the tests of these packages, with its features.
pub(crate) fn built_for_tests(selection: &[&str]) -> BTreeSet<String> {
    let mut tree = cargo();
    tree.args([
        "tree",
        "--locked",
        "--offline",
        "--prefix=none",
        "--color=never",
    ]);
    let tree = output(tree.args(["--format", "{p} :{f}"]).args(selection));
    let lines = tree.lines().filter(|line| !line.is_empty());
    lines
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

/// Every package that a build with these arguments of cargo compiles, with its features.
///
/// Cargo may have to download the packages that only an optional feature needs.
pub(crate) fn resolved(arguments: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut tree = cargo();
    tree.args(["tree", "--locked", "--prefix=none", "--color=never"]);
    let tree = output(
        tree.args(["--format", "{p} :{f}"])
            .args(arguments.split(' ')),
    );
    let mut packages = BTreeMap::<String, BTreeSet<String>>::new();
    for (package, features) in tree.lines().filter_map(|line| line.split_once(" :")) {
        let (name, _) = package.split_once(' ').expect("a version follows the name");
        let features = features.trim_end_matches(" (*)").split(',');
        packages
            .entry(name.to_owned())
            .or_default()
            .extend(features.map(str::to_owned));
    }
    packages
}

fn tree(package: &str, format: &str) -> String {
    let args = [
        "tree",
        "--locked",
        "--offline",
        "--edges=normal",
        "--prefix=none",
        "--color=never",
    ];
    output(
        cargo()
            .args(args)
            .args(["--package", package, "--format", format]),
    )
}

fn package(value: &Value) -> Package {
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let mut dependencies = BTreeMap::new();
    for dependency in value["dependencies"].as_array().expect("a list") {
        let entry = dependencies
            .entry(text(&dependency["name"]))
            .or_insert(Dependency {
                dev_only: true,
                in_workspace: dependency["source"].is_null(),
            });
        entry.dev_only &= dependency["kind"] == "dev";
    }
    Package {
        name: text(&value["name"]),
        dependencies,
    }
}

fn output(command: &mut Command) -> String {
    let output = command.output().expect("cargo can be run");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} failed: {stderr}");
    String::from_utf8(output.stdout).expect("cargo writes UTF-8")
}
