//! The options of jobs and kept messages, and the rules for them. The library, the command and the HTTP API all check them here.

use std::ops::Range;
use std::time::Duration;

use rolecast_kept::NAME_BYTES_MAX;

use crate::{KeyedJob, Queue, Submit};

/// The time to live of a job that nobody waits for, unless its submitter sets one.
pub(super) const UNAWAITED_TIME_TO_LIVE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// How an interface writes the options, for the texts of errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spelling {
    /// Methods, such as `key`.
    Library,
    /// Flags, such as `--message-key`.
    Command,
    /// Query parameters, such as `message_key`.
    Http,
}

/// The options of a kept message or job.
#[derive(Clone, Debug, Default)]
pub struct KeepOptions {
    /// `None` if it is not kept.
    pub time_to_live: Option<Duration>,
    /// See [`KeptSubmit::delay`](crate::KeptSubmit::delay).
    pub delay: Option<Duration>,
    /// See [`KeptSubmit::id`](crate::KeptSubmit::id).
    pub id: Option<String>,
    /// See [`KeptSubmit::key`](crate::KeptSubmit::key).
    pub key: Option<String>,
    /// See [`KeptSubmit::group`](crate::KeptSubmit::group).
    pub group: Option<String>,
    /// See [`KeptSubmit::replace`](crate::KeptSubmit::replace).
    pub replaces: bool,
    /// See [`KeptSubmit::reschedule`](crate::KeptSubmit::reschedule).
    pub reschedules: bool,
}

/// The options of a job of any kind.
#[derive(Clone, Debug, Default)]
pub struct JobOptions {
    /// See [`Submit::priority`].
    pub priority: u8,
    /// See [`Submit::attempts`].
    pub attempts: Option<u32>,
    /// See [`Submit::back_off`].
    pub back_off: Option<Range<Duration>>,
    /// See [`Submit::deadline`].
    pub deadline: Option<Duration>,
    /// See [`Submit::timeout`].
    pub timeout: Option<Duration>,
    /// See [`Queue::job`].
    pub key: Option<String>,
    /// See [`KeyedJob::parts`].
    pub parts: Option<u64>,
    /// See [`KeyedJob::part`].
    pub part: Option<String>,
    /// See [`Submit::keep`].
    pub keep: KeepOptions,
}

impl Spelling {
    /// Writes an option, given its name as a query parameter.
    fn of(self, option: &str) -> String {
        match (self, option) {
            (Spelling::Library, "key") => "`job`".to_owned(),
            (Spelling::Library, "message_key") => "`key`".to_owned(),
            (Spelling::Command, "key") => "--job".to_owned(),
            (Spelling::Command, _) => format!("--{}", option.replace('_', "-")),
            (Spelling::Library | Spelling::Http, _) => format!("`{option}`"),
        }
    }
}

impl KeepOptions {
    /// Checks the values, and that they go together.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn check(&self, spelling: Spelling) -> Result<(), String> {
        let name = |option| spelling.of(option);
        let Some(time_to_live) = self.time_to_live else {
            return self.first_given().map_or(Ok(()), |option| {
                let example = match spelling {
                    Spelling::Library => "`keep`",
                    Spelling::Command => "--keep 7d",
                    Spelling::Http => "keep=7d",
                };
                Err(format!(
                    "{} is for kept messages: add a time to live, such as {example}",
                    name(option)
                ))
            });
        };
        if time_to_live.as_millis() == 0 {
            return Err("the time to live is at least a millisecond".to_owned());
        }
        if self.replaces && self.key.is_none() {
            return Err(format!(
                "{} removes the earlier messages with the same key, and this one has no key: add {}",
                name("replace"),
                name("message_key")
            ));
        }
        if self.reschedules && self.id.is_none() {
            return Err(format!(
                "{} replaces the job with the same id, and this one has no id: add {}",
                name("reschedule"),
                name("id")
            ));
        }
        check_name("id", self.id.as_deref())?;
        check_name("key", self.key.as_deref())?;
        check_name("group", self.group.as_deref())
    }

    /// Checks that a job with these options can have `free_id`, for which this released type has no field.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn check_free_id(&self, spelling: Spelling) -> Result<(), String> {
        if self.id.is_some() {
            return Ok(());
        }
        Err(format!(
            "{} frees the id of a kept job when the job ends, and this one has no id: add {}",
            spelling.of("free_id"),
            spelling.of("id")
        ))
    }

    /// The first option that only a kept message can have.
    fn first_given(&self) -> Option<&'static str> {
        let options = [
            ("id", self.id.is_some()),
            ("message_key", self.key.is_some()),
            ("group", self.group.is_some()),
            ("replace", self.replaces),
            ("reschedule", self.reschedules),
            ("delay", self.delay.is_some()),
        ];
        options
            .into_iter()
            .find_map(|(option, is_given)| is_given.then_some(option))
    }
}

impl JobOptions {
    /// Why a job that nobody waits for is refused in a mesh without keepers.
    pub const NO_KEEPERS: &str = "a job that nobody waits for is stored, but no node keeps messages, as far as this one knows: wait for the job's result, or start the electors with a store, such as `rolecast node --elector 1/1 --store DIR`";

    /// Keeps a job that nobody waits for, because its loss would go unnoticed.
    ///
    /// # Errors
    /// A sentence that names the option that kept jobs lack.
    pub fn keep_unawaited(&mut self, spelling: Spelling) -> Result<(), String> {
        if self.keep.time_to_live.is_some() {
            return Ok(());
        }
        if self.key.is_some() {
            return Err("a job that nobody waits for is kept, and a keyed job cannot be kept: wait for its result".to_owned());
        }
        if self.deadline.is_some() {
            return Err(format!(
                "a job that nobody waits for is kept, and a kept job has no deadline: replace {} with {}, or wait for the result",
                spelling.of("deadline"),
                spelling.of("keep")
            ));
        }
        self.keep.time_to_live = Some(UNAWAITED_TIME_TO_LIVE);
        Ok(())
    }

    /// Checks the values, and that they go together.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn check(&self, spelling: Spelling) -> Result<(), String> {
        let name = |option| spelling.of(option);
        let is_kept = self.keep.time_to_live.is_some();
        let has_parts = self.parts.is_some() || self.part.is_some();
        Err(match self.key.as_deref() {
            key if is_kept && (key.is_some() || has_parts) => format!(
                "a keyed job cannot be kept: leave out {}, {} and {}; the key of a kept job is {}",
                name("key"),
                name("parts"),
                name("part"),
                name("message_key")
            ),
            None if is_kept && self.deadline.is_some() => {
                format!(
                    "a kept job has no deadline: {} says how long it waits",
                    name("keep")
                )
            }
            None if has_parts => format!("only a keyed job has parts: add {}", name("key")),
            Some("") => format!(
                "{} is empty: all clients of a keyed job name the same key",
                name("key")
            ),
            Some(_) if self.parts == Some(0) => {
                format!("{} is 0: a keyed job has at least one part", name("parts"))
            }
            Some(_) if self.deadline.is_some() => {
                format!("a keyed job has no deadline: use {}", name("timeout"))
            }
            _ => return self.keep.check(spelling),
        })
    }

    /// Gives a job the options that every plain job may have.
    pub fn apply_to(&self, job: Submit) -> Submit {
        let job = set(job.priority(self.priority), self.attempts, Submit::attempts);
        let job = set(job, self.back_off.clone(), Submit::back_off);
        let job = set(job, self.deadline, Submit::deadline);
        set(job, self.timeout, Submit::timeout)
    }

    /// The keyed job that these options describe, if they have a key.
    #[must_use]
    pub fn keyed_job(&self, queue: &Queue) -> Option<KeyedJob> {
        let job = queue.job(self.key.as_ref()?).priority(self.priority);
        let job = set(job, self.parts, KeyedJob::parts);
        let job = set(job, self.part.as_ref(), |job, name| job.part(name));
        let job = set(job, self.attempts, KeyedJob::attempts);
        let job = set(job, self.back_off.clone(), KeyedJob::back_off);
        Some(set(job, self.timeout, KeyedJob::timeout))
    }
}

/// Checks an id, a key or a group.
pub(super) fn check_name(what: &str, name: Option<&str>) -> Result<(), String> {
    let problem = match name {
        Some("") => "cannot be empty".to_owned(),
        Some(name) if name.len() > NAME_BYTES_MAX => {
            format!(
                "has at most {NAME_BYTES_MAX} bytes, and this one has {}",
                name.len()
            )
        }
        Some(name) if name.contains(char::is_control) => {
            "cannot contain control characters".to_owned()
        }
        _ => return Ok(()),
    };
    Err(format!("a message's {what} {problem}"))
}

/// Calls a builder's setter if there is a value.
fn set<Builder, T>(builder: Builder, value: Option<T>, set: fn(Builder, T) -> Builder) -> Builder {
    match value {
        Some(value) => set(builder, value),
        None => builder,
    }
}
