//! Builds regular expressions for the numbers in a JSON Schema range.

use itertools::Itertools;
use serde_json::Value;

pub(super) const INTEGER: &str = r"-?(0|[1-9]\d{0,18})";
pub(super) const NUMBER: &str = r"-?(0|[1-9]\d{0,18})(\.\d{1,18})?([eE][+-]?\d{1,2})?";
pub(super) const BOUNDS: [&str; 4] = ["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"];
/// Stands in for a missing bound.
const LIMIT: i128 = 10i128.pow(19) - 1;

/// Returns `None` if the range is empty or has a fractional bound.
pub(super) fn range_pattern(schema: &Value, has_fraction: bool) -> Option<String> {
    let bound = |keyword: &str, default: i128| match &schema[keyword] {
        Value::Number(number) => {
            let whole = number.as_f64().filter(|float| float.fract() == 0.0);
            let bound = number.as_i128().or(whole.map(|float| float as i128))?;
            Some(bound.clamp(-LIMIT, LIMIT))
        }
        _ => Some(default),
    };

    let min = bound("minimum", -LIMIT)?;
    let max = bound("maximum", LIMIT)?;
    let above = bound("exclusiveMinimum", -LIMIT - 1)?;
    let below = bound("exclusiveMaximum", LIMIT + 1)?;

    let mut branches = Vec::new();
    let mut add = |sign: &str, first: i128, last: i128, suffix: &str| {
        if first <= last {
            branches.push(format!("{sign}({}){suffix}", naturals(first, last)));
        }
    };

    let first = min.max(above + 1);
    let last = max.min(below - 1);
    let zeros = if has_fraction { r"(\.0{1,6})?" } else { "" };
    add("", first.max(0), last, zeros);
    add("-", (-last).max(1), -first, zeros);

    if has_fraction {
        // The numbers strictly between two consecutive integers.
        const FRACTION: &str = r"\.0{0,9}[1-9]\d{0,12}";
        let low = min.max(above);
        let high = max.min(below);
        add("", low.max(0), high - 1, FRACTION);
        add("-", (-high).max(0), -low - 1, FRACTION);
    }

    (!branches.is_empty()).then(|| branches.join("|"))
}

/// Covers `first..=last` with runs of aligned decimal blocks, such as `1[2-7]\d{1}` for 120 to 179.
fn naturals(mut first: i128, last: i128) -> String {
    std::iter::from_fn(|| {
        let fits =
            |size: i128| (first > 0 || size == 1) && first % size == 0 && first + size - 1 <= last;
        let digits = (0..20)
            .take_while(|digits| fits(10i128.pow(*digits)))
            .last()?;
        let size = 10i128.pow(digits);
        let low = first / size % 10;
        let blocks = ((last + 1 - first) / size).min(10 - low);
        let prefix = (first / size / 10).to_string();
        first += blocks * size;
        let high = low + blocks - 1;
        Some(format!(
            r"{}[{low}-{high}]\d{{{digits}}}",
            prefix.trim_start_matches('0')
        ))
    })
    .join("|")
}
