//! Store formats and record revisions are each compared in one module. All other code asks for a capability.
//! Each crate has one place at which a reader finds its code for earlier releases.

use std::collections::BTreeMap;

use crate::style::lines_where;
use crate::workspace::root;

const PRODUCT: [&str; 4] = ["membership", "protocol", "transport", "node"];

#[test]
fn only_one_module_compares_store_formats() {
    // The gateway and the daemon have formats of their own, and see a store's only as a number.
    let mut files = files_where(&PRODUCT, names_format);
    files.extend(files_where(&["protocol", "node/src"], compares_format));
    files.dedup();
    assert_eq!(
        files,
        ["protocol/kept/src/compat/format.rs"],
        "ask `Format::has` for a capability"
    );
}

#[test]
fn only_one_module_compares_revisions() {
    let files = files_where(&["membership", "protocol", "node/src"], |line| {
        compares(line, ".revision")
    });
    assert_eq!(
        files,
        ["membership/src/record/compat.rs"],
        "ask for a `Capability`"
    );
}

#[test]
fn a_crate_with_several_compat_modules_lists_them_at_its_top() {
    let parents = files_where(&PRODUCT, |line| line.ends_with("mod compat;"));
    let mut crates = BTreeMap::<&str, Vec<&str>>::new();
    for parent in &parents {
        let (folder, file) = parent.split_once("/src/").expect("it is a source file");
        crates.entry(folder).or_default().push(file);
    }
    for (folder, files) in crates.into_iter().filter(|(_, files)| files.len() > 1) {
        let top = format!("{folder}/src/compat.rs");
        let index = std::fs::read_to_string(root().join(&top)).unwrap_or_default();
        for file in files.into_iter().filter(|file| *file != "lib.rs") {
            let module = file.replace(".rs", "/compat.rs");
            assert!(index.contains(&module), "list `{module}` in {top}");
        }
    }
}

#[test]
fn comparisons_are_noticed() {
    assert!(names_format("Format::V1 => role.is_empty(),"));
    assert!(!names_format("/// See [`Format::V1`]."));
    for line in [
        "if store.format() > limit {",
        "limit <= config.format_max,",
        "own == Format::LATEST",
        "state.format.max(other)",
        "if format.number() >= 3 {",
    ] {
        assert!(compares_format(line), "{line}");
    }
    for line in [
        "format.has(Capability::Leases) && count > 0",
        "Some(format) => format,",
        "fn format(&self) -> Format {",
        "name == format!(\"{role}\")",
    ] {
        assert!(!compares_format(line), "{line}");
    }
}

fn names_format(line: &str) -> bool {
    !line.starts_with("//") && line.contains("Format::V")
}

fn compares_format(line: &str) -> bool {
    let operands = [
        "format",
        "format_max",
        "format.number",
        "Format::LATEST",
        "Format::INITIAL",
    ];
    operands.iter().any(|operand| compares(line, operand))
}

/// Whether an expression that ends in `operand` stands beside a comparison operator, or before `min`, `max` or `cmp`.
fn compares(line: &str, operand: &str) -> bool {
    if line.starts_with("//") || !line.contains(operand) {
        return false;
    }
    let line = line.replace("()", "");
    let is_operand = |word: &str| word.trim_end_matches([')', ',', ';']).ends_with(operand);
    let is_operator = |word: &str| ["<", "<=", "==", "!=", ">=", ">"].contains(&word);
    let words = Vec::from_iter(line.split_whitespace());
    let has_operator = words.windows(2).any(|pair| {
        is_operand(pair[0]) && is_operator(pair[1]) || is_operator(pair[0]) && is_operand(pair[1])
    });
    let calls = |method: &str| line.contains(&format!("{operand}.{method}("));
    has_operator || calls("min") || calls("max") || calls("cmp")
}

/// The files outside the test folders that have such a line, relative to the workspace.
fn files_where(folders: &[&str], is_found: fn(&str) -> bool) -> Vec<String> {
    let prefix = root().display().to_string();
    let mut files = Vec::new();
    for place in lines_where(folders, is_found) {
        let (path, _) = place.rsplit_once(':').expect("a line number follows");
        let file = path[prefix.len()..].trim_start_matches('/');
        if !file.contains("/tests/") {
            files.push(file.to_owned());
        }
    }
    files.dedup();
    files
}
