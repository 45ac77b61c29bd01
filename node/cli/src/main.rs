//! The `rolecast` command.

fn main() -> std::process::ExitCode {
    rolecast_cli::main()
}
