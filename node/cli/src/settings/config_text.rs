//! What is wrong with the text of a configuration file, by line and cause.

use serde::de::DeserializeOwned;

use crate::terminal::nearest::nearest;

/// A file as text; an error is the end of a sentence about the file.
pub(crate) fn decode(bytes: Vec<u8>) -> Result<String, String> {
    String::from_utf8(bytes).map_err(|error| format!("the text should be in UTF-8: {error}"))
}

/// The number of the line that a byte is in.
pub(crate) fn line_at(text: &str, byte: usize) -> usize {
    let before = text.get(..byte).unwrap_or(text);
    before.matches('\n').count() + 1
}

/// Says in which line a text stops being TOML, and why.
pub(crate) fn syntax_problem(text: &str, error: &toml::de::Error) -> String {
    let message = error.message().replace('\n', ", ");
    let Some(span) = error.span() else {
        return format!("something is not TOML: {message}");
    };
    let line = line_at(text, span.start);
    match impostor(text, span.start) {
        Some((column, (_, what, plain))) => {
            format!("line {line} is not TOML: character {column} is {what}; write {plain} instead")
        }
        None => format!("line {line} is not TOML: {message}"),
    }
}

/// Says in which line and for which key serde has refused a configuration, and why.
pub(crate) fn value_problem(text: &str, error: &toml::de::Error, node_keys: &[String]) -> String {
    let line = line_at(text, error.span().unwrap_or_default().start);
    let message = error.message();
    // The error tells the path of its key only as the last line of its text: in `program.web.check`.
    let shown = error.to_string();
    let path = shown.rsplit_once("\nin `").map_or("", |(_, path)| path);
    let path = path.trim_end().trim_end_matches('`');
    let key = path.rsplit('.').next().unwrap_or(path);
    let problem = if let Some((unknown, known)) = unknown_field(message) {
        unknown_key(unknown, &known, node_keys)
    } else if let Some(problem) = message.strip_prefix("the program ") {
        let name = path.strip_prefix("program.").unwrap_or(path);
        format!("the program `{name}` {problem}")
    } else if message.starts_with("should be") {
        format!("`{key}` {message}")
    } else {
        format!("`{key}`: {message}")
    };
    format!("line {line}: {problem}")
}

/// The keys of a struct that denies unknown fields, as its error lists them.
pub(crate) fn keys_of<T: DeserializeOwned>() -> Vec<String> {
    let error = toml::from_str::<T>("'?' = 0").err();
    let fields = error
        .as_ref()
        .and_then(|error| unknown_field(error.message()));
    let (_, known) = fields.expect("the struct denies unknown fields");
    known.into_iter().map(str::to_owned).collect()
}

/// Splits serde's error for an unknown field into that field and the known ones.
fn unknown_field(message: &str) -> Option<(&str, Vec<&str>)> {
    let fields = message.strip_prefix("unknown field `")?;
    let (unknown, known) = fields.rsplit_once("`, expected one of `")?;
    Some((unknown, known.trim_end_matches('`').split("`, `").collect()))
}

fn unknown_key(key: &str, known: &[&str], node_keys: &[String]) -> String {
    // In a program, `instance` is a slip for `instances`, and `program` for `command`.
    if !["instance", "program"].contains(&key) && node_keys.iter().any(|own| own == key) {
        return format!(
            "`{key}` is a key of the node, but what follows [program.NAME] belongs to that program: move it above the first [program.NAME]"
        );
    }
    match nearest(&key.replace('_', "-"), known.iter().copied()) {
        Some(intended) => format!("the key `{key}` is unknown; did you mean `{intended}`?"),
        None => format!(
            "the key `{key}` is unknown; the keys are {}",
            known.join(", ")
        ),
    }
}

/// The first character from this byte to the end of its line that only looks like one that TOML knows, and where it is in the line.
fn impostor(text: &str, from: usize) -> Option<(usize, &'static Impostor)> {
    let (before, after) = text.split_at_checked(from)?;
    let line = before.rfind('\n').map_or(before, |end| &before[end + 1..]);
    let rest = after.lines().next()?;
    let found = rest.chars().enumerate().find_map(|(index, character)| {
        let mut known = IMPOSTORS.iter();
        let known = known.find(|(alike, ..)| alike.contains(&character));
        Some((index, known?))
    });
    let (index, impostor) = found?;
    Some((line.chars().count() + index + 1, impostor))
}

/// Look-alike characters, their name, and the text that the user intended.
type Impostor = (&'static [char], &'static str, &'static str);

/// What word processors, web pages and chats put in the place of plain characters.
static IMPOSTORS: [Impostor; 5] = [
    (
        &['\u{a0}', '\u{202f}', '\u{2007}', '\u{3000}'],
        "a no-break space",
        "a plain one",
    ),
    (
        &['\u{201c}', '\u{201d}', '\u{201e}', '\u{ab}', '\u{bb}'],
        "a typographic quotation mark",
        "\"",
    ),
    (&['\u{2018}', '\u{2019}'], "a typographic apostrophe", "'"),
    (&['\u{2013}', '\u{2014}', '\u{2011}'], "a dash", "a plain -"),
    (
        &['\u{200b}', '\u{feff}'],
        "one that cannot be seen",
        "nothing",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_that_look_like_others_are_named() {
        for (text, part) in [
            (
                "site = \"ams\"\nlisten =\u{a0}\"a:1\"",
                "line 2 is not TOML: character 9 is a no-break space",
            ),
            (
                "site\u{a0}= \"ams\"",
                "line 1 is not TOML: character 5 is a no-break space",
            ),
            (
                "\r\n site = \u{201c}ams\u{201d}",
                "line 2 is not TOML: character 9 is a typographic quotation mark; write \" instead",
            ),
            (
                "secret\u{2013}file = \"a\"",
                "character 7 is a dash; write a plain - instead",
            ),
        ] {
            let error = text.parse::<toml::Table>().unwrap_err();
            let problem = syntax_problem(text, &error);
            assert!(problem.contains(part), "{problem}");
        }
    }
}
