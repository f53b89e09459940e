//! "Did you mean" suggestions for unknown names, ranked by optimal string alignment distance.

use std::collections::BTreeSet;

/// Maximum number of names compared with the input, which bounds the cost in large clusters.
const MAX_CANDIDATES: usize = 512;
const MAX_SUGGESTIONS: usize = 3;

/// Returns a suffix for a not-found message: `; did you mean "greet"?`,
/// `; available: "a", "b", "c" and 4 more`, or `fallback` if `names` is empty.
pub fn hint<'a>(input: &str, names: impl Iterator<Item = &'a str>, fallback: &str) -> String {
    let names: BTreeSet<&str> = names.take(MAX_CANDIDATES).collect();
    if names.is_empty() {
        return fallback.to_owned();
    }
    let similar = similar(input, names.iter().copied());
    if similar.is_empty() {
        let listed: Vec<&str> = names.iter().copied().take(MAX_SUGGESTIONS).collect();
        let more = names.len() - listed.len();
        return match more {
            0 => format!("; available: {}", quoted(&listed)),
            _ => format!("; available: {} and {more} more", quoted(&listed)),
        };
    }
    format!("; did you mean {}?", quoted(&similar))
}

/// Returns up to three names similar to `input`, closest first.
pub fn similar<'a>(input: &str, names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let max_distance = (input.chars().count() / 4).clamp(1, 4);
    let distances = names.map(|name| (strsim::osa_distance(input, name), name));
    let mut similar: Vec<(usize, &str)> = distances
        .filter(|(distance, _)| *distance <= max_distance)
        .collect();
    similar.sort_unstable();
    similar
        .into_iter()
        .map(|(_, name)| name)
        .take(MAX_SUGGESTIONS)
        .collect()
}

fn quoted(names: &[&str]) -> String {
    names
        .iter()
        .map(|name| format!("{name:?}"))
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_similar_names_or_lists_candidates() {
        let names = [
            "shop/front/greet",
            "shop/front/count",
            "shop/stock/count",
            "shop/till/pay",
        ];
        let hint = |input| hint(input, names.into_iter(), "; there is none");

        assert_eq!(
            hint("shop/front/gret"),
            "; did you mean \"shop/front/greet\"?"
        );
        assert_eq!(
            hint("shop/stock/cuont"),
            "; did you mean \"shop/stock/count\"?"
        );

        let listed = "; available: \"shop/front/count\", \"shop/front/greet\", \"shop/stock/count\" and 1 more";
        assert_eq!(hint("bank/vault/open"), listed);
        assert_eq!(
            super::hint("a", std::iter::empty(), "; there is none"),
            "; there is none"
        );
        assert_eq!(
            super::hint("a", ["counter"].into_iter(), ""),
            "; available: \"counter\""
        );
    }
}
