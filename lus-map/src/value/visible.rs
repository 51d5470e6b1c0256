//! Characters that a reader cannot see in a name, as spreadsheets and web pages add them.
//!
//! Only new names are checked. The parsers still accept such characters, so that stored names open and can be removed.

use stringprep::tables::commonly_mapped_to_nothing;

use super::advice::printable;
use super::id::InvalidName;

/// Letters and symbols that are drawn as blanks: the Hangul fillers and the empty Braille pattern.
const BLANKS: [char; 5] = ['\u{115f}', '\u{1160}', '\u{2800}', '\u{3164}', '\u{ffa0}'];

/// Whether `c` is a control or format character, or a space other than that of ASCII.
pub(super) fn is_invisible(c: char) -> bool {
    if c.is_ascii() {
        return c.is_control();
    }
    // The standard library escapes what is not printable, and a combining mark only at the start of a string.
    let is_unprintable = format!("a{c}").escape_debug().count() > 2;
    is_unprintable || commonly_mapped_to_nothing(c) || BLANKS.contains(&c)
}

/// Checks the name for a new `what`.
///
/// # Errors
/// [`InvalidName`] if the name has an invisible character, or begins or ends with a space.
pub fn check_new_name(what: &'static str, name: &str) -> Result<(), InvalidName> {
    if name.contains(is_invisible) || name.trim() != name {
        let why = "it has an invisible character, or begins or ends with a space";
        return Err(InvalidName::new(what, &printable(name), why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_name_may_have_any_script_and_inner_spaces_but_nothing_invisible() {
        for name in ["web1", "old disk", "it's \\ \"", "données", "e\u{301}", "ディスク", "डिस्क"]
        {
            assert_eq!(check_new_name("name", name), Ok(()));
        }
        for c in
            "\t\u{a0}\u{ad}\u{200b}\u{200e}\u{202e}\u{2066}\u{3000}\u{3164}\u{fe0f}\u{feff}\u{e0041}".chars()
        {
            assert!(check_new_name("name", &format!("a{c}b")).unwrap_err().text.is_ascii(), "{c:?}");
        }
        assert!(check_new_name("name", "a ").is_err() && check_new_name("name", " a").is_err());
    }
}
