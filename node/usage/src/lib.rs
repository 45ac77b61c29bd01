//! Reads what people type: command lines, whose errors become one sentence, and the [`units`] in flags, files and URLs.
//!
//! The two commands and the gateway share this crate; it changes without notice.

pub mod shell;
pub mod units;

use std::ffi::OsString;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Parser};

/// Parses `args`, the first of which is the program's name.
///
/// If they ask for the help or the version, it prints that and ends the process.
///
/// # Errors
/// One sentence that says what is wrong with the arguments.
pub fn parse<C: Parser>(args: impl IntoIterator<Item: Into<OsString>>) -> Result<C, String> {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    C::try_parse_from(&args).map_err(|error| {
        let shows_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
        if !error.use_stderr() || shows_help {
            complete::<C>()
                .try_get_matches_from(&args)
                .err()
                .unwrap_or(error)
                .exit();
        }
        let words = args.iter().skip(1);
        let words: Vec<String> = words
            .map(|word| word.to_string_lossy().into_owned())
            .collect();
        complaint(error, &complete::<C>(), &words)
    })
}

/// The command with its deferred subcommands built. Each keeps its own summary, which the comment on its arguments would replace.
#[must_use]
pub fn complete<C: Parser>() -> Command {
    let declared = C::command();
    let mut command = C::command();
    command.build();
    command.mut_subcommands(|built| {
        let own = declared.find_subcommand(built.get_name());
        match own.and_then(|own| Some((own.get_about()?.clone(), own.get_long_about()))) {
            Some((about, long)) => built
                .about(about)
                .long_about(long.cloned().map_or(Resettable::Reset, Resettable::Value)),
            None => built,
        }
    })
}

/// What is wrong with these words, in one sentence.
fn complaint(mut error: clap::Error, cli: &Command, words: &[String]) -> String {
    let asked = asked(cli, words);
    let command = asked.last().copied().unwrap_or(cli);
    hide(&mut error, command);
    let names: Vec<&str> = asked.iter().map(|command| command.get_name()).collect();
    sentence(&error.render().to_string(), &names.join(" "))
}

/// The command that was asked for, as far as the words name one, after those that it belongs to.
fn asked<'a>(cli: &'a Command, words: &[String]) -> Vec<&'a Command> {
    let mut path = vec![cli];
    // Flags that come before a subcommand have no values.
    for word in words.iter().filter(|word| !word.starts_with('-')) {
        match path
            .last()
            .and_then(|command| command.find_subcommand(word))
        {
            Some(subcommand) => path.push(subcommand),
            None => break,
        }
    }
    path
}

/// Removes the hidden subcommands from the list in an error.
fn hide(error: &mut clap::Error, command: &Command) {
    let is_shown = |name: &String| {
        let subcommand = command.find_subcommand(name);
        subcommand.is_none_or(|subcommand| !subcommand.is_hide_set())
    };
    for kind in [
        ContextKind::ValidSubcommand,
        ContextKind::SuggestedSubcommand,
    ] {
        if let Some(ContextValue::Strings(names)) = error.remove(kind) {
            let shown: Vec<String> = names.into_iter().filter(is_shown).collect();
            if !shown.is_empty() {
                error.insert(kind, ContextValue::Strings(shown));
            }
        }
    }
}

/// One sentence out of clap's paragraphs.
fn sentence(text: &str, command: &str) -> String {
    let paragraphs = text.split("\n\n").map(|paragraph| {
        let words: Vec<&str> = paragraph.split_whitespace().collect();
        words.join(" ")
    });
    let mut parts = Vec::new();
    for paragraph in paragraphs {
        if let Some(wrong) = paragraph.strip_prefix("error: ") {
            parts.push(wrong.to_owned());
        } else if let Some(tip) = paragraph.strip_prefix("tip: ") {
            parts.push(tip.replace(" tip: ", "; "));
        }
    }
    parts.push(format!("see `{command} --help`"));
    parts.join("; ")
}
