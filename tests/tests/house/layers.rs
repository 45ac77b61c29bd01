//! Inside each large crate, a module uses only those below it.

use std::path::PathBuf;

use crate::workspace::root;

/// Layers, lowest first. Each has its parts, and each part its modules, which may use each other.
type Layers = &'static [&'static [&'static [&'static str]]];

/// The layers of `protocol/src`, lowest first, as in ARCHITECTURE.md.
const ENGINE: Layers = &[
    &[
        &["canary"],
        &["due"],
        &["runs"],
        &["small_map"],
        &["vec_map"],
    ],
    &[&["api", "wire"]],
    &[&["flow"], &["group"]],
    &[&["link", "context"]],
    &[&["sender"], &["receiver"], &["calls"]],
    &[&["ordering"]],
    &[&["repair"]],
    &[&["engine"]],
];

/// The layers of `node/src`.
const LIBRARY: Layers = &[
    &[&["error"], &["runtime"]],
    &[&["node", "messaging"]],
    &[&["electors"]],
    &[&["jobs"]],
    &[&["kept"]],
    &[&["typed"], &["start"]],
    &[&["internal"]],
];

/// The pure crates that belong to a layer of the library. The layers below it may not use them.
const CRATES_OF_LAYERS: [(&str, &str); 3] = [
    ("rolecast_quorum", "electors"),
    ("rolecast_queue", "jobs"),
    ("rolecast_kept", "kept"),
];

/// The types of those crates that the core may name, because it only carries them.
const CARRIED_BY_THE_CORE: [&str; 3] = [
    // An inbox holds ordered messages in the electors' encoding.
    "rolecast_quorum::Ordered",
    "rolecast_quorum::Messages",
    // A simulated process holds the disk of its store.
    "rolecast_kept::simulated::SimDisk",
];

/// The layers of `membership/src`.
const MEMBERSHIP: Layers = &[
    &[
        &["audit"],
        &["canary"],
        &["id"],
        &["invariant"],
        &["random"],
        &["time"],
    ],
    &[&["budget"], &["record"], &["simulation"]],
    &[&["api"], &["wire"]],
    &[&["swim"], &["dissemination"], &["links"]],
    &[&["membership"]],
];

/// The layers of `node/gateway/src`.
const GATEWAY: Layers = &[
    &[&["describe"]],
    &[&["http"], &["history"]],
    &[&["auth"], &["daemon"]],
    &[&["findings"]],
    &[&["metrics"]],
    &[&["frames"]],
    &[&["streams"], &["jobs"]],
    &[&["api"]],
    &[&["server"]],
];

/// The layers of `node/cli/src`.
const COMMAND: Layers = &[
    &[&["terminal"]],
    &[&["settings"], &["children"]],
    &[&["mesh"]],
    &[&["sending"], &["receiving"]],
    &[&["kept"]],
    &[
        &["messaging"],
        &["jobs"],
        &["electors"],
        &["keys"],
        &["demo"],
        &["bench"],
    ],
    &[&["host"]],
    &[&["args", "completions", "parse"]],
];

#[test]
fn parts_of_the_engine_use_only_those_below() {
    check("protocol/src", &["fuzz", "hostile", "traces"], ENGINE);
}

#[test]
fn layers_of_the_library_use_only_those_below() {
    check("node/src", &[], LIBRARY);
}

#[test]
fn layers_of_the_library_use_no_crate_of_a_layer_above() {
    let lib = std::fs::read_to_string(root().join("node/src/lib.rs")).expect("it is text");
    for source in sources("node/src", &[]) {
        let found = crate_above(&source, &lib);
        assert_eq!(found, None, "in {}", source.file.display());
    }
}

#[test]
fn a_crate_of_a_layer_above_is_noticed() {
    let lib = "pub use rolecast_kept::{ScheduleSkips};";
    for (module, code, is_allowed) in [
        ("jobs", "use rolecast_kept::ConsumerId;", false),
        ("jobs", "use crate::{\n    Inbox, ScheduleSkips,\n};", false),
        ("jobs", "use rolecast_kept::simulated::SimDisk;", false),
        ("node", "let id = rolecast_queue::WorkerId::ANY;", false),
        ("node", "use rolecast_quorum::Ordered;", true),
        ("jobs", "counter!(\"rolecast_kept_total\");", true),
        ("kept", "use rolecast_kept::ConsumerId;", true),
    ] {
        let source = Source {
            file: PathBuf::new(),
            module: module.to_owned(),
            code: code_of(code),
        };
        assert_eq!(crate_above(&source, lib).is_none(), is_allowed, "{code}");
    }
}

#[test]
fn layers_of_membership_use_only_those_below() {
    check("membership/src", &["fuzz"], MEMBERSHIP);
}

/// They meet only as methods of `Membership`.
#[test]
fn the_parts_of_a_membership_do_not_import_each_other() {
    let sources = sources("membership/src/membership", &[]);
    assert!(sources.len() > 10, "only {} were seen", sources.len());
    for source in &sources {
        let file = source.file.display();
        for path in source.paths() {
            let part = path.strip_prefix("membership::");
            let is_part = part.is_some_and(|part| part.starts_with(char::is_lowercase));
            assert!(!is_part, "{file} uses `crate::{path}`");
        }
        let uses_super = source.code.iter().any(|line| line.contains("super::"));
        assert!(!uses_super, "{file} uses `super::`");
    }
}

#[test]
fn layers_of_the_gateway_use_only_those_below() {
    check("node/gateway/src", &[], GATEWAY);
}

#[test]
fn layers_of_the_command_use_only_those_below() {
    check("node/cli/src", &["main"], COMMAND);
}

/// A path such as `crate::Inbox` is one of the public API.
#[test]
fn layers_use_the_core_only_through_its_public_api_and_its_wall() {
    let sources = sources("node/src", &[]);
    let above = |source: &&Source| ["electors", "jobs", "kept"].contains(&source.module.as_str());
    let mut through_the_wall = 0;
    for source in sources.iter().filter(above) {
        let file = source.file.display();
        for path in source.paths() {
            let is_wall = path.starts_with("node::layer::");
            through_the_wall += usize::from(is_wall);
            let is_core = path.starts_with("node::") || path.starts_with("messaging::");
            assert!(is_wall || !is_core, "{file} uses `crate::{path}`");
        }
        for private in [".shared", ".outbox"] {
            let uses = source.code.iter().any(|line| line.contains(private));
            assert!(!uses, "{file} reaches into the core with `{private}`");
        }
    }
    assert!(through_the_wall > 10, "only {through_the_wall} were seen");
}

/// `lib.rs` hides the module `internal`.
#[test]
fn the_library_hides_nothing_but_its_internal_module() {
    const HIDDEN: &str = "doc(hidden)";
    for source in sources("node/src", &[]) {
        let hides = source.code.iter().any(|line| line.contains(HIDDEN));
        let file = source.file.display();
        assert!(!hides, "{file} hides an item: export it from `internal.rs`");
    }
    let lib = std::fs::read_to_string(root().join("node/src/lib.rs")).expect("it is text");
    let lib = code_of(&lib);
    let hidden = lib.windows(2).filter(|pair| pair[0].contains(HIDDEN));
    assert_eq!(
        Vec::from_iter(hidden.map(|pair| pair[1].as_str())),
        ["pub mod internal;"]
    );
}

/// Checks the modules in a crate's folder, except `without`.
fn check(folder: &str, without: &[&str], layers: Layers) {
    let lib = std::fs::read_to_string(root().join(folder).join("lib.rs")).expect("it is text");
    let place_of = |module: &str| {
        layers.iter().enumerate().find_map(|(layer, parts)| {
            let part = parts.iter().find(|part| part.contains(&module))?;
            Some((layer, *part))
        })
    };
    let mut imports = 0;
    for source in &sources(folder, without) {
        let Source { file, module, .. } = source;
        let (layer, part) = place_of(module).unwrap_or_else(|| panic!("give {module} its layer"));
        for path in source.paths() {
            for used in modules_in(path, &lib) {
                imports += 1;
                assert!(
                    part.contains(&used.as_str())
                        || place_of(&used).is_some_and(|(other, _)| other < layer),
                    "{} uses `crate::{used}`, which is not below {module}",
                    file.display()
                );
            }
        }
    }
    assert!(imports > 80, "only {imports} imports were seen");
}

/// A crate of a higher layer that a file of the library uses, directly or through a re-export in `lib.rs`.
fn crate_above(source: &Source, lib: &str) -> Option<&'static str> {
    let layer_of = |module: &str| {
        let mut layers = LIBRARY.iter();
        layers.position(|parts| parts.iter().any(|part| part.contains(&module)))
    };
    let own_layer = layer_of(&source.module);
    let is_core = own_layer == layer_of("node");
    let is_in_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let code = source.code.join(" ");
    let paths = code.split(|c| !is_in_path(c));
    let paths = paths.filter(|path| !(is_core && CARRIED_BY_THE_CORE.contains(path)));
    let mut used = Vec::from_iter(paths.flat_map(|path| path.split("::")).map(str::to_owned));
    used.extend(source.paths().flat_map(|path| origins_of(path, lib)));
    let mut crates = CRATES_OF_LAYERS.into_iter();
    let (name, _) = crates.find(|(name, owner)| {
        layer_of(owner) > own_layer && used.iter().any(|word| word == name)
    })?;
    Some(name)
}

/// The crate's own top modules that a path names.
fn modules_in(path: &str, lib: &str) -> Vec<String> {
    let mut modules = origins_of(path, lib);
    modules.retain(|name| !name.starts_with("rolecast_") && name != "bytes" && name != "self");
    modules
}

/// The top modules and other crates that a path names. The crate's public names are looked up in its `lib.rs`.
fn origins_of(path: &str, lib: &str) -> Vec<String> {
    let is_in_name = |c: char| c.is_alphanumeric() || c == '_';
    let first = path.split(|c| !is_in_name(c)).next().unwrap_or_default();
    // These two macros are at the root because they are exported.
    if matches!(first, "canaries" | "planted") {
        return Vec::new();
    }
    if first.starts_with(char::is_lowercase) {
        return vec![first.to_owned()];
    }
    let list = path
        .strip_prefix('{')
        .and_then(|list| list.split('}').next());
    let names: Vec<&str> = list
        .unwrap_or(first)
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .collect();
    let exports = lib.split("pub use ").skip(1);
    let exports = exports.map(|export| export.trim_start_matches("crate::"));
    let exports = exports.filter(|export| {
        let export = export.split(';').next().unwrap_or_default();
        export
            .split(|c| !is_in_name(c))
            .any(|word| names.contains(&word))
    });
    let modules = exports.filter_map(|export| Some(export.split_once("::")?.0));
    modules.map(str::to_owned).collect()
}

/// A file without its comments and test modules.
struct Source {
    file: PathBuf,
    /// The top module to which it belongs.
    module: String,
    code: Vec<String>,
}

impl Source {
    /// What follows each `crate::`, up to the end of its line.
    fn paths(&self) -> impl Iterator<Item = &str> {
        let lines = self.code.iter();
        lines.flat_map(|line| line.split("crate::").skip(1))
    }
}

fn sources(folder: &str, without: &[&str]) -> Vec<Source> {
    let folder = root().join(folder);
    let mut paths = vec![folder.clone()];
    let mut sources = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = std::fs::read_dir(&path).expect("it is a folder");
            paths.extend(entries.map(|entry| entry.expect("it can be listed").path()));
            continue;
        }
        let file = path.strip_prefix(&folder).expect("it is below");
        let top = file.iter().next().and_then(|top| top.to_str());
        let module = top.expect("it has a name").trim_end_matches(".rs");
        if path.extension().is_some_and(|ending| ending == "rs")
            && module != "lib"
            && !without.contains(&module)
        {
            sources.push(Source {
                file: file.to_owned(),
                module: module.to_owned(),
                code: code_of(&std::fs::read_to_string(&path).expect("it is text")),
            });
        }
    }
    sources
}

/// The lines of a file without comments and test modules. An import of several lines becomes one line.
fn code_of(text: &str) -> Vec<String> {
    let mut code: Vec<String> = Vec::new();
    let mut previous = "";
    let mut in_tests = false;
    for line in text.lines() {
        in_tests |= previous == "#[cfg(test)]" && line.contains("mod ") && line.ends_with('{');
        if !in_tests && !line.trim_start().starts_with("//") {
            match code.last_mut().filter(|last| is_open_import(last)) {
                Some(import) => {
                    if import.ends_with(',') && line.trim() != "};" {
                        import.push(' ');
                    }
                    import.push_str(line.trim());
                }
                None => code.push(line.to_owned()),
            }
        }
        in_tests &= line != "}";
        previous = line;
    }
    code
}

fn is_open_import(line: &str) -> bool {
    let line = line.trim_start().trim_start_matches("pub ");
    line.starts_with("use ") && !line.contains(';')
}
