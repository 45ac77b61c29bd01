//! The `rolecast` command, as a program of this package: cargo builds no other package's programs for a test.

fn main() -> std::process::ExitCode {
    rolecast_cli::main()
}
