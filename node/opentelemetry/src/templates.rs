//! Templates that give the spans of many roles one name.

use std::error::Error;
use std::fmt::{self, Display};
use std::sync::{PoisonError, RwLock};

/// Names this process's spans by templates such as `user:{id}`, instead of by each role or queue.
///
/// A placeholder stands for one or more characters, and the first template that matches is used.
/// The call replaces the earlier templates.
///
/// ```
/// rolecast_opentelemetry::set_span_templates(["user:{id}:inbox", "user:{id}"])?;
/// # Ok::<(), rolecast_opentelemetry::TemplateError>(())
/// ```
///
/// # Errors
/// A template is malformed; the earlier templates stay.
pub fn set_span_templates(
    templates: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<(), TemplateError> {
    let parsed = templates
        .into_iter()
        .map(|text| Template::parse(text.as_ref()))
        .collect::<Result<_, _>>()?;
    *TEMPLATES.write().unwrap_or_else(PoisonError::into_inner) = parsed;
    Ok(())
}

/// A template has no placeholder, or a brace that belongs to none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TemplateError {
    template: String,
}

impl Display for TemplateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let template = &self.template;
        write!(f, "{template:?} is no template such as \"user:{{id}}\"")
    }
}

impl Error for TemplateError {}

/// The first template that matches a role or queue.
pub(crate) fn template_for(destination: &str) -> Option<String> {
    let templates = TEMPLATES.read().unwrap_or_else(PoisonError::into_inner);
    let found = templates
        .iter()
        .find(|template| template.matches(destination));
    found.map(|template| template.text.clone())
}

struct Template {
    text: String,
    /// The text before the first placeholder.
    prefix: String,
    /// The texts between the placeholders.
    middle: Vec<String>,
    /// The text after the last placeholder.
    suffix: String,
}

impl Template {
    fn parse(text: &str) -> Result<Self, TemplateError> {
        let malformed = || TemplateError {
            template: text.to_owned(),
        };
        let (prefix, rest) = text.split_once('{').ok_or_else(malformed)?;
        if prefix.contains('}') {
            return Err(malformed());
        }
        let mut middle = Vec::new();
        for piece in rest.split('{') {
            let (placeholder, literal) = piece.split_once('}').ok_or_else(malformed)?;
            if placeholder.is_empty() || literal.contains('}') {
                return Err(malformed());
            }
            middle.push(literal.to_owned());
        }
        let suffix = middle.pop().expect("`split` gives at least one piece");
        Ok(Template {
            text: text.to_owned(),
            prefix: prefix.to_owned(),
            middle,
            suffix,
        })
    }

    /// Takes each text at its first occurrence, which leaves the most for the later ones.
    fn matches(&self, name: &str) -> bool {
        let mut rest = name.strip_prefix(&self.prefix);
        for literal in &self.middle {
            let split = rest
                .and_then(after_first_character)
                .and_then(|tail| tail.split_once(literal));
            rest = split.map(|(_, after)| after);
        }
        rest.and_then(after_first_character)
            .is_some_and(|tail| tail.ends_with(&self.suffix))
    }
}

fn after_first_character(text: &str) -> Option<&str> {
    text.strip_prefix(|_: char| true)
}

static TEMPLATES: RwLock<Vec<Template>> = RwLock::new(Vec::new());
