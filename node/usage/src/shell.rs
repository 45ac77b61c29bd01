//! Writes names into commands that people paste into a shell.

/// A text as one word of a shell's command line.
#[must_use]
pub fn word(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "_-./:@%+,=".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Texts as the last words of a command line, after `--` if one of them looks like a flag.
#[must_use]
pub fn operands(texts: &[&str]) -> String {
    let has_flag = texts.iter().any(|text| text.starts_with('-'));
    let separator = has_flag.then(|| "--".to_owned());
    let words = texts.iter().map(|text| word(text));
    Vec::from_iter(separator.into_iter().chain(words)).join(" ")
}
