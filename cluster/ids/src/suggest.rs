//! What a mistyped name may have meant: the similar names that exist, or some that do. Pure.
//!
//! Called where a name is not found, to finish the sentence. Bounds: [`LOOKED_AT`] names are looked at, [`TOLD`] told.

use std::collections::BTreeSet;
use std::fmt::Write;

/// Names that are compared; a larger cluster has more, and a hint is not worth more.
const LOOKED_AT: usize = 512;
/// Names that are told.
const TOLD: usize = 3;

/// The end of a sentence that says that `wanted` does not exist: `; did you mean "greet"?`, or `; there are "a", "b"
/// and 4 more`, or `none`.
pub fn hint<'a>(wanted: &str, names: impl Iterator<Item = &'a str>, none: &str) -> String {
    let names: BTreeSet<&str> = names.take(LOOKED_AT).collect();
    if names.is_empty() {
        return none.to_owned();
    }
    let similar = similar(wanted, names.iter().copied());
    if similar.is_empty() {
        let told: Vec<&str> = names.iter().copied().take(TOLD).collect();
        let more = names.len() - told.len();
        let mut text = format!("; there {} {}", if names.len() == 1 { "is" } else { "are" }, quoted(&told));
        if more > 0 {
            // Writing to a string cannot fail.
            write!(text, " and {more} more").ok();
        }
        return text;
    }
    format!("; did you mean {}?", quoted(&similar))
}

/// The names that `wanted` may be a slip of, the likeliest first; at most three.
pub fn similar<'a>(wanted: &str, names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let allowed = (wanted.chars().count() / 4).clamp(1, 4);
    let distances = names.map(|name| (strsim::osa_distance(wanted, name), name));
    let mut similar: Vec<(usize, &str)> = distances.filter(|(distance, _)| *distance <= allowed).collect();
    similar.sort_unstable();
    similar.into_iter().map(|(_, name)| name).take(TOLD).collect()
}

fn quoted(names: &[&str]) -> String {
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_near_and_strangers_are_listed() {
        let names = ["shop/desk/greet", "shop/desk/count", "shop/stock/count", "shop/till/pay"];
        let hint = |wanted| hint(wanted, names.into_iter(), "; there is none");
        assert_eq!(hint("shop/desk/gret"), "; did you mean \"shop/desk/greet\"?");
        assert_eq!(hint("shop/stock/cuont"), "; did you mean \"shop/stock/count\"?");
        let listed = "; there are \"shop/desk/count\", \"shop/desk/greet\", \"shop/stock/count\" and 1 more";
        assert_eq!(hint("bank/vault/open"), listed);
        assert_eq!(super::hint("a", std::iter::empty(), "; there is none"), "; there is none");
        assert_eq!(super::hint("a", ["counter"].into_iter(), ""), "; there is \"counter\"");
    }
}
