//! Access control in tgt: `initiator-address`, `initiator-name` and CHAP accounts.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use lus_map::change::allow::ALLOWED_MAX;
use lus_map::{Iqn, Network, Subject, command};

use super::syntax::{Block, Value, unquoted};
use crate::config::import::plan::{Plan, RawCredentials};

/// The secret that `tgt-admin --dump` writes in place of the real one.
const DUMP_PLACEHOLDER: &str = "PLEASE_CORRECT_THE_PASSWORD";

/// The initiators that a target admits. Up to 1.0.82, tgt requires an initiator's address *and* its name. Later
/// versions need only one of them. The file does not say which version read it, so LUS requires both.
pub(super) struct Admission<'a> {
    sources: Sources,
    names: &'a [Value],
    /// The `initiator-address` lines that never match, with the reasons.
    ineffective: Vec<(&'a Value, &'static str)>,
}

/// The addresses from which initiators may log in.
enum Sources {
    Any,
    /// The set is not empty.
    Networks(BTreeSet<Network>),
    /// No address, for this reason.
    None(&'static str),
}

impl<'a> Admission<'a> {
    /// Reads the access rules of `target`. `uses_isns` is true if an iSNS server restricted access further.
    pub(super) fn of(target: &'a Block, uses_isns: bool) -> Self {
        let (addresses, names) = (target.all("initiator-address"), target.all("initiator-name"));
        let (mut networks, mut ineffective, mut has_all) = (BTreeSet::new(), Vec::new(), false);
        for address in addresses {
            match unquoted(&address.text, '\'') {
                "ALL" => has_all = true,
                text => match network(text) {
                    Ok(network) => drop(networks.insert(network)),
                    Err(why) => ineffective.push((address, why)),
                },
            }
        }
        let sources = match () {
            () if uses_isns => Sources::None("an iSNS server decided which hosts could log in"),
            () if has_all || addresses.is_empty() => Sources::Any,
            () if networks.is_empty() => Sources::None("no initiator-address can match"),
            () if networks.len() > ALLOWED_MAX => {
                Sources::None("it has more initiator-address lines than an address rule can hold")
            }
            () => Sources::Networks(networks),
        };
        Self { sources, names, ineffective }
    }

    /// Whether the imported target admits initiators that are not among its hosts.
    pub(super) fn is_open(&self) -> bool {
        self.names.is_empty() && !matches!(self.sources, Sources::None(_))
    }

    /// Adds the hosts and the address rule of `target` to the plan.
    pub(super) fn import(self, plan: &mut Plan, target: &Iqn) {
        let what = format!("access to target '{target}'");
        let add_host = command!("lus host add {} INITIATOR_IQN", target);
        for (address, why) in self.ineffective {
            let why = format!("it never matched in tgt: {why}");
            plan.skip(format!("initiator-address {} at {}", address.text, address.at), why);
        }
        let has_names = !self.names.is_empty();
        if has_names && !matches!(self.sources, Sources::None(_)) {
            let why = "tgt 1.0.83 and later also admitted hosts without an initiator-name; LUS admits only the named ones";
            plan.change(&what, format!("{why}. To add one: {add_host}"));
        }
        match self.sources {
            Sources::Any => {}
            Sources::None(why) if has_names => plan.admit_no_address(target, why),
            Sources::None(why) => plan.skip(what, format!("{why}; logins fail until you run: {add_host}")),
            Sources::Networks(networks) => {
                if has_names {
                    let allow = command!("lus target allow {} NETWORK...", target);
                    let why = "tgt 1.0.83 and later admitted the named hosts from any address; LUS admits them only from \
                               the addresses of initiator-address";
                    plan.change(&what, format!("{why}. To set other addresses: {allow}"));
                }
                if networks.iter().any(is_loopback) {
                    plan.change(what, "the loopback address now means each LUS node, not the tgt server");
                }
                plan.allow.insert(target.clone(), networks.into_iter().collect());
            }
        }
        for name in self.names {
            plan.host(target, unquoted(&name.text, '\''));
        }
    }
}

fn is_loopback(network: &Network) -> bool {
    let text = network.to_string();
    text.starts_with("127.") || text == "::1"
}

/// Parses an `initiator-address`. Fails for the forms that tgtd stores but never matches; several of them would be
/// valid networks in LUS, and would open the target to initiators that tgt refused.
fn network(text: &str) -> Result<Network, &'static str> {
    const FORM: &str = "each line takes one numeric ADDRESS or ADDRESS/BITS";
    let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
    let address = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
    let ip: IpAddr = address.parse().map_err(|_| FORM)?;
    if ip != ip.to_canonical() {
        return Err("an IPv4 address must not be written as IPv6");
    }
    let Some(bits) = bits else { return address.parse().map_err(|_| FORM) };
    // tgtd reads a leading zero as octal.
    let bits = bits.parse::<u8>().ok().filter(|number| number.to_string() == bits).ok_or(FORM)?;
    match (ip, bits) {
        (IpAddr::V4(_), 32) | (IpAddr::V6(_), 128) => Err("a single address must have no /BITS"),
        (IpAddr::V4(_), 0) => Err("any address is written ALL"),
        (IpAddr::V4(ip), 1..32) if ip.to_bits() << bits != 0 => {
            Err("the host bits of a network must be zero")
        }
        _ => format!("{ip}/{bits}").parse().map_err(|_| FORM),
    }
}

/// tgtd's CHAP accounts, with the secret or the reason why it is unknown. All targets share them, and the first
/// definition of a name wins.
#[derive(Default)]
pub(super) struct Accounts(HashMap<String, Result<String, &'static str>>);

struct Account {
    name: String,
    secret: Result<String, &'static str>,
}

impl Accounts {
    /// Defines the accounts that the directives `incoming` and `outgoing` of `block` name, and imports them as the
    /// credentials of `subject`, if there is one.
    pub(super) fn import(
        &mut self,
        plan: &mut Plan,
        subject: Option<Subject>,
        block: &Block,
        [incoming, outgoing]: [&str; 2],
    ) -> Result<(), String> {
        let users = block.all(incoming).iter().map(|value| self.define(plan, incoming, value));
        let users = users.collect::<Result<Vec<_>, _>>()?;
        let own = block.all(outgoing).first().map(|value| self.define(plan, outgoing, value)).transpose()?;
        let Some(subject) = subject else { return Ok(()) };
        let Some((first, others)) = users.split_first() else {
            if own.is_some() {
                plan.skip(
                    format!("{outgoing} of {subject}"),
                    format!("tgt uses no CHAP without an {incoming}"),
                );
            }
            return Ok(());
        };
        for other in others.iter().filter(|other| other.name != first.name) {
            let remedy = match &subject {
                Subject::Target(target) => {
                    command!(
                        "; for each host that uses it: lus host auth set {} HOST --chap-name {} -i FILE",
                        target,
                        other.name
                    )
                }
                _ => String::new(),
            };
            let why = format!("LUS has one shared secret, that of '{}'{remedy}", first.name);
            plan.skip(format!("{incoming} '{}' of {subject}", other.name), why);
        }
        let mut given = RawCredentials { name: &first.name, mutual_secret: Some(""), ..Default::default() };
        match &own {
            Some(Account { name, secret: Ok(secret) }) => {
                (given.mutual_name, given.mutual_secret) = (name, Some(&secret[..]))
            }
            Some(Account { secret: Err(why), .. }) => plan.skip_mutual_chap(&subject, why),
            None => {}
        }
        match &first.secret {
            Ok(secret) => plan.add_chap(subject, &RawCredentials { secret: Some(secret), ..given }),
            Err(why) => plan.lock_out(subject, &first.name, why),
        }
        Ok(())
    }

    fn define(&mut self, plan: &mut Plan, directive: &str, value: &Value) -> Result<Account, String> {
        // tgt-admin takes the first two words and drops the rest.
        let mut words = value.text.split_whitespace();
        let (Some(name), Some(secret)) = (words.next(), words.next()) else {
            return Err(format!(
                "{}: {directive} needs a name and a secret (a # begins a comment)",
                value.at
            ));
        };
        let (name, secret) = match (shell_word(name), shell_word(secret)) {
            (Some(name), Some(DUMP_PLACEHOLDER)) => (name, Err("tgt-admin --dump does not write secrets")),
            (Some(name), Some(secret)) => (name, Ok(secret.to_owned())),
            (plain, _) => (
                plain.unwrap_or(name),
                Err("tgt-admin passes it through a shell, which changes its special characters"),
            ),
        };
        let stored = self.0.entry(name.to_owned()).or_insert_with(|| secret.clone());
        if *stored != secret {
            let why = format!("tgt has one secret for each name, so the first secret of '{name}' applies");
            plan.skip(format!("the secret at {}", value.at), why);
        }
        Ok(Account { name: name.to_owned(), secret: stored.clone() })
    }
}

/// The argument that a shell makes of `word`, or `None` if that depends on expansions or operators.
fn shell_word(word: &str) -> Option<&str> {
    let (inner, special) = match (unquoted(word, '\''), unquoted(word, '"')) {
        (inner, _) if inner != word => (inner, "'"),
        (_, inner) if inner != word => (inner, "\"$`\\"),
        _ => (word, "'\"$`\\;&|<>()"),
    };
    (!inner.contains(|c| special.contains(c))).then_some(inner)
}
