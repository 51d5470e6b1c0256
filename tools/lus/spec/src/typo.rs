//! Finds the existing name of which a new name is probably a misspelling.

use std::collections::HashMap;

/// A word with fewer letters is an abbreviation, in which one letter makes another name: `sda`, `db`, `nfs`.
const WORD_LETTERS_MIN: usize = 4;

/// A set of names to compare new names with.
#[derive(Debug, Default)]
pub struct Spellings {
    /// The names and their words, by the numbers in them. Names with different numbers are never similar.
    by_numbers: HashMap<Vec<String>, Vec<(String, Vec<String>)>>,
}

impl Spellings {
    /// Indexes `names`.
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        let mut all = Self::default();
        for name in names {
            let words = runs(&name, char::is_alphanumeric);
            all.by_numbers.entry(runs(&name, char::is_numeric)).or_default().push((name, words));
        }
        all
    }

    /// Another name that differs from `name` only in case, in punctuation, or by one mistyped letter.
    pub fn similar(&self, name: &str) -> Option<&str> {
        let words = runs(name, char::is_alphanumeric);
        let candidates = self.by_numbers.get(&runs(name, char::is_numeric))?;
        candidates
            .iter()
            .find(|(other, its)| other != name && is_similar(&words, its))
            .map(|(other, _)| &**other)
    }
}

fn runs(name: &str, belongs: fn(char) -> bool) -> Vec<String> {
    name.split(|c| !belongs(c)).filter(|run| !run.is_empty()).map(str::to_lowercase).collect()
}

fn is_similar(one: &[String], other: &[String]) -> bool {
    if one.iter().flat_map(|word| word.bytes()).eq(other.iter().flat_map(|word| word.bytes())) {
        return true;
    }
    let mut different = one.iter().zip(other).filter(|(one, other)| one != other);
    one.len() == other.len()
        && matches!((different.next(), different.next()), (Some((one, other)), None) if is_mistyped(one, other))
}

fn is_mistyped(one: &str, other: &str) -> bool {
    if one.len().abs_diff(other.len()) > char::MAX.len_utf8() || strsim::osa_distance(one, other) != 1 {
        return false;
    }
    let (one, other) = (runs(one, char::is_alphabetic), runs(other, char::is_alphabetic));
    let Some((a, b)) = one.iter().zip(&other).find(|(a, b)| a != b) else { return false };
    // Another last or first letter continues a series, as in `diska` and `diskb`, or `ddrive` and `edrive`.
    let is_series =
        a.chars().rev().skip(1).eq(b.chars().rev().skip(1)) || a.chars().skip(1).eq(b.chars().skip(1));
    one.len() == other.len() && !is_series && a.chars().count().max(b.chars().count()) >= WORD_LETTERS_MIN
}

#[cfg(test)]
mod tests {
    use super::Spellings;

    fn is_typo(pair: &str) -> bool {
        let (old, new) = pair.split_once('|').unwrap();
        Spellings::new([old.to_owned()]).similar(new).is_some()
    }

    #[test]
    fn name_with_one_wrong_letter_swapped_letters_or_other_case_or_separator_is_a_typo() {
        for new in [
            "db-dta",
            "db-daat",
            "db-dsta",
            "db-dataa",
            "DB-data",
            "db_data",
            "dbdata",
            "db–data",
            "db-data\u{a0}",
        ] {
            assert!(is_typo(&format!("db-data|{new}")), "{new}");
        }
        assert!(is_typo("vm1|VM-1") && is_typo("vmfs1|vmsf1"));
    }

    #[test]
    fn names_that_differ_like_vm1_and_vm2_or_sda_and_sdb_are_not_typos() {
        for pair in [
            "vm1|vm2",
            "vm1|vm10",
            "vm12|vm21",
            "vm1-1|vm11",
            "data|data2",
            "a|b",
            "sda|sdb",
            "diska|diskb",
            "disk-a|disk-b",
            "sql1-ddrive|sql1-edrive",
            "db-a|db-b",
            "web|web2",
            "web|www",
            "nodea1|nodeb1",
            "disk1|disk1b",
            "east|west",
            "db-data|db-log",
            "data|data",
        ] {
            assert!(!is_typo(pair), "{pair}");
        }
    }
}
