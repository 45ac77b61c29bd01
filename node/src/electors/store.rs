//! The file `elector` in a state directory, with what an elector remembers across a restart.
//!
//! ```text
//! rolecast elector 1
//! directory 5741290
//! ceiling 1798286536321
//! leases-ms 2000 10000
//! long-client 1798286470790
//! group 1798286470785 3 1:1798286470785:6675760133412300163 2:…
//! end
//! ```
//!
//! A `group` line has the number of its generation, its step, and seat, number and nonce of each member.
//! `proposed` lines of the same form follow for later groups that may exist.
//!
//! The file `elector-channels` is described in `usage_file.rs`.
//!
//! The file `elector-stopped` is not empty if the elector was stopped while its group worked, and has not voted since.
//!
//! The file `elector-boot` has the kernel's boot id from the elector's first vote until it is stopped.
//! An elector that finds the current id there was killed while its machine kept running; after a power cut, the id differs.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rolecast_quorum::{Configuration, Directory, DirectoryId, DurableState, LeaseLength, Voter};

use super::size::Size;
use super::usage_file;
use crate::error::StartError;
use crate::node::layer::{StateDir, beside_the_runtime, read};

const FILE: &str = "elector";
const USED_FILE: &str = "elector-channels";
const STOPPED_FILE: &str = "elector-stopped";
const BOOT_FILE: &str = "elector-boot";
const SIZE_FILE: &str = "elector-seats";
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
const HEADER: &str = "rolecast elector 1";

/// Where an elector stores what it remembers.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    medium: Medium,
    directory: Directory,
    /// Whether the elector was stopped or killed, so that its group may be working without it.
    pub(super) was_stopped: bool,
    /// The kernel's boot id; empty where there is none.
    boot_id: String,
    /// What the file `elector-seats` held at the start; see `size.rs`.
    size: Option<Size>,
}

#[derive(Clone, Debug)]
enum Medium {
    Real(StateDir),
    #[cfg(feature = "simulation")]
    Simulated(crate::node::layer::Disk, PathBuf),
}

impl Store {
    /// Reads the elector's files. `random` provides the id of a new directory.
    ///
    /// The id is written before any other elector learns it. Otherwise a crash could lose an id that the first group lists, and the group would wait for ever.
    pub(crate) async fn open(state: StateDir, random: u64) -> Result<Self, StartError> {
        let path = state.file(FILE);
        let files = [
            path.clone(),
            state.file(USED_FILE),
            state.file(STOPPED_FILE),
            state.file(BOOT_FILE),
            PathBuf::from(BOOT_ID_PATH),
            state.file(SIZE_FILE),
        ];
        let [text, used, stopped, voted_in, boot_id, size] =
            beside_the_runtime(move || files.map(|file| read(&file))).await;
        let text = text?;
        let is_new = text.is_none();
        let mut store = Store::new(Medium::Real(state), path, text, random)?;
        if is_new {
            // If the disk is full, the write of the first group reports that, and is repeated.
            let _ = store.write_file(FILE, render(&store.directory)).await;
        }
        // Without a boot id, a kill counts as a power cut.
        store.boot_id = boot_id.ok().flatten().unwrap_or_default();
        let was_killed = voted_in?.is_some_and(|id| !id.is_empty() && id == store.boot_id);
        store.was_stopped = was_killed || stopped?.is_some_and(|text| !text.is_empty());
        store.size = size?.as_deref().and_then(Size::parse);
        Ok(store.with_used(used?.as_deref()))
    }

    /// Fails as [`open`](Self::open) would, and writes nothing. It blocks.
    pub(crate) fn check(state: &StateDir) -> Result<(), StartError> {
        for name in [USED_FILE, STOPPED_FILE, BOOT_FILE, SIZE_FILE] {
            read(&state.file(name))?;
        }
        let path = state.file(FILE);
        let text = read(&path)?;
        Store::new(Medium::Real(state.clone()), path, text, 0).map(drop)
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn simulated(
        disk: crate::node::layer::Disk,
        path: PathBuf,
        random: u64,
    ) -> Result<Self, StartError> {
        let text = disk.read(&path);
        let used = disk.read(&path.join(USED_FILE));
        let size = disk.read(&path.join(SIZE_FILE));
        let is_new = text.is_none();
        let medium = Medium::Simulated(disk.clone(), path.clone());
        let mut store = Store::new(medium, path.clone(), text, random)?;
        if is_new {
            disk.write(&path, Some(render(&store.directory)));
        }
        store.size = size.as_deref().and_then(Size::parse);
        Ok(store.with_used(used.as_deref()))
    }

    fn with_used(mut self, text: Option<&str>) -> Self {
        let stored = &mut self.directory.stored;
        let used = text.and_then(|text| usage_file::parse(text, &stored.roster));
        stored.used = used.unwrap_or_default();
        self
    }

    fn new(
        medium: Medium,
        path: PathBuf,
        text: Option<String>,
        random: u64,
    ) -> Result<Self, StartError> {
        let fresh = Directory {
            id: DirectoryId::from_random(random),
            stored: DurableState::default(),
        };
        let directory = text.map_or(Some(fresh), |text| parse(&text));
        let directory = directory.ok_or_else(|| StartError::State {
            path,
            problem: "is damaged, or was written by a later release: remove it, and this elector joins the others as a new one".to_owned(),
            source: None,
        })?;
        Ok(Store {
            medium,
            directory,
            was_stopped: false,
            boot_id: String::new(),
            size: None,
        })
    }

    /// The directory as it was last written.
    pub(super) fn directory(&self) -> Directory {
        self.directory.clone()
    }

    pub(super) fn size(&self) -> Option<Size> {
        self.size
    }

    /// Whether the elector has ever known of a group.
    pub(super) fn has_group(&self) -> bool {
        self.directory.stored.roster.group.is_some()
    }

    pub(super) async fn write_size(&self, size: Size) -> io::Result<()> {
        self.write_file(SIZE_FILE, size.render()).await
    }

    /// Writes and syncs the files that have changed; returns the updated store.
    pub(super) async fn write(mut self, durable: DurableState) -> io::Result<Store> {
        let before = self.directory.clone();
        self.directory.stored = durable;
        // The channels are written first, because a stored roster vouches for the channels of the groups before it.
        let used = &self.directory.stored.used;
        if *used != before.stored.used {
            self.write_file(USED_FILE, usage_file::render(used)).await?;
        }
        let text = render(&self.directory);
        if text != render(&before) {
            self.write_file(FILE, text).await?;
        }
        Ok(self)
    }

    /// Records that the elector votes.
    pub(super) async fn write_voting(self) {
        self.write_readiness(BOOT_FILE, &self.boot_id).await;
        if self.was_stopped {
            self.write_readiness(STOPPED_FILE, "").await;
        }
    }

    /// Records that the elector is stopped, and whether its group works.
    pub(super) async fn write_stopped(self, is_working: bool) {
        if is_working {
            let text = "while its group worked\n";
            self.write_readiness(STOPPED_FILE, text).await;
        }
        self.write_readiness(BOOT_FILE, "").await;
    }

    /// Writes a file that affects only the elector's readiness after a restart.
    async fn write_readiness(&self, name: &'static str, text: &str) {
        if matches!(self.medium, Medium::Real(_))
            && let Err(error) = self.write_file(name, text.to_owned()).await
        {
            tracing::warn!(%error, "this elector cannot record whether it was stopped, so its readiness may be wrong after a restart");
        }
    }

    async fn write_file(&self, name: &'static str, text: String) -> io::Result<()> {
        match self.medium.clone() {
            Medium::Real(state) => {
                let written = move || {
                    state.write(name, &text).map_err(|error| {
                        let path = state.file(name);
                        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
                    })?;
                    state.reserve();
                    Ok(())
                };
                beside_the_runtime(written).await
            }
            #[cfg(feature = "simulation")]
            Medium::Simulated(disk, path) => {
                tokio::time::sleep(Duration::from_millis(5)).await;
                let path = if name == FILE { path } else { path.join(name) };
                disk.write(&path, Some(text));
                Ok(())
            }
        }
    }
}

fn render(Directory { id, stored }: &Directory) -> String {
    let mut text = format!(
        "{HEADER}\ndirectory {}\nceiling {}\nleases-ms {} {}\nlong-client {}\n",
        id.number(),
        stored.ceiling,
        stored.inherited.length().as_millis(),
        stored.lease.length().as_millis(),
        stored.long_client
    );
    let group = stored.roster.group.iter().map(|config| ("group", config));
    let proposed = stored.roster.proposed.iter();
    // Writing to a string cannot fail.
    for (key, config) in group.chain(proposed.map(|config| ("proposed", config))) {
        let _ = write!(text, "{key} {} {}", config.generation, config.step);
        for Voter {
            seat,
            number,
            nonce,
        } in &config.members
        {
            let _ = write!(text, " {seat}:{number}:{nonce}");
        }
        text.push('\n');
    }
    text + "end\n"
}

fn parse(text: &str) -> Option<Directory> {
    let mut lines = text.lines();
    lines.next().filter(|line| *line == HEADER)?;
    lines.next_back().filter(|line| *line == "end")?;
    let mut value = |key: &str| lines.next()?.strip_prefix(key)?.strip_prefix(' ');
    let lease = |ms: &str| LeaseLength::new(Duration::from_millis(ms.parse().ok()?));
    let id = DirectoryId::new(value("directory")?.parse().ok()?)?;
    let ceiling = value("ceiling")?.parse().ok()?;
    let (inherited, own) = value("leases-ms")?.split_once(' ')?;
    let mut stored = DurableState {
        ceiling,
        inherited: lease(inherited)?,
        lease: lease(own)?,
        long_client: value("long-client")?.parse().ok()?,
        ..DurableState::default()
    };
    for line in lines {
        match line.split_once(' ')? {
            ("group", rest) => stored.roster.group = Some(parse_config(rest)?),
            ("proposed", rest) => stored.roster.proposed.push(parse_config(rest)?),
            _ => return None,
        }
    }
    stored.is_valid().then_some(Directory { id, stored })
}

fn parse_config(text: &str) -> Option<Configuration> {
    let member = |word: &str| {
        let (seat, rest) = word.split_once(':')?;
        let (number, nonce) = rest.split_once(':')?;
        Some(Voter {
            seat: seat.parse().ok()?,
            number: number.parse().ok()?,
            nonce: nonce.parse().ok()?,
        })
    };
    let mut words = text.split(' ');
    Some(Configuration {
        generation: words.next()?.parse().ok()?,
        step: words.next()?.parse().ok()?,
        members: words.map(member).collect::<Option<_>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Format 1, which every later release has to read.
    const STORED: &str = "rolecast elector 1
directory 7
ceiling 70000
leases-ms 2000 10000
long-client 12
group 9 3 1:9:5 2:8:6 3:0:7
proposed 9 4 1:9:5
end
";

    #[test]
    fn the_file_is_read_as_it_was_written_and_no_part_of_it_is_taken_for_the_whole() {
        let directory = parse(STORED).expect("it is whole");
        assert_eq!(
            (directory.id.number(), directory.stored.ceiling),
            (7, 70_000)
        );
        assert_eq!(directory.stored.lease.length(), Duration::from_secs(10));
        assert_eq!(render(&directory), STORED);
        for length in 0..STORED.len() - 1 {
            assert_eq!(parse(&STORED[..length]), None, "{length} bytes");
        }
        assert_eq!(parse(&STORED.replace("3:0:7", "9:0:7")), None);
    }

    /// Each folder has the files of the first of three electors, as that release's command left them.
    /// The group had ordered a message for `ledger`, and the elector was stopped while a lock had a lease of 10 s.
    #[tokio::test]
    async fn the_files_of_every_release_open_whole() {
        let testdata = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/electors");
        for release in ["0.1.2", "0.1.3", "0.1.4", "0.1.5"] {
            let folder = testdata.join(release);
            let stored = |name| read(&folder.join(name)).expect("it is readable");
            let state = StateDir::open(folder.clone()).expect("it is a directory");
            let store = Store::open(state, 0).await.expect(release);
            let directory = store.directory();
            assert_eq!(Some(render(&directory)), stored(FILE), "{release}");
            assert_eq!(
                store.size().map(Size::render),
                stored(SIZE_FILE),
                "{release}"
            );
            let used = Some(&directory.stored.used).filter(|used| !used.generations().is_empty());
            assert_eq!(used.map(usage_file::render), stored(USED_FILE), "{release}");
            assert_eq!(store.was_stopped, release != "0.1.2", "{release}");
            assert_eq!(directory.stored.lease.length(), Duration::from_secs(10));
            let members = directory.stored.roster.group.expect(release).members;
            assert_eq!(members[0].directory(), Some(directory.id), "{release}");
            assert!(members.iter().all(|member| member.directory().is_some()));
        }
    }

    #[test]
    fn a_stored_member_whose_whole_nonce_is_random_has_no_directory() {
        let group = parse_config(&format!("9 0 1:9:{}", u64::MAX)).expect("it is whole");
        assert_eq!(group.members[0].directory(), None);
    }

    #[test]
    fn the_channels_of_a_single_elector_are_read_from_format_1() {
        let text = "9\nledger\nend\n";
        let mut roster = parse(STORED).expect("it is whole").stored.roster;
        assert_eq!(usage_file::parse(text, &roster), None);
        roster.group = parse_config("9 0 1:9:5");
        roster.proposed.clear();
        let used = usage_file::parse(text, &roster).expect("the elector was alone");
        let rewritten = usage_file::render(&used);
        assert!(rewritten.contains("\ngeneration 9 "), "{rewritten}");
        assert!(rewritten.ends_with("\nname ledger\nend\n"), "{rewritten}");
        assert_eq!(usage_file::parse(&rewritten, &roster), Some(used));
    }
}
