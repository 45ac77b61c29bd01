//! Says which settings a command has replaced.

use crate::terminal::human;
use crate::terminal::output::Output;

/// A setting's name, and its value as a text, which is empty if it is not set.
pub(crate) type Setting = (&'static str, String);

/// Notes each setting that differs. Both lists have the same names in the same order.
pub(crate) fn note_changes(before: &[Setting], after: &[Setting], output: &Output) {
    let shown = |value: &str| {
        if value.is_empty() {
            "(not set)".to_owned()
        } else {
            human::text(value)
        }
    };
    for ((name, old), (_, new)) in before.iter().zip(after) {
        if old != new {
            output.note(format_args!(
                "changed the {name} from {} to {}",
                shown(old),
                shown(new)
            ));
        }
    }
}
