//! Builds the regular expressions of the schema.

/// Matches the ASCII `word` in any case. JSON Schema has no flag for that.
pub(super) fn any_case(word: &str) -> String {
    word.chars()
        .map(|letter| format!("[{}{}]", letter.to_ascii_uppercase(), letter.to_ascii_lowercase()))
        .collect()
}

/// Matches any of `patterns`.
pub(super) fn any_of(patterns: impl IntoIterator<Item = String>) -> String {
    format!("({})", Vec::from_iter(patterns).join("|"))
}

/// Matches the decimal numbers from `min` to `max`, without leading zeros.
pub(super) fn range(min: u64, max: Option<u64>) -> String {
    let low = min.to_string();
    let high = max.map_or_else(|| "9".repeat(low.len()), |max| max.to_string());
    let mut patterns = Vec::new();
    for length in low.len()..=high.len() {
        let first = if length == low.len() { low.clone() } else { format!("1{}", "0".repeat(length - 1)) };
        let last = if length == high.len() { high.clone() } else { "9".repeat(length) };
        patterns.extend(between(first.as_bytes(), last.as_bytes()));
    }
    patterns.extend(max.is_none().then(|| format!("[1-9][0-9]{{{},}}", low.len())));
    any_of(patterns)
}

/// The alternatives that match the digit strings from `low` to `high`, which have the same length.
fn between(low: &[u8], high: &[u8]) -> Vec<String> {
    let ([first, low_rest @ ..], [last, high_rest @ ..]) = (low, high) else { return vec![String::new()] };
    let after = |digit: u8, low: &[u8], high: &[u8]| {
        Vec::from_iter(between(low, high).into_iter().map(|rest| format!("{}{rest}", char::from(digit))))
    };
    if first == last {
        return after(*first, low_rest, high_rest);
    }
    let [zeros, nines] = [b'0', b'9'].map(|digit| vec![digit; low_rest.len()]);
    let mut patterns = Vec::new();
    let (mut first, mut last) = (*first, *last);
    if low_rest != zeros {
        patterns.extend(after(first, low_rest, &nines));
        first += 1;
    }
    if high_rest != nines {
        patterns.extend(after(last, &zeros, high_rest));
        last -= 1;
    }
    if first <= last {
        let rest = if zeros.is_empty() { String::new() } else { format!("[0-9]{{{}}}", zeros.len()) };
        patterns.push(format!("[{}-{}]{rest}", char::from(first), char::from(last)));
    }
    patterns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_has_an_alternative_for_each_part() {
        assert_eq!(range(1, Some(500)), "([1-9]|[1-9][0-9]{1}|500|[1-4][0-9]{2})");
        assert_eq!(range(8192, None), "(819[2-9]|8[2-9][0-9]{2}|[9-9][0-9]{3}|[1-9][0-9]{4,})");
    }
}
