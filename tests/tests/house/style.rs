//! The plain forms for which clippy has no lint.

use crate::workspace::root;

const CRATES: [&str; 6] = [
    "membership",
    "protocol",
    "transport",
    "node",
    "sim",
    "tests",
];

/// The code in which a field is never a tuple of three or more.
const WITH_NAMED_FIELDS: [&str; 4] = [
    "protocol/kept/src",
    "node/src/kept",
    "node/gateway/src",
    "node/cli/src/kept",
];

#[test]
fn each_statement_binds_one_value() {
    let found = lines_where(&CRATES, is_parallel_binding);
    assert!(found.is_empty(), "write a `let` for each: {found:#?}");
}

#[test]
fn three_values_in_a_field_have_names() {
    let found = lines_where(&WITH_NAMED_FIELDS, is_field_with_triple);
    assert!(found.is_empty(), "write a struct: {found:#?}");
}

#[test]
fn only_the_trimming_of_the_heap_is_exempt_from_the_ban_on_unsafe() {
    let found = lines_where(&CRATES, |line| line.contains(concat!("unsafe", "_code")));
    let is_heap = |place: &String| place.contains("node/cli/src/mesh/heap.rs");
    assert!(found.len() == 1 && is_heap(&found[0]), "{found:#?}");
}

#[test]
fn no_assertion_is_switched_off_in_test_builds() {
    let found = lines_where(&CRATES, |line| {
        line.starts_with(concat!("debug", "_assert"))
    });
    assert!(found.is_empty(), "use `invariant!`: {found:#?}");
}

#[test]
fn the_compressed_forms_are_noticed() {
    assert!(is_parallel_binding("let (mut a, b) = (f(x), y);"));
    assert!(!is_parallel_binding("let (a, b) = (x + 1).split(y, z);"));
    assert!(!is_parallel_binding("let (a, b) = channel(1, 2);"));
    assert!(is_field_with_triple(
        "trouble: Option<(Cause, Time, bool)>,"
    ));
    assert!(!is_field_with_triple(
        "by_key: BTreeMap<(u8, Vec<u8>), Time>,"
    ));
    assert!(!is_field_with_triple("size: measure(a, b, c),"));
}

fn is_parallel_binding(line: &str) -> bool {
    let values = line
        .strip_prefix("let (")
        .and_then(|rest| rest.split_once(") = ("));
    values.is_some_and(|(_, values)| matches!(tuple(values), Some((2.., ";"))))
}

fn is_field_with_triple(line: &str) -> bool {
    let line = line
        .trim_start_matches("pub(crate) ")
        .trim_start_matches("pub(super) ");
    let Some((name, kind)) = line.trim_start_matches("pub ").split_once(": ") else {
        return false;
    };
    let is_name = name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    let Some((before, rest)) = kind.split_once('(') else {
        return false;
    };
    let opens_tuple = before.is_empty() || before.ends_with(['<', ' ']);
    is_name && opens_tuple && matches!(tuple(rest), Some((3.., _)))
}

/// For the text after an opening parenthesis: how many items there are up to the closing one, and what follows it.
fn tuple(text: &str) -> Option<(usize, &str)> {
    let mut depth = 0;
    let mut items = 1;
    for (index, c) in text.char_indices() {
        match c {
            ')' if depth == 0 => return Some((items, &text[index + 1..])),
            ',' if depth == 0 => items += 1,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

pub(crate) fn lines_where(folders: &[&str], is_found: fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    let mut paths: Vec<_> = folders.iter().map(|folder| root().join(folder)).collect();
    let mut files = 0;
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = std::fs::read_dir(&path).expect("it is a folder");
            paths.extend(entries.map(|entry| entry.expect("it can be listed").path()));
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            files += 1;
            let text = std::fs::read_to_string(&path).expect("it is text");
            let lines = (1..)
                .zip(text.lines())
                .filter(|(_, line)| is_found(line.trim()));
            found.extend(lines.map(|(number, _)| format!("{}:{number}", path.display())));
        }
    }
    assert!(files > 50, "only {files} files were seen");
    found
}
