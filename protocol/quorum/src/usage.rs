//! Which channels the last generations have used, so that the holders of other roles are told of no loss when a generation ends.
//!
//! A [`Usage`] may name too many channels, but never too few. It only grows, and electors that merge each other's arrive at the same value.
//! `seat/usage.rs` has the rules by which the founders of a generation know all that its predecessor has used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rolecast_membership::{ROLE_NAME_BYTES_MAX, RoleName};
use serde::{Deserialize, Serialize};

/// The most generations that are remembered.
const GENERATIONS_MAX: usize = 4;
/// The most names of one generation. Each costs a write before its first message.
const NAMES_MAX: usize = 64;

/// The channels that the last generations may have used. It is cheap to clone, and to compare with a clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    digest: u64,
    generations: Arc<BTreeMap<u64, GenerationUsage>>,
}

/// The channels that one generation may have used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationUsage {
    /// The generation before this one.
    pub predecessor: Predecessor,
    /// The latest time of the bootstrap by any founder's wall clock, in milliseconds.
    pub founded_ms: u64,
    /// Names are cut to this many characters, so that they remain few. At 0, every channel counts as used.
    pub name_chars: usize,
    /// The names of the channels.
    pub names: BTreeSet<String>,
}

/// What a generation has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Predecessor {
    /// No founder has told this elector yet.
    Unreported,
    /// The founders knew of no earlier generation.
    Nothing,
    /// The founders had a majority of this generation's directories.
    Generation(u64),
    /// The founders cannot tell what was ordered before them.
    Unknown,
}

/// Which of a listener's channels may have had a message in a generation, or in those between it and the current one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedChannels {
    /// The number of the generation.
    pub generation: u64,
    /// The channels. For a pattern, this has some channel that matches it.
    pub channels: BTreeSet<RoleName>,
}

impl UsedChannels {
    /// Whether this record is of `generation`, and a holder of this role or pattern has missed nothing since.
    pub(crate) fn had_no_message_for(&self, generation: u64, name: &RoleName) -> bool {
        let matches = |channel| name.subscribes_to(channel);
        let is_used =
            self.channels.contains(name) || name.is_pattern() && self.channels.iter().any(matches);
        self.generation == generation && !is_used
    }
}

impl GenerationUsage {
    /// A generation that has used the channels with these names.
    pub fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        GenerationUsage {
            predecessor: Predecessor::Unreported,
            founded_ms: 0,
            name_chars: ROLE_NAME_BYTES_MAX,
            names: names.into_iter().map(str::to_owned).collect(),
        }
    }

    /// A generation that may have used any channel.
    pub(crate) fn everything() -> Self {
        GenerationUsage {
            name_chars: 0,
            ..GenerationUsage::of([])
        }
    }

    /// Whether the holder of this role or pattern may have been sent a message.
    fn concerns(&self, name: &RoleName) -> bool {
        if self.name_chars == 0 {
            return true;
        }
        match name.prefix().map(|prefix| cut(prefix, self.name_chars)) {
            Some(prefix) => self.names.iter().any(|used| used.starts_with(prefix)),
            None => self.names.contains(cut(name.as_str(), self.name_chars)),
        }
    }

    fn merge(&mut self, other: &GenerationUsage) {
        self.predecessor = match (self.predecessor, other.predecessor) {
            (Predecessor::Unreported, known) | (known, Predecessor::Unreported) => known,
            (own, theirs) if own == theirs => own,
            _ => Predecessor::Unknown,
        };
        self.founded_ms = self.founded_ms.max(other.founded_ms);
        let fitting = |chars: usize| {
            let mut names = BTreeSet::new();
            for name in self.names.iter().chain(&other.names) {
                names.insert(cut(name, chars));
                if names.len() > NAMES_MAX {
                    return None;
                }
            }
            Some((chars, names.into_iter().map(str::to_owned).collect()))
        };
        let longest = self.name_chars.min(other.name_chars);
        let (name_chars, names) = (1..=longest).rev().find_map(fitting).unwrap_or_default();
        self.name_chars = name_chars;
        self.names = names;
    }
}

impl Usage {
    /// The generations, by their numbers.
    pub fn generations(&self) -> &BTreeMap<u64, GenerationUsage> {
        &self.generations
    }

    /// Adds to what a generation has used. The result is within the limits, whatever `usage` holds.
    pub fn add(&mut self, generation: u64, usage: &GenerationUsage) {
        let known = self.generations.get(&generation);
        let mut merged = known.cloned().unwrap_or_else(|| GenerationUsage::of([]));
        merged.merge(usage);
        if known == Some(&merged) || self.has_dropped(generation) {
            return;
        }
        let generations = Arc::make_mut(&mut self.generations);
        generations.insert(generation, merged);
        if generations.len() > GENERATIONS_MAX {
            generations.pop_first();
        }
        self.digest = digest_of(generations);
    }

    /// Adds the generations of another elector.
    pub(crate) fn merge(&mut self, generations: &BTreeMap<u64, GenerationUsage>) {
        for (generation, usage) in generations.iter().rev().take(GENERATIONS_MAX) {
            self.add(*generation, usage);
        }
    }

    /// A hash that is the same on every machine.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Whether this record stays true if a generation orders a message in this channel.
    pub(crate) fn allows(&self, generation: u64, channel: &RoleName) -> bool {
        match self.generations.get(&generation) {
            Some(usage) => usage.concerns(channel),
            None => self.has_dropped(generation),
        }
    }

    /// Which of these roles and patterns may have had messages from generation `since` until `current` began; `None` if that is unknown.
    pub(crate) fn used_since<'a>(
        &self,
        since: u64,
        current: u64,
        names: impl Iterator<Item = &'a RoleName>,
    ) -> Option<UsedChannels> {
        self.ancestors(current)
            .find(|(number, _)| *number == since)?;
        let channel_for = |name: &RoleName| match name.prefix() {
            Some(prefix) => {
                (name.only_match()).or_else(|| RoleName::new(&format!("{prefix}0")).ok())
            }
            None => Some(name.clone()),
        };
        let used = names.filter(|name| self.is_used_since(since, current, name));
        Some(UsedChannels {
            generation: since,
            channels: used.map(channel_for).collect::<Option<_>>()?,
        })
    }

    /// Whether a generation before `current` may have had a message for this role or pattern after this time of the wall clock.
    ///
    /// Clocks jump, so every remembered generation counts, and the time only rules out those before them.
    pub(crate) fn is_used_after(&self, wall_ms: u64, current: u64, name: &RoleName) -> bool {
        let oldest = self.ancestors(current).last();
        let oldest = oldest.filter(|(number, usage)| match usage.predecessor {
            Predecessor::Unreported => false,
            Predecessor::Nothing => true,
            // A generation's number is a time too, which does not fall when the clocks are set back.
            Predecessor::Generation(_) | Predecessor::Unknown => {
                usage.founded_ms.max(*number) < wall_ms
            }
        });
        oldest.is_none_or(|(since, _)| self.is_used_since(since, current, name))
    }

    /// Rival generations count too, although they are no ancestors.
    fn is_used_since(&self, since: u64, current: u64, name: &RoleName) -> bool {
        let mut later = self.generations.range(since..);
        later.any(|(number, usage)| *number != current && usage.concerns(name))
    }

    /// The generations before this one whose usage is known, the latest first.
    fn ancestors(&self, mut generation: u64) -> impl Iterator<Item = (u64, &GenerationUsage)> {
        std::iter::from_fn(move || {
            generation = match self.generations.get(&generation)?.predecessor {
                Predecessor::Generation(earlier) if earlier < generation => earlier,
                _ => return None,
            };
            Some((generation, self.generations.get(&generation)?))
        })
    }

    /// Whether a generation is too old to be remembered.
    fn has_dropped(&self, generation: u64) -> bool {
        self.generations.len() >= GENERATIONS_MAX
            && self.generations.keys().all(|known| generation < *known)
    }
}

/// The first characters of a name.
fn cut(name: &str, chars: usize) -> &str {
    if name.len() <= chars {
        return name;
    }
    name.char_indices()
        .nth(chars)
        .map_or(name, |(end, _)| &name[..end])
}

/// FNV-1a.
fn digest_of(generations: &BTreeMap<u64, GenerationUsage>) -> u64 {
    let mut bytes = Vec::new();
    for (number, usage) in generations {
        let predecessor = match usage.predecessor {
            Predecessor::Unreported => 0,
            Predecessor::Nothing => 1,
            Predecessor::Unknown => 2,
            Predecessor::Generation(earlier) => earlier.wrapping_add(3),
        };
        for field in [
            *number,
            predecessor,
            usage.founded_ms,
            usage.name_chars as u64,
        ] {
            bytes.extend(field.to_le_bytes());
        }
        for name in &usage.names {
            bytes.extend(name.bytes().chain([u8::MAX]));
        }
    }
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_names_are_shortened_alike_in_any_order() {
        let names = Vec::from_iter((0..200).map(|number| format!("größe:{number}")));
        let mut at_once = Usage::default();
        at_once.add(1, &GenerationUsage::of(names.iter().map(String::as_str)));
        let mut singly = Usage::default();
        for name in names.iter().rev() {
            singly.add(1, &GenerationUsage::of([name.as_str()]));
        }
        assert_eq!(singly, at_once);
        let is_used = |name: &str| singly.allows(1, &RoleName::address(name).expect("a name"));
        assert!(names.iter().all(|name| is_used(name)));
        assert!(is_used("g*") && is_used("größe:19*"));
        assert!(!is_used("chat") && !is_used("größe") && !is_used("größe:x*"));
    }
}
