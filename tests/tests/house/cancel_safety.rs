//! Everything that users await says whether it is cancel safe.
//!
//! The source is formatted by rustfmt, and the lint `unreachable_pub` keeps `pub` to what users can reach, so the first words of a line identify an item.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::workspace::root;

#[test]
fn whatever_is_awaited_says_what_becomes_of_it_when_it_is_dropped() {
    let sources = sources_below(&root().join("node/src"));
    let lines = sources.iter().flat_map(|source| source.lines());
    let futures: BTreeSet<&str> = lines.filter_map(future_type).collect();
    let items = sources.iter().flat_map(|source| awaited(source, &futures));
    let items: Vec<(&str, bool)> = items.collect();
    assert!(items.len() > 35, "{items:?}");
    let silent: Vec<_> = items.iter().filter(|(_, says)| !says).collect();
    assert!(silent.is_empty(), "cancel safe or not: {silent:#?}");
}

#[test]
fn a_future_without_that_sentence_is_noticed() {
    let source = "
/// Dropped before it resolved, it is lost.
#[derive(
    Debug,
)]
pub struct Asking<'a> {}
pub struct Sending;
pub struct Plain;
impl<'a> IntoFuture for Asking<'a> {}
impl Future for Sending {}
impl Stream for Plain {}
    /// Cancel safe: it only waits.
    pub async fn wait() {}
    /// It may not be cancelled safely.
    pub async fn go() {}
    fn relay(self: Self) -> impl Future<Output = ()>;
";
    let futures = source.lines().filter_map(future_type).collect();
    let expected = [
        ("Asking", true),
        ("Sending", false),
        ("wait", true),
        ("go", false),
        ("relay", false),
    ];
    assert_eq!(awaited(source, &futures), expected);
}

/// The public items of a file that are awaited, and whether the documentation of each says what dropping it does.
fn awaited<'a>(source: &'a str, futures: &BTreeSet<&str>) -> Vec<(&'a str, bool)> {
    let mut items = Vec::new();
    let mut says = false;
    let mut in_attribute = false;
    let lines = source.lines().take_while(|line| *line != "mod tests {");
    for line in lines.map(str::trim) {
        if in_attribute || line.starts_with("#[") {
            in_attribute = !line.ends_with(']');
        } else if line.starts_with("///") {
            says |= line.starts_with("/// Cancel safe") || line.starts_with("/// Dropped before");
        } else {
            let function = line.strip_prefix("pub async fn ").map(first_name);
            // The traits in `internal.rs` spell their futures out.
            let exported = line
                .strip_prefix("fn ")
                .filter(|rest| rest.contains("(self: ") && rest.contains("-> impl Future"));
            let function = function.or(exported.map(first_name));
            let future = line.strip_prefix("pub struct ").map(first_name);
            let name = function.or(future.filter(|name| futures.contains(name)));
            items.extend(name.map(|name| (name, says)));
            says = false;
        }
    }
    items
}

/// The type for which this line begins to implement `Future` or `IntoFuture`.
fn future_type(line: &str) -> Option<&str> {
    let (what, of) = line.strip_prefix("impl")?.split_once(" for ")?;
    matches!(what.rsplit(' ').next()?, "IntoFuture" | "Future").then(|| first_name(of))
}

fn first_name(text: &str) -> &str {
    let mut names = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    names.next().unwrap_or_default()
}

fn sources_below(path: &Path) -> Vec<String> {
    if !path.is_dir() {
        return vec![fs::read_to_string(path).expect("a source file is text")];
    }
    let entries = fs::read_dir(path).expect("it is a folder");
    let paths = entries.map(|entry| entry.expect("it can be listed").path());
    paths.flat_map(|path| sources_below(&path)).collect()
}
