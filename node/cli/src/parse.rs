//! From the words of the command line to a command, or to one sentence that says what is wrong with them.

use crate::args::Cli;
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// The command line; help and version are printed here, and end the process.
///
/// # Errors
/// What is wrong, and whether the output is to be JSON all the same.
pub(crate) fn command_line() -> Result<Cli, (Failure, Output)> {
    rolecast_usage::parse(std::env::args_os()).map_err(|complaint| {
        let json = std::env::args_os().any(|word| word == "--json");
        (Failure::usage(with_our_name(complaint)), Output::new(json))
    })
}

/// Names our command if the user typed that of NATS or supervisorctl, since a similar spelling is no help then.
fn with_our_name(complaint: String) -> String {
    let hint = OTHER_NAMES.iter().find_map(|(theirs, ours)| {
        let unknown = format!("unrecognized subcommand '{theirs}'");
        let is_meant = complaint.starts_with(&unknown) && complaint.ends_with("`rolecast --help`");
        is_meant.then(|| format!("{unknown}; did you mean `rolecast {ours}`?"))
    });
    hint.unwrap_or(complaint)
}

const OTHER_NAMES: [(&str, &str); 8] = [
    ("cron", "schedule"),
    ("pub", "send"),
    ("publish", "send"),
    ("sub", "listen"),
    ("subscribe", "listen"),
    ("reply", "listen --reply"),
    ("status", "programs"),
    ("tail", "logs"),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn said(line: &str) -> String {
        rolecast_usage::parse::<Cli>(line.split(' ')).expect_err("something is wrong with it")
    }

    #[test]
    fn a_complaint_becomes_one_sentence() {
        for (line, sentence) in [
            (
                "rolecast node --lisen a:1",
                "unexpected argument '--lisen' found; a similar argument exists: '--listen'; see `rolecast node --help`",
            ),
            (
                "rolecast send",
                "the following required arguments were not provided: <ROLE>; see `rolecast send --help`",
            ),
            (
                "rolecast -v bench --json fanout --subs 0",
                "invalid value '0' for '--subs <N>': 0 is not in 1..=256; see `rolecast bench fanout --help`",
            ),
            (
                "rolecast frobnicate",
                "unrecognized subcommand 'frobnicate'; see `rolecast --help`",
            ),
        ] {
            assert_eq!(said(line), sentence, "{line}");
        }
    }

    /// `tests/cli/remedies.rs` runs those whose incidents one machine can stage.
    #[test]
    fn every_command_in_a_remedy_is_complete() {
        let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../gateway/src/findings");
        let mut commands = 0;
        for file in std::fs::read_dir(rules).unwrap() {
            let source = std::fs::read_to_string(file.unwrap().path()).unwrap();
            let code = source.lines().filter(|line| !line.trim().starts_with("//"));
            let quoted = code.flat_map(|line| line.split('`').skip(1).step_by(2));
            for command in quoted.filter(|quoted| quoted.starts_with("rolecast ")) {
                // This is a valid name, seat and size.
                let filled = |word: &str| {
                    word.split_once('{')
                        .map_or(word.to_owned(), |(start, _)| format!("{start}3"))
                };
                let spread = command.replace("{role_and_consumer}", "{role} {consumer}");
                let words = Vec::from_iter(spread.split(' ').map(filled));
                if let Err(error) = <Cli as clap::Parser>::try_parse_from(&words) {
                    assert!(!error.use_stderr(), "{command}: {error}");
                }
                // A subcommand without its role would show the role of that name.
                let lacks_role = words[1] == "kept" && words.len() == 3 && !command.contains('{');
                assert!(!lacks_role, "{command}");
                assert!(!command.contains(char::is_uppercase), "{command}");
                commands += 1;
            }
        }
        assert!(commands > 25, "only {commands} were found");
    }

    #[test]
    fn the_command_of_another_system_leads_to_ours() {
        assert_eq!(
            with_our_name(said("rolecast sub news")),
            "unrecognized subcommand 'sub'; did you mean `rolecast listen`?"
        );
        let nested = said("rolecast secret status");
        assert_eq!(with_our_name(nested.clone()), nested);
    }

    #[test]
    fn a_missing_subcommand_lists_no_hidden_ones() {
        let missing = said("rolecast --json");
        assert!(missing.contains("dev, demo, completions"), "{missing}");
        assert!(!missing.contains("demo-node"), "{missing}");
        let mistyped = said("rolecast demo-nod");
        assert!(!mistyped.contains("demo-node"), "{mistyped}");
        let of_bench = said("rolecast bench --json");
        assert!(of_bench.contains("fanout, "), "{of_bench}");
        assert!(!of_bench.contains("part"), "{of_bench}");
    }
}
