//! The stored seeds that find planted bugs.
//!
//! A stored seed costs two runs where a search costs hundreds.
//! A change of behaviour can move a bug to other seeds; `UPDATE_GOLDENS=1 cargo test-long planted` then searches again.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::sync::Mutex;

/// Asserts that each bug of a level shows at its seed in `tests/simulator/canaries.txt`.
///
/// Each bug has a name and a limit for the search. `shows` has to check that the seed passes without the bug.
pub(crate) fn assert_found<Bug: Copy>(
    level: &str,
    bugs: impl IntoIterator<Item = (Bug, String, u64)>,
    shows: impl Fn(Bug, u64) -> bool,
) {
    let updates = std::env::var_os("UPDATE_GOLDENS").is_some();
    let stored = with_stored(false, |stored| stored.clone());
    let mut missed = Vec::new();
    for (bug, name, seeds_max) in bugs {
        let key = format!("{level} {name}");
        let kept = stored.get(&key).copied();
        if kept.is_some_and(|seed| seed < seeds_max && shows(bug, seed)) {
            continue;
        }
        let search = || (0..seeds_max).find(|&seed| shows(bug, seed));
        match updates.then(search).flatten() {
            Some(seed) => drop(with_stored(true, |stored| stored.insert(key, seed))),
            None => missed.push(format!("{name}: stored {kept:?}, limit {seeds_max}")),
        }
    }
    let advice = if updates {
        "no seed below the limit shows these bugs"
    } else {
        "to search again: UPDATE_GOLDENS=1 cargo test-long planted"
    };
    assert!(missed.is_empty(), "not found: {missed:#?}\n{advice}");
}

/// Reads the file, which the tests of all levels share, and writes it back if `writes` is set.
fn with_stored<T>(writes: bool, then: impl FnOnce(&mut BTreeMap<String, u64>) -> T) -> T {
    static FILE: Mutex<()> = Mutex::new(());
    let _alone = FILE.lock().unwrap();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("canaries.txt");
    let text = fs::read_to_string(&path).expect("the file is there");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let entries = lines.map(|line| {
        let (key, seed) = line.rsplit_once(' ').expect("a line ends with a seed");
        (key.to_owned(), seed.parse().expect("a seed is a number"))
    });
    let mut stored = entries.collect();
    let result = then(&mut stored);
    if writes {
        let mut text = HEADING.to_owned();
        for (key, seed) in &stored {
            writeln!(text, "{key} {seed}").expect("strings take everything");
        }
        fs::write(&path, text).expect("the file can be written");
    }
    result
}

const HEADING: &str = "\
# The level, a planted bug, and a seed that fails with the bug and passes without it.
# `UPDATE_GOLDENS=1 cargo test-long planted` replaces the seeds that have stopped finding theirs.
";
