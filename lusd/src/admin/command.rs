//! The admin socket's command table, shared by the parser, `help` and `get_command_descriptions`.

use nix::errno::Errno;
use serde_json::{Map, Value, json};

use crate::metrics::perf::Show;

/// A parsed admin socket command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `help`
    Help,
    /// `get_command_descriptions`: the signatures against which `ceph daemon` validates its arguments.
    Descriptions,
    /// `version`
    Version,
    /// `status`
    Status,
    /// `config show`
    ConfigShow,
    /// `config diff`
    ConfigDiff,
    /// `config get`, with the option's name.
    ConfigGet(String),
    /// `config set`, with the option's name and value.
    ConfigSet(String, String),
    /// `dump_hosts`
    Hosts,
    /// `nvme controller ls`
    NvmeControllers,
    /// `session ls`
    Sessions,
    /// `session kill`, with the TSIH.
    KillSession(u16),
    /// `lu ls`
    Units,
    /// `native prove`
    NativeProve,
    /// `native status`
    NativeStatus,
    /// `dump_ops_in_flight`
    InFlight,
    /// `dump_historic_ops`
    Slowest,
    /// `dump_historic_slow_ops`
    Slow,
    /// `log reopen`
    ReopenLog,
    /// The admin socket command named `0`: a liveness probe, which returns the protocol version.
    Ping,
    /// `perf dump` and `perf schema`
    Perf(Show, Filter),
    /// `counter dump` and `counter schema`: labeled counters, including those per LU and per initiator.
    Counters(Show, Filter),
}

/// Selects which counters to show. An unset field matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Name of the counter group.
    pub logger: Option<String>,
    /// Name of the counter.
    pub counter: Option<String>,
}

/// The name and type of a command argument.
#[derive(Clone, Copy, Debug)]
enum Argument {
    Text(&'static str),
    /// An optional string.
    Optional(&'static str),
    /// An integer within an inclusive range.
    Number(&'static str, u64, u64),
}

struct Row {
    prefix: &'static str,
    arguments: &'static [Argument],
    help: &'static str,
    make: fn(&Arguments<'_>) -> Result<Command, CommandError>,
}

/// The JSON arguments of a request, not yet validated.
struct Arguments<'a>(&'a Map<String, Value>);

const fn row(
    prefix: &'static str,
    arguments: &'static [Argument],
    help: &'static str,
    make: fn(&Arguments<'_>) -> Result<Command, CommandError>,
) -> Row {
    Row { prefix, arguments, help, make }
}

const VAR: Argument = Argument::Text("var");
const VAL: Argument = Argument::Text("val");
const TSIH: Argument = Argument::Number("tsih", 1, u16::MAX as u64);

const LOGGER: Argument = Argument::Optional("logger");
const COUNTER: Argument = Argument::Optional("counter");

const COMMANDS: &[Row] = &[
    row("0", &[], "check that the daemon responds", |_| Ok(Command::Ping)),
    row("config diff", &[], "show options that differ from their defaults, and where they were set", |_| {
        Ok(Command::ConfigDiff)
    }),
    row("config get", &[VAR], "get the value of an option", |given| Ok(Command::ConfigGet(given.text(VAR)?))),
    row(
        "config set",
        &[VAR, VAL],
        "set an option until the daemon restarts (lus_log, lus_native_io, lus_native_paths and lus_full_pool_wait only)",
        |given| Ok(Command::ConfigSet(given.text(VAR)?, given.text(VAL)?)),
    ),
    row("config show", &[], "show all lusd options", |_| Ok(Command::ConfigShow)),
    row("counter dump", &[LOGGER, COUNTER], "dump daemon, per-disk and per-host counters", |given| {
        Ok(Command::Counters(Show::Values, given.filter()?))
    }),
    row("counter schema", &[LOGGER, COUNTER], "dump the schema of the labeled counters", |given| {
        Ok(Command::Counters(Show::Schema, given.filter()?))
    }),
    row(
        "dump_historic_ops",
        &[],
        "show the slowest commands of the last ten minutes, with a latency breakdown",
        |_| Ok(Command::Slowest),
    ),
    row("dump_historic_slow_ops", &[], "show recent commands that took longer than one second", |_| {
        Ok(Command::Slow)
    }),
    row("dump_hosts", &[], "show the logins, ended sessions and failed commands of each host", |_| {
        Ok(Command::Hosts)
    }),
    row("dump_ops_in_flight", &[], "show disk operations in flight, oldest first", |_| Ok(Command::InFlight)),
    row("get_command_descriptions", &[], "list available commands in machine-readable form", |_| {
        Ok(Command::Descriptions)
    }),
    row("help", &[], "list available commands", |_| Ok(Command::Help)),
    row("log reopen", &[], "reopen the log file", |_| Ok(Command::ReopenLog)),
    row("lu ls", &[], "list logical units and their state on this daemon", |_| Ok(Command::Units)),
    row(
        "native prove",
        &[],
        "test whether the blocklist covers native reads, by blocklisting a throwaway client",
        |_| Ok(Command::NativeProve),
    ),
    row(
        "native status",
        &[],
        "show how many reads went directly to the OSDs, and why the others did not",
        |_| Ok(Command::NativeStatus),
    ),
    row(
        "nvme controller ls",
        &[],
        "list NVMe controllers, and why recent ones ended or were refused",
        |_| Ok(Command::NvmeControllers),
    ),
    row("perf dump", &[LOGGER, COUNTER], "dump the daemon's perf counters", |given| {
        Ok(Command::Perf(Show::Values, given.filter()?))
    }),
    row("perf schema", &[LOGGER, COUNTER], "dump the schema of the perf counters", |given| {
        Ok(Command::Perf(Show::Schema, given.filter()?))
    }),
    row("session kill", &[TSIH], "close a session; the host may log in again immediately", |given| {
        Ok(Command::KillSession(given.number(TSIH)?))
    }),
    row("session ls", &[], "list this daemon's iSCSI sessions and NVMe controllers", |_| {
        Ok(Command::Sessions)
    }),
    row("status", &[], "show the state of this daemon", |_| Ok(Command::Status)),
    row("version", &[], "show the lusd version", |_| Ok(Command::Version)),
];

/// An admin command error, formatted like those of Ceph's daemons.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ERROR: ({}) {}\n{text}\n", *errno as i32, errno.desc())]
pub struct CommandError {
    /// The error number.
    pub errno: Errno,
    /// Human-readable description.
    pub text: String,
}

impl CommandError {
    /// Creates an error from an errno and a description.
    pub fn new(errno: Errno, text: impl Into<String>) -> Self {
        Self { errno, text: text.into() }
    }
}

/// A command and the requested output format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The command.
    pub command: Command,
    /// True for single-line JSON output; false for pretty-printed output.
    pub compact: bool,
}

impl Request {
    /// Parses a request. `bytes` must not include the terminator.
    ///
    /// # Errors
    /// [`CommandError`] if the JSON, the command prefix or an argument is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Self, CommandError> {
        let invalid = |text: String| CommandError::new(Errno::EINVAL, text);
        let json: Value = serde_json::from_slice(bytes).map_err(|_| invalid("invalid json".to_owned()))?;
        let given = json.as_object().ok_or_else(|| invalid("expected a json object".to_owned()))?;
        let prefix = given.get("prefix").and_then(Value::as_str);
        let prefix = prefix.ok_or_else(|| invalid("no command prefix".to_owned()))?;
        let row = COMMANDS.iter().find(|row| row.prefix == prefix);
        let row = row.ok_or_else(|| invalid(format!("unknown command prefix {prefix}")))?;
        let compact = given.get("format").and_then(Value::as_str) == Some("json");
        Ok(Self { command: (row.make)(&Arguments(given))?, compact })
    }
}

impl Arguments<'_> {
    fn find(&self, name: &str) -> Result<&Value, CommandError> {
        self.0.get(name).ok_or_else(|| CommandError::new(Errno::EINVAL, format!("missing argument {name}")))
    }

    fn text(&self, argument: Argument) -> Result<String, CommandError> {
        let name = argument.name();
        let text = self.find(name)?.as_str();
        text.map(str::to_owned)
            .ok_or_else(|| CommandError::new(Errno::EINVAL, format!("{name} must be a string")))
    }

    fn optional(&self, argument: Argument) -> Result<Option<String>, CommandError> {
        if self.0.contains_key(argument.name()) { self.text(argument).map(Some) } else { Ok(None) }
    }

    fn filter(&self) -> Result<Filter, CommandError> {
        Ok(Filter { logger: self.optional(LOGGER)?, counter: self.optional(COUNTER)? })
    }

    fn number<N: TryFrom<u64>>(&self, argument: Argument) -> Result<N, CommandError> {
        let Argument::Number(name, min, max) = argument else { unreachable!("a number in the table") };
        let number = self.find(name)?.as_u64().filter(|n| (min..=max).contains(n));
        let number = number.and_then(|n| n.try_into().ok());
        number.ok_or_else(|| {
            CommandError::new(Errno::EINVAL, format!("{name} must be between {min} and {max}"))
        })
    }
}

impl Argument {
    fn name(self) -> &'static str {
        match self {
            Self::Text(name) | Self::Optional(name) | Self::Number(name, ..) => name,
        }
    }

    /// Returns the argument's descriptor in the format that `ceph daemon` expects.
    fn describe(self) -> Value {
        match self {
            Self::Text(name) => json!({"name": name, "type": "CephString"}),
            // Ceph's daemons send `req` as a string, and older clients accept nothing else.
            Self::Optional(name) => json!({"name": name, "type": "CephString", "req": "false"}),
            Self::Number(name, min, max) => {
                json!({"name": name, "type": "CephInt", "range": format!("{min}|{max}")})
            }
        }
    }
}

/// Builds the response to `help`.
pub fn help() -> Value {
    let line = |row: &Row| {
        let arguments = row.arguments.iter().map(|argument| match argument {
            Argument::Optional(name) => format!(" [{name}]"),
            required => format!(" <{}>", required.name()),
        });
        (row.prefix.to_owned() + &arguments.collect::<String>(), row.help.into())
    };
    COMMANDS.iter().map(line).collect::<Map<_, _>>().into()
}

/// Builds the response to `get_command_descriptions`.
pub fn descriptions() -> Value {
    let describe = |(number, row): (usize, &Row)| {
        let words = row.prefix.split(' ').map(Value::from);
        let sig: Vec<Value> = words.chain(row.arguments.iter().map(|argument| argument.describe())).collect();
        let row = json!({"sig": sig, "help": row.help, "module": "", "perm": "", "flags": 0});
        (format!("cmd{number:03}"), row)
    };
    COMMANDS.iter().enumerate().map(describe).collect::<Map<_, _>>().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(json: &Value) -> Result<Request, CommandError> {
        Request::parse(json.to_string().as_bytes())
    }

    /// Builds a request from a command's description, as `ceph daemon` does.
    fn request(description: &Value) -> Map<String, Value> {
        let mut words = Vec::new();
        let mut request = Map::new();
        for part in description["sig"].as_array().unwrap() {
            match (part.as_str(), part["type"].as_str()) {
                (Some(word), _) => words.push(word),
                (None, Some("CephString")) => {
                    request.insert(part["name"].as_str().unwrap().to_owned(), "x".into());
                }
                (None, Some("CephInt")) => {
                    let (_, max) = part["range"].as_str().unwrap().split_once('|').unwrap();
                    let max: u64 = max.parse().unwrap();
                    request.insert(part["name"].as_str().unwrap().to_owned(), max.into());
                }
                other => panic!("{other:?}"),
            }
        }
        request.insert("prefix".to_owned(), words.join(" ").into());
        request
    }

    #[test]
    fn each_command_accepts_the_arguments_in_its_description() {
        let mut seen = Vec::new();
        for description in descriptions().as_object().unwrap().values() {
            let request = request(description);
            let command = parse(&request.clone().into()).unwrap().command;
            assert!(!seen.contains(&command), "{command:?}");
            seen.push(command);
            let optional = |name: &str| {
                let parts = description["sig"].as_array().unwrap();
                parts.iter().any(|part| part["name"] == name && part["req"] == "false")
            };
            for name in request.keys() {
                let mut less = request.clone();
                less.remove(name);
                let parsed = parse(&less.into());
                match optional(name) {
                    true => assert!(parsed.is_ok(), "without {name}"),
                    false => assert_eq!(parsed.unwrap_err().errno, Errno::EINVAL, "without {name}"),
                }
            }
        }
        assert_eq!(seen.len(), COMMANDS.len());
        assert!(seen.contains(&Command::KillSession(u16::MAX)));
    }

    #[test]
    fn invalid_admin_request_gets_a_ceph_style_error_that_names_the_problem() {
        let error = |json: Value| parse(&json).unwrap_err().to_string();
        assert_eq!(
            error(json!({"prefix": "nope"})),
            "ERROR: (22) Invalid argument\nunknown command prefix nope\n"
        );
        assert!(error(json!({"prefix": "session kill", "tsih": 0})).contains("must be between 1 and 65535"));
        assert!(error(json!({"prefix": "config get", "var": 1})).contains("var must be a string"));
        assert!(error(json!(["version"])).contains("object"));
        assert_eq!(Request::parse(b"{").unwrap_err().text, "invalid json");
    }

    #[test]
    fn admin_response_is_compact_only_if_the_requested_format_is_plain_json() {
        let compact = |format: &str| parse(&json!({"prefix": "help", "format": format})).unwrap().compact;
        assert!(compact("json") && !compact("json-pretty") && !compact("xml"));
    }

    fn scalar() -> impl Strategy<Value = Value> {
        prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            ".{0,9}".prop_map(Value::from),
        ]
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_as_an_admin_request_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Request::parse(&bytes);
        }

        /// If a request with arbitrary arguments parses, the parsed values equal those sent.
        #[test]
        fn parsed_arguments_equal_the_sent_values(row in 0..COMMANDS.len(), var in scalar(), val in scalar(), tsih in scalar()) {
            let sent = json!({"prefix": COMMANDS[row].prefix, "var": var, "val": val, "tsih": tsih});
            match parse(&sent) {
                Ok(Request { command: Command::ConfigSet(name, value), .. }) => {
                    prop_assert_eq!((Value::from(name), Value::from(value)), (var, val));
                }
                Ok(Request { command: Command::ConfigGet(name), .. }) => prop_assert_eq!(Value::from(name), var),
                Ok(Request { command: Command::KillSession(found), .. }) => {
                    prop_assert_eq!(Value::from(found), tsih);
                    prop_assert!(found > 0);
                }
                Ok(_) => {
                    let optional = |argument: &Argument| matches!(argument, Argument::Optional(_));
                    prop_assert!(COMMANDS[row].arguments.iter().all(optional));
                }
                Err(_) => prop_assert!(!COMMANDS[row].arguments.is_empty()),
            }
        }
    }
}
