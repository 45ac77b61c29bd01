//! Asks the person at the terminal before a step that cannot be undone.

use std::io::{self, IsTerminal as _};

use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// Whether a person at a terminal runs the command.
pub(crate) fn can_ask(output: &Output) -> bool {
    !output.is_json() && io::stdin().is_terminal()
}

/// Fails unless the person at the terminal types yes. A script is not asked.
pub(crate) async fn confirm(question: &str, output: &Output) -> Result<(), Failure> {
    if !can_ask(output) {
        return Ok(());
    }
    output.note(question);
    let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next()).await;
    let answer = answer.ok().flatten().and_then(Result::ok);
    if answer.is_some_and(|answer| answer.trim().eq_ignore_ascii_case("yes")) {
        Ok(())
    } else {
        Err(Failure::failed("nothing was changed"))
    }
}
