//! `rolecast completions`: the script that completes commands and flags in a shell.

use clap::builder::Resettable::{Reset, Value};
use clap::{Arg, Args, ValueEnum, ValueHint};
use clap_complete::{Shell, generate};

use crate::args::Cli;
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// The arguments of `rolecast completions`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompletionsArgs {
    /// The shell to print a script for
    #[arg(value_enum)]
    shell: SupportedShell,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SupportedShell {
    Bash,
    Zsh,
    Fish,
}

/// Prints the script.
pub(crate) fn run(args: &CompletionsArgs, output: &Output) -> Result<(), Failure> {
    let shell = match args.shell {
        SupportedShell::Bash => Shell::Bash,
        SupportedShell::Zsh => Shell::Zsh,
        SupportedShell::Fish => Shell::Fish,
    };
    let mut command = visible(&rolecast_usage::complete::<Cli>());
    let mut script = Vec::new();
    generate(shell, &mut command, "rolecast", &mut script);
    output.text(&String::from_utf8_lossy(&script))
}

/// The command without its hidden subcommands and flags, which the generator would offer too.
fn visible(command: &clap::Command) -> clap::Command {
    let args = command.get_arguments().filter(|arg| !arg.is_hide_set());
    let subcommands = command
        .get_subcommands()
        .filter(|command| !command.is_hide_set());
    clap::Command::new(leak(command.get_name()))
        .about(command.get_about().cloned().unwrap_or_default())
        .version(env!("CARGO_PKG_VERSION"))
        .disable_version_flag(true)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .args(args.map(without_rules))
        .subcommands(subcommands.map(visible))
}

/// An argument without its conflicts and requirements, which may name hidden flags.
fn without_rules(arg: &Arg) -> Arg {
    let bare = Arg::new(arg.get_id())
        .long(
            arg.get_long()
                .map_or(Reset, |long| Value(leak(long).into())),
        )
        .short(arg.get_short())
        .help(arg.get_help().cloned().unwrap_or_default())
        .action(arg.get_action().clone());
    if !arg.get_action().takes_values() {
        return bare;
    }
    let hint = match arg.get_value_hint() {
        // Otherwise shells offer file names for roles and durations.
        ValueHint::Unknown => ValueHint::Other,
        hint => hint,
    };
    bare.value_parser(arg.get_value_parser().clone())
        .value_hint(hint)
}

/// clap wants static names, and the process ends after this command.
fn leak(name: &str) -> &'static str {
    name.to_owned().leak()
}

const EXAMPLES: &str = "Examples:
  echo 'source <(rolecast completions bash)' >> ~/.bashrc
  echo 'source <(rolecast completions zsh)' >> ~/.zshrc      # after compinit
  mkdir -p ~/.config/fish/completions
  rolecast completions fish > ~/.config/fish/completions/rolecast.fish";
