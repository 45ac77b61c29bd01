//! The manual describes one release. Only the changelog and the page on compatibility name those before 0.1.5.

use std::path::PathBuf;

use crate::workspace::root;

const OLD_RELEASES: [&str; 5] = ["0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.1.4"];

#[test]
fn only_the_upgrade_notes_name_old_releases() {
    let exempt = ["CHANGELOG.md", "docs/reference/compatibility.md"].map(|page| root().join(page));
    let pages = pages();
    assert!(exempt.iter().all(|page| pages.contains(page)), "{pages:?}");
    let mut found = Vec::new();
    for page in pages.iter().filter(|page| !exempt.contains(page)) {
        let text = std::fs::read_to_string(page).expect("a page is text");
        for (index, line) in text.lines().enumerate() {
            if names_old_release(line) {
                found.push(format!("{}:{}", page.display(), index + 1));
            }
        }
    }
    assert!(found.is_empty(), "these name an old release: {found:#?}");
}

#[test]
fn old_releases_are_noticed() {
    assert!(names_old_release("A node of 0.1.4 or earlier"));
    assert!(names_old_release("It was added in v0.1.0."));
    assert!(!names_old_release("0.1.5, 0.1.40, 0.2.0 and 10.0.1.4:7400"));
}

fn names_old_release(line: &str) -> bool {
    line.split(|c: char| !c.is_ascii_digit() && c != '.')
        .any(|number| OLD_RELEASES.contains(&number.trim_matches('.')))
}

/// The Markdown files of the repository, without hidden folders and those that tools generate.
fn pages() -> Vec<PathBuf> {
    let mut pages = Vec::new();
    let mut folders = vec![root()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder can be listed") {
            let path = entry.expect("a folder can be listed").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.starts_with('.') || matches!(&*name, "target" | "dist" | "node_modules") {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|ending| ending == "md") {
                pages.push(path);
            }
        }
    }
    pages
}
