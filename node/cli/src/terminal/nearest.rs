//! The name that the user probably intended.

/// The candidate that differs from `text` by the fewest insertions, removals, replacements and swaps, if it is near enough for a typo.
pub(crate) fn nearest<'a>(
    text: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let near = |candidate: &&str| {
        let longer = text.chars().count().max(candidate.chars().count());
        distance(text, candidate) <= ((longer + 1) / 3).max(1)
    };
    candidates
        .into_iter()
        .filter(near)
        .min_by_key(|candidate| (distance(text, candidate), *candidate))
}

fn distance(a: &str, b: &str) -> usize {
    strsim::osa_distance(&a.to_lowercase(), &b.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_near_is_suggested() {
        let roles = ["db:master", "db:replica", "chat", "seeds"];
        for (text, intended) in [
            ("db:mastr", Some("db:master")),
            ("db-master", Some("db:master")),
            ("Chat", Some("chat")),
            ("cat", Some("chat")),
            ("caht", Some("chat")),
            ("cart", None),
            ("sead", Some("seeds")),
            ("users", None),
            ("", None),
        ] {
            assert_eq!(nearest(text, roles), intended, "{text}");
        }
    }
}
