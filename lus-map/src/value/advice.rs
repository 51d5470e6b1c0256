//! Formats the commands that LUS suggests to administrators in its messages. Arguments are quoted, so that a command
//! can always be pasted into a shell.

use std::borrow::Cow;
use std::fmt::{self, Display, Write};

use crate::value::id::ImageSpec;
use crate::value::visible::is_invisible;

/// Formats a shell command. Each `{}` becomes exactly one word, quoted if necessary.
///
/// ```
/// assert_eq!(lus_map::command!("lus lu rm {} --keep-image", "rbd/old disk"), "lus lu rm 'rbd/old disk' --keep-image");
/// ```
#[macro_export]
macro_rules! command {
    // `concat!` makes `{name}` a compile error, so no argument can avoid the quoting.
    ($template:literal $(, $word:expr)* $(,)?) => {
        format!(concat!($template) $(, $crate::advice::ShellWord(&$word))*)
    };
}

/// Wrapper that displays a value as a single shell word, quoted if necessary.
#[derive(Debug, Clone, Copy)]
pub struct ShellWord<T>(pub T);

impl<T: Display> Display for ShellWord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.to_string();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-+./:@,%".contains(c);
        if !text.is_empty() && text.chars().all(is_plain) {
            return f.write_str(&text);
        }
        if !text.contains(is_invisible) {
            return write!(f, "'{}'", text.replace('\'', r"'\''"));
        }
        // Control characters must not reach the terminal, and invisible ones may not survive a paste. Only `$'...'` quoting can escape them.
        f.write_str("$'")?;
        for c in text.chars() {
            match c {
                '\'' | '\\' => write!(f, "\\{c}")?,
                c if is_invisible(c) => {
                    c.to_string().bytes().try_for_each(|byte| write!(f, "\\{byte:03o}"))?
                }
                c => f.write_char(c)?,
            }
        }
        f.write_char('\'')
    }
}

/// Escapes the control and invisible characters in a name that comes from outside LUS, such as that of a snapshot.
pub fn printable(text: &str) -> Cow<'_, str> {
    escape(text, is_invisible)
}

/// Like [`printable`], but keeps line feeds. For multi-line text.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| is_invisible(c) && c != '\n')
}

fn escape(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.chars().any(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let shown = |c: char| if is_escaped(c) { c.escape_default().to_string() } else { c.to_string() };
    Cow::Owned(text.chars().map(shown).collect())
}

/// Formats the `--pool` and `--namespace` options for `rbd trash`.
pub fn pool_options(pool: &str, namespace: &str) -> String {
    match namespace {
        "" => command!("--pool {}", pool),
        namespace => command!("--pool {} --namespace {}", pool, namespace),
    }
}

/// Describes a librbd option that makes `image` unsafe to serve, and how to correct it. `level` is `image`, `pool` or `client`.
pub fn unsafe_option(image: &ImageSpec, option: &str, found: &str, wanted: &str, level: &str) -> String {
    let (place, remedy) = match level {
        "image" => (format!("image {image}"), command!("rbd config image remove {} {}", image, option)),
        "pool" => (
            format!("pool '{}'", image.pool()),
            command!("rbd config pool remove {} {}", image.pool(), option),
        ),
        _ => (
            "the client's configuration".to_owned(),
            command!("ceph config set client {} {}", option, wanted),
        ),
    };
    format!(
        "{place} sets {option} to '{}', and LUS only serves images with '{wanted}'; run: {remedy}",
        printable(found)
    )
}

/// Describes a journal that can tear a sector of `image`, and how to correct it. `level` is `image` or `pool` if that sets
/// `rbd_journal_max_payload_bytes`, and `None` if the journal's objects are too small.
pub fn tearing_journal(image: &ImageSpec, level: Option<&str>) -> String {
    const OPTION: &str = "rbd_journal_max_payload_bytes";
    let (cause, remedy) = match level {
        Some("pool") => (
            format!("its pool sets {OPTION}"),
            command!("rbd config pool remove {} {}", image.pool(), OPTION),
        ),
        Some(_) => (format!("it sets {OPTION}"), command!("rbd config image remove {} {}", image, OPTION)),
        None => (
            "its journal has objects below 128 KiB; a new journal ends the image's mirroring, which deletes the other site's \
             image, so save that if you need it, and in a pool with mode 'image' first disable mirroring"
                .to_owned(),
            command!(
                "rbd feature disable {} journaling && rbd feature enable {} journaling --journal-object-size 16M",
                image,
                image
            ),
        ),
    };
    format!(
        "a failover can leave a sector of image {image} half written, because {cause}; while it is not served, run: {remedy}"
    )
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn suggested_shell_command_does_not_quote_ordinary_iqns_and_image_names() {
        let line = command!("lus lun map {} {} --lun {}", "iqn.2026-11.com.example:store", "rbd/web_1", 7);
        assert_eq!(line, "lus lun map iqn.2026-11.com.example:store rbd/web_1 --lun 7");
    }

    #[test]
    fn printable_escapes_control_characters_and_printable_lines_escapes_all_but_newlines() {
        assert_eq!(printable("a\u{1b}[31m\nb"), r"a\u{1b}[31m\nb");
        assert_eq!(printable_lines("a\u{9b}\r\nb"), "a\\u{9b}\\r\nb");
    }

    proptest! {
        #![proptest_config(Config { cases: 24, rng_seed: RngSeed::Fixed(65), ..Config::default() })]

        #[test]
        fn quoted_arguments_round_trip_through_bash(words in prop::collection::vec("[ -~\u{1}\t\n\u{1b}\u{9b}é日]{0,12}", 40)) {
            let quoted: Vec<String> = words.iter().map(|word| command!("{}", word)).collect();
            prop_assert!(!quoted.concat().chars().any(char::is_control));
            let script = format!(r"printf '%s\0' {}", quoted.join(" "));
            let printed = Command::new("bash").args(["-c", &script]).output().unwrap().stdout;
            prop_assert_eq!(String::from_utf8(printed).unwrap(), words.join("\0") + "\0");
        }
    }
}
