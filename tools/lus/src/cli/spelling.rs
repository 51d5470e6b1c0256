//! Accepts the spellings that users of `rbd` know, by translating them before the command line is parsed.
//!
//! Invariant: only a line that would otherwise be a syntax error is changed.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};

/// The options of `rbd` that give the value of a positional argument, each with the ID of that argument.
const NAMED_ARGUMENTS: [(&str, &str); 4] =
    [("--image", "lu"), ("--size", "size"), ("-s", "size"), ("--snap", "snapshot")];
/// The options of `rbd` that give the pool of the disk.
const POOL_OPTIONS: [&str; 2] = ["--pool", "-p"];
/// The commands whose further disks need their pools. A stray word, such as a snapshot's name, must not cost a disk.
const FULL_NAMES_ONLY: [&str; 4] = ["lu rm", "lu trash", "lu release", "lu flatten"];
/// Other names of subcommands.
const ALIASES: [(&str, &str); 7] = [
    ("ls", "list"),
    ("rm", "remove"),
    ("rename", "mv"),
    ("rollback", "revert"),
    ("snap", "snapshot"),
    ("add", "create"),
    ("create", "add"),
];
/// Other names of long options.
const OPTION_ALIASES: [(&str, &[&str]); 4] = [
    ("chap-name", &["username"]),
    ("bandwidth", &["bps"]),
    ("read-bandwidth", &["read-bps"]),
    ("write-bandwidth", &["write-bps"]),
];
/// Advice for a word that cannot be translated. Each row has the command, which is empty for all that set a secret, and the word.
const HINTS: [(&str, &str, &str); 9] = [
    (
        "",
        "--password",
        "a secret on the command line is visible to other users; give it with --in-file FILE, or - for stdin",
    ),
    ("host auth set", "--user", "--user is the Ceph user of this command; the name for CHAP is --chap-name"),
    ("host", "set-chap", "to set a host's secret: lus host auth set TARGET HOST --in-file FILE"),
    ("daemon", "info", "to show the daemons: lus daemon ls; to show their disks: lus lu ls"),
    ("lu trash", "ls", "lus lu ls shows the disks in the trash too, with the state trashed"),
    ("lu ls", "--trash", "lus lu ls shows the disks in the trash too, with the state trashed"),
    ("lu clone", "--pool", "name the pool in the new disk: lus lu clone POOL/IMAGE@SNAPSHOT POOL/NEW"),
    ("lu", "children", "to list the clones of a disk: rbd children POOL/IMAGE"),
    ("lu snap", "protect", "a clone needs no protected snapshot; to keep a snapshot: lus lu snap hold"),
];

/// Adds the [`ALIASES`] and [`OPTION_ALIASES`] to all commands below `command`, where their names are free.
pub(crate) fn add_aliases(command: Command) -> Command {
    let free =
        Vec::from_iter(ALIASES.into_iter().filter(|(_, alias)| command.find_subcommand(alias).is_none()));
    let with_option_aliases = |arg: Arg| {
        let aliases = OPTION_ALIASES.iter().find(|(long, _)| arg.get_long() == Some(long));
        arg.aliases(aliases.map_or(&[][..], |(_, aliases)| aliases))
    };
    command.mut_args(with_option_aliases).mut_subcommands(|subcommand| {
        let alias = free.iter().find(|(name, _)| *name == subcommand.get_name()).map(|(_, alias)| *alias);
        add_aliases(subcommand.aliases(alias))
    })
}

/// Returns advice for a failure of the command `path`.
pub(crate) fn hint(path: &str, words: &[String]) -> Option<&'static str> {
    let has = |wanted: &str| words.iter().any(|word| word.split('=').next() == Some(wanted));
    let applies = |command: &str| command == path || (command.is_empty() && path.ends_with("auth set"));
    HINTS.iter().find(|(command, word, _)| applies(command) && has(word)).map(|(.., hint)| *hint)
}

/// Translates the words of a command line, which begin with the program's name.
pub(crate) fn translate(root: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let Some(mut line) = Line::split(root, &words) else { return words };
    let is_changed = [
        line.name_input_file(),
        line.name_host(),
        line.place_named_arguments(),
        line.split_snapshot(),
        line.complete_new_name(),
    ];
    if !is_changed.contains(&true) {
        return words;
    }
    [line.other, vec!["--".into()], line.positional].concat()
}

/// One of the command's own arguments.
pub(super) enum Word {
    Positional(OsString),
    /// An option and its value.
    Option(String, Option<OsString>),
}

/// A command line, sorted into its parts.
pub(super) struct Line<'a> {
    command: &'a Command,
    /// The names of the subcommands.
    pub(super) path: Vec<&'a str>,
    /// The program, the subcommands, and the options that the command has.
    pub(super) other: Vec<OsString>,
    pub(super) positional: Vec<OsString>,
    /// The command's own arguments in the order in which they were typed.
    pub(super) typed: Vec<Word>,
    /// The options that every command has.
    pub(super) global: Vec<(String, Option<OsString>)>,
    /// The values of [`NAMED_ARGUMENTS`], each with the position of its argument.
    named: Vec<(usize, OsString)>,
    pool: Option<OsString>,
}

/// Whether `word` is meant as the full name of a disk.
fn is_disk(word: &OsStr) -> bool {
    word.as_encoded_bytes().contains(&b'/')
        || word.to_str().is_some_and(|text| text.parse::<lus_map::LuName>().is_ok())
}

fn is_called(arg: &Arg, option: &str) -> bool {
    let mut longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    longs.any(|long| option.strip_prefix("--") == Some(long))
        || arg.get_short().is_some_and(|short| option == format!("-{short}"))
}

impl<'a> Line<'a> {
    /// Returns `None` if an option of `rbd` lacks its value or is repeated. The parser then rejects it.
    pub(super) fn split(root: &'a Command, words: &[OsString]) -> Option<Self> {
        let mut words = words.iter().cloned();
        let mut line = Self {
            command: root,
            path: Vec::new(),
            other: vec![words.next()?],
            positional: Vec::new(),
            typed: Vec::new(),
            global: Vec::new(),
            named: Vec::new(),
            pool: None,
        };
        while let Some(word) = words.next() {
            let text = word.to_str().unwrap_or_default();
            if text == "--" {
                words.by_ref().for_each(|word| line.add_positional(word));
            } else if text.starts_with('-') && text != "-" {
                let (option, attached) =
                    text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
                let mut value = || attached.map(OsString::from).or_else(|| words.next());
                let globals = root.get_arguments().filter(|arg| arg.is_global_set());
                let known = line.command.get_arguments().chain(globals).find(|arg| is_called(arg, option));
                let named = NAMED_ARGUMENTS.iter().find(|(name, _)| *name == option);
                match (known, named.and_then(|(_, id)| line.position_of(id))) {
                    (Some(arg), _) => {
                        let takes_value = arg.get_action().takes_values();
                        let value = if takes_value { Some(value()?) } else { None };
                        line.other.push(word.clone());
                        line.other.extend(value.clone().filter(|_| attached.is_none()));
                        match arg.is_global_set() {
                            true => line.global.push((option.to_owned(), value)),
                            false => line.typed.push(Word::Option(option.to_owned(), value)),
                        }
                    }
                    (None, Some(position)) => {
                        let value = value()?;
                        line.typed.push(Word::Positional(value.clone()));
                        line.named.push((position, value));
                    }
                    (None, None) if POOL_OPTIONS.contains(&option) && line.position_of("lu") == Some(0) => {
                        line.pool.replace(value()?).is_none().then_some(())?;
                    }
                    (None, None) if POOL_OPTIONS.contains(&option) && line.position_of("pool") == Some(0) => {
                        line.named.push((0, value()?));
                    }
                    _ => line.other.push(word.clone()),
                }
            } else if let Some(subcommand) = line.command.find_subcommand(&word) {
                line.command = subcommand;
                line.path.push(subcommand.get_name());
                line.other.push(word);
            } else {
                line.add_positional(word);
            }
        }
        line.named.sort_by_key(|(position, _)| *position);
        line.named.windows(2).all(|pair| pair[0].0 != pair[1].0).then_some(line)
    }

    fn add_positional(&mut self, word: OsString) {
        self.typed.push(Word::Positional(word.clone()));
        self.positional.push(word);
    }

    /// Whether the positional argument `at` follows the first disk, and is another one that lacks its pool. A word that
    /// fits the command's next argument is none, so that `a 1G b 2G` stays an error.
    fn is_further_image(&self, at: usize) -> bool {
        let word = &self.positional[at];
        let is_next_argument = self.command.get_positionals().nth(1).is_some_and(|next| {
            let alone = Arg::new("value").value_parser(next.get_value_parser().clone());
            let fits = Command::new("").arg(alone).try_get_matches_from([OsStr::new(""), word]).is_ok();
            // Every word can be a daemon, so only the number of words shows that they are no pairs.
            let is_last = at + 1 == self.positional.len();
            fits && (next.get_id() != "daemon" || is_last || self.positional.len().is_multiple_of(2))
        });
        let path = self.path.join(" ");
        let takes_bare_names =
            super::several::takes_disks(&path) && !FULL_NAMES_ONLY.contains(&path.as_str());
        at > 0 && takes_bare_names && !is_disk(word) && !is_next_argument
    }

    /// The number of positional arguments that the command has.
    pub(super) fn positionals_max(&self) -> usize {
        self.command.get_positionals().count()
    }

    pub(super) fn position_of(&self, id: &str) -> Option<usize> {
        self.command.get_positionals().position(|arg| arg.get_id() == id)
    }

    /// `lus apply FILE` is `lus apply --in-file FILE`.
    fn name_input_file(&mut self) -> bool {
        let is_file = self.command.get_name() == "apply"
            && self.command.get_arguments().any(|arg| is_called(arg, "--in-file"))
            && self.positional.len() == 1;
        if is_file {
            let mut option = OsString::from("--in-file=");
            option.push(self.positional.remove(0));
            self.other.push(option);
        }
        is_file
    }

    /// `lus lun ls TARGET HOST` is `lus lun ls TARGET --host HOST`.
    fn name_host(&mut self) -> bool {
        let is_host = self.command.get_name() == "ls"
            && self.command.get_arguments().any(|arg| is_called(arg, "--host"))
            && (self.command.get_positionals().count(), self.positional.len()) == (1, 2);
        if is_host {
            let mut option = OsString::from("--host=");
            option.push(self.positional.remove(1));
            self.other.push(option);
        }
        is_host
    }

    /// `lus lu create --pool rbd --size 1G web1` is `lus lu create rbd/web1 1G`. A value never takes the place of an
    /// argument that is missing.
    fn place_named_arguments(&mut self) -> bool {
        let is_changed = !self.named.is_empty() || self.pool.is_some();
        for (position, value) in std::mem::take(&mut self.named) {
            // The size follows all disks, if there are several.
            let is_any_disk = |at: usize| {
                is_disk(&self.positional[at])
                    || (self.pool.is_some() && (at == 0 || self.is_further_image(at)))
            };
            if self.position_of("size") == Some(position)
                && self.positional.len() > 1
                && (0..self.positional.len()).all(is_any_disk)
            {
                self.positional.push(value);
            } else if position <= self.positional.len() {
                self.positional.insert(position, value);
            }
        }
        match (self.pool.take(), self.positional.first()) {
            // With a slash, the name could be POOL/IMAGE or NAMESPACE/IMAGE.
            (Some(pool), Some(image)) if !image.as_encoded_bytes().contains(&b'/') => {
                let images = (0..self.positional.len()).filter(|at| *at == 0 || self.is_further_image(*at));
                for at in Vec::from_iter(images) {
                    self.positional[at] =
                        OsString::from_iter([&*pool, OsStr::new("/"), &self.positional[at]]);
                }
            }
            (Some(_), _) => self.other.push(POOL_OPTIONS[0].into()),
            (None, _) => {}
        }
        is_changed
    }

    /// `lus lu rename rbd/web1 shop1` is `lus lu rename rbd/web1 rbd/shop1`.
    fn complete_new_name(&mut self) -> bool {
        let (["lu", "rename"], [old, new]) = (&self.path[..], &mut self.positional[..]) else { return false };
        let place = old.to_str().and_then(|text| text.rsplit_once('/'));
        let image = new.to_str().filter(|text| !text.contains(['/', ':']));
        let Some(((place, _), image)) = place.zip(image) else { return false };
        *new = format!("{place}/{image}").into();
        true
    }

    /// `lus lu snap rm rbd/web1@monday` is `lus lu snap rm rbd/web1 monday`.
    fn split_snapshot(&mut self) -> bool {
        let [word] = &self.positional[..] else { return false };
        let parts = word.to_str().and_then(|text| text.split_once('@'));
        let Some((owner, snapshot)) = parts.filter(|_| self.position_of("snapshot") == Some(1)) else {
            return false;
        };
        self.positional = vec![owner.into(), snapshot.into()];
        true
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use crate::args::{Cli, command};

    /// The parsed command as text, or `None` for a syntax error.
    fn parse(root: &mut Command, line: &str, translates: bool) -> Option<String> {
        let words = Vec::from_iter(["lus"].into_iter().chain(line.split(' ')).map(OsString::from));
        let words = if translates { translate(&command(), words) } else { words };
        Some(format!("{:?}", Cli::from_arg_matches(&root.try_get_matches_from_mut(words).ok()?).ok()?))
    }

    #[test]
    fn spellings_of_rbd_mean_the_same_as_ours() {
        let mut root = command();
        for (theirs, ours) in [
            ("lu create --size 10G rbd/a", "lu create rbd/a 10G"),
            (
                "-f json lu create rbd/a --read-only -s=10G --id x",
                "-f json lu create rbd/a 10G --read-only --id x",
            ),
            ("lu create --size 1G -p ssd --image a --serial -", "lu create ssd/a 1G --serial -"),
            ("lu resize rbd/a --size 1G --allow-shrink", "lu resize rbd/a 1G --yes-i-really-mean-it"),
            ("lu snap create rbd/a@s", "lu snap create rbd/a s"),
            ("lu snap create --snap s rbd/a", "lu snap create rbd/a s"),
            ("lu snap revert --pool rbd a@s", "lu snap rollback rbd/a s"),
            ("lu snap hold --tag tape rbd/a@-s", "lu snap hold --tag tape -- rbd/a -s"),
            ("lu group snapshot remove db@s --if-exists", "lu group snap rm db s --if-exists"),
            ("lu mv rbd/a rbd/b", "lu rename rbd/a rbd/b"),
            ("lu mv rbd/ns/a b --forget", "lu rename rbd/ns/a rbd/ns/b --forget"),
            ("lu rename -p ssd a b", "lu rename ssd/a ssd/b"),
            ("lun list", "lun ls"),
            ("lun ls iqn.a iqn.b", "lun ls iqn.a --host iqn.b"),
            ("lu ls -p ssd", "lu ls ssd"),
            ("host group create iqn.a esx", "host group add iqn.a esx"),
            ("target add iqn.a", "target create iqn.a"),
            ("lu limit --bps 10M --image a -p rbd", "lu limit rbd/a --bandwidth 10M"),
            ("host auth set iqn.a iqn.b --username x", "host auth set iqn.a iqn.b --chap-name x"),
            ("apply site.yaml --dry-run", "apply -i site.yaml --dry-run"),
            ("apply --confirm disruption -", "apply --confirm disruption -i -"),
            ("lu group clone db@s test --pool ssd", "lu group clone db@s test --pool ssd"),
            ("-s", "-s"),
        ] {
            let expected = parse(&mut root, ours, false).unwrap_or_else(|| panic!("{ours}"));
            assert_eq!(parse(&mut root, theirs, true), Some(expected), "{theirs}");
        }
    }

    #[test]
    fn each_hint_appears_in_the_error_for_its_word() {
        let mut root = command();
        for (path, word, hint) in HINTS {
            let line = format!("{} {word}", if path.is_empty() { "target auth set" } else { path });
            let words = Vec::from_iter(line.split(' ').map(str::to_owned));
            let error =
                root.try_get_matches_from_mut(["lus"].into_iter().chain(line.split(' '))).unwrap_err();
            let shown = format!("{:?}", crate::cli::usage::render_error(&root, &words, &error));
            assert!(shown.contains(hint), "{line}: {shown}");
        }
    }

    #[test]
    fn value_that_is_given_twice_or_is_ambiguous_is_rejected() {
        let mut root = command();
        for line in [
            "lu create rbd/a 1G --size 2G",
            "lu create rbd/a --size 1G --size 2G",
            "lu create rbd/a --size",
            "lu create --size rbd/a",
            "lu snap rm rbd/a@s t",
            "lu snap rm rbd/a@s --snap t",
            "lu snap purge rbd/a@s",
            "lu rm rbd/a@s",
            "lu rm rbd/a --snap s",
            "lu rm --pool ssd rbd/a",
            "lu rm --pool ssd --pool rbd a",
            "apply a.yaml -i b.yaml",
            "apply a.yaml b.yaml",
        ] {
            assert_eq!(parse(&mut root, line, true), None, "{line}");
        }
    }
}
