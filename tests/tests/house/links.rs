//! The documents read well on GitHub: every relative link leads somewhere, and every page can be found.

use std::path::{Path, PathBuf};

use crate::workspace::root;

#[test]
fn every_link_in_the_documents_resolves() {
    let documents = documents();
    assert!(documents.len() > 5, "{documents:?}");
    let mut broken = Vec::new();
    let mut links = 0;
    for document in &documents {
        let text = read(document);
        for target in targets(&text) {
            links += 1;
            if let Err(why) = check(document, &text, &target) {
                broken.push(format!("{}: ({target}) {why}", document.display()));
            }
        }
    }
    assert!(links > 10, "only {links} links were found");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn the_index_lists_every_page() {
    let docs = root().join("docs");
    let mut listed = vec![docs.join("README.md")];
    for dir in [docs.clone(), docs.join("internals/decisions")] {
        let targets = targets(&read(&dir.join("README.md")));
        listed.extend(targets.iter().map(|target| dir.join(target)));
    }
    let mut unlisted = documents();
    unlisted.retain(|page| page.starts_with(&docs) && !listed.contains(page));
    assert!(unlisted.is_empty(), "no index lists {unlisted:#?}");
}

#[test]
fn no_example_has_lines_that_only_rustdoc_hides() {
    for document in documents() {
        for block in read(&document).split("```rust").skip(1) {
            let mut code = block.lines().take_while(|line| *line != "```");
            let hidden = code.find(|line| line.trim_start().starts_with("# "));
            assert_eq!(hidden, None, "in {}", document.display());
        }
    }
}

#[test]
fn links_and_anchors_are_found() {
    let text = "# A `title`, with marks\n```\n# no heading [g](h)\n```\n## Two\n";
    assert_eq!(anchors(text), ["a-title-with-marks", "two"]);
    let text = "a [b](c.md#d) and ![e](f.png)\n```\n[g](h)\n```\n`[i](j)` and [`k`](l)";
    assert_eq!(targets(text), ["c.md#d", "f.png", "l"]);
}

/// The Markdown files at the root and below `docs`.
fn documents() -> Vec<PathBuf> {
    let docs = root().join("docs");
    let mut found = Vec::new();
    let mut dirs = vec![root()];
    while let Some(dir) = dirs.pop() {
        let entries =
            std::fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        for entry in entries {
            let path = entry.expect("a directory can be listed").path();
            if path.is_dir() && path.starts_with(&docs) {
                dirs.push(path);
            } else if path.extension().is_some_and(|ext| ext == "md") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn check(document: &Path, text: &str, target: &str) -> Result<(), String> {
    if target.contains("://") {
        return Ok(());
    }
    let (file, anchor) = match target.split_once('#') {
        Some((file, anchor)) => (file, Some(anchor)),
        None => (target, None),
    };
    let dir = document.parent().expect("a file lies in a directory");
    let path = dir.join(file);
    if !file.is_empty() && !path.exists() {
        return Err("does not exist".to_owned());
    }
    let Some(anchor) = anchor else { return Ok(()) };
    let anchors = match file {
        "" => anchors(text),
        _ => anchors(&read(&path)),
    };
    if anchors.iter().any(|known| known == anchor) {
        Ok(())
    } else {
        Err(format!("is no heading; there are {anchors:?}"))
    }
}

/// What inline links and images point to, outside code.
fn targets(text: &str) -> Vec<String> {
    let mut targets = Vec::new();
    for line in prose(text) {
        for (at, _) in line.match_indices("](") {
            let in_code = line[..at].matches('`').count() % 2 == 1;
            let target = line[at + 2..].split_once(')').map(|(target, _)| target);
            targets.extend(target.filter(|_| !in_code).map(str::to_owned));
        }
    }
    targets
}

/// What hosts make of the headings.
fn anchors(text: &str) -> Vec<String> {
    let headings = prose(text).filter(|line| line.starts_with('#'));
    let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    headings
        .map(|line| line.trim_start_matches('#').trim().to_lowercase())
        .map(|title| {
            title
                .chars()
                .filter(kept)
                .collect::<String>()
                .replace(' ', "-")
        })
        .collect()
}

/// The lines outside fenced code.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut code = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        code ^= fence;
        !code && !fence
    })
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
