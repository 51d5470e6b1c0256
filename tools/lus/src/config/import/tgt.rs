//! Importer for `targets.conf`, the configuration of tgt.
//!
//! The importer reproduces the result of `tgt-admin --execute` on a newly started tgtd, because that is what hosts saw.
//! In places this differs from tgt's manual: for example, LUNs are numbered by sorted path, not in file order.
//!
//! Invariant: an initiator that any version of tgt refused is also refused after the import.

mod access;
mod identity;
mod stores;
pub(super) mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use lus_map::{ImageSpec, Subject};

use self::access::{Accounts, Admission};
use self::syntax::{Block, Includes, Value};
use super::plan::Plan;

/// The directives that tgt-admin reads outside of any block.
const GLOBAL_DIRECTIVES: &str = "default-driver ignore-errors control-port iSNS iSNSServerIP iSNSServerPort \
    iSNSAccessControl incomingdiscoveryuser outgoingdiscoveryuser";
/// The directives that tgt-admin reads only in a target.
const TARGET_DIRECTIVES: &str = "backing-store direct-store driver controller_tid state initiator-address \
    initiator-name incominguser outgoinguser";
/// The directives that tgt-admin reads in a store, and in a target as defaults for its stores.
const LUN_DIRECTIVES: &str = "lun bs-type bsopts bsoflags device-type allow-in-use write-cache params mode_page \
    scsi_id scsi_sn vendor_id product_id product_rev sense_format removable online path readonly lbppbe la_lba \
    optimal_xfer_gran optimal_xfer_len";
/// The iSCSI login keys that a target can set.
const LOGIN_KEYS: &str = "MaxRecvDataSegmentLength MaxXmitDataSegmentLength HeaderDigest DataDigest InitialR2T \
    MaxOutstandingR2T ImmediateData FirstBurstLength MaxBurstLength DataPDUInOrder DataSequenceInOrder \
    ErrorRecoveryLevel IFMarker OFMarker DefaultTime2Wait DefaultTime2Retain OFMarkInt IFMarkInt MaxConnections";
/// The two kinds of store, in the order in which tgt-admin numbers them.
const STORE_KINDS: [&str; 2] = ["backing-store", "direct-store"];

/// The image to use for a store, by the store's path in the file (`--store`).
pub(super) type Replacements = BTreeMap<String, ImageSpec>;

/// Parses the file `name` with the contents `text` into an import plan.
///
/// # Errors
/// A message that says where and why the configuration is invalid.
pub(super) fn plan(
    name: &str,
    text: &str,
    includes: &mut dyn Includes,
    replacements: &Replacements,
) -> Result<Plan, String> {
    if text.trim_start().starts_with('{') {
        return Err(format!("{name}: this is JSON; try lus import lio FILE, or lus import ceph-iscsi FILE"));
    }
    let config = syntax::parse(name, text, includes)?;
    if config.nested("target").next().is_none() {
        return Err(format!("{name}: neither this file nor its includes have a <target> block"));
    }
    let is_on = |name| config.all(name).iter().any(|value| value.text == "On");
    let uses_isns = is_on("iSNS") && is_on("iSNSAccessControl");
    let mut import =
        Import { uses_isns, plan: Plan::default(), accounts: Accounts::default(), config: &config };
    report_ignored(&mut import.plan, &config, &[GLOBAL_DIRECTIVES], &["target"], "outside of a target");
    let discovery = ["incomingdiscoveryuser", "outgoingdiscoveryuser"];
    import.accounts.import(&mut import.plan, Some(Subject::Discovery), &config, discovery)?;
    if is_on("iSNS") {
        import.plan.skip("iSNS", "LUS does not register with an iSNS server; hosts must use SendTargets");
    }
    let mut unused = replacements.clone();
    let (mut tid, mut tids, mut has_default_tid) = (0, BTreeMap::new(), false);
    for (name, target) in config.nested("target") {
        let given = target.one("controller_tid")?;
        tid = given.map(|value| number(value, "controller_tid")).transpose()?.unwrap_or(tid + 1);
        has_default_tid |= given.is_none();
        if let Some(other) = tids.insert(tid, name) {
            return Err(format!("{}: '{other}' already has target ID {tid}; tgtd rejects that", target.at));
        }
        let stores = stores::of_target(&mut import.plan, target, tid, replacements)?;
        stores.iter().for_each(|store| drop(unused.remove(store.path)));
        import.target(name, target, stores)?;
        import.plan.check_limits()?;
    }
    if let Some(path) = unused.keys().next() {
        return Err(format!("--store: tgt served no store '{path}'; write the path exactly as in {name}"));
    }
    if has_default_tid && !import.plan.disks.is_empty() {
        import.plan.change(
            "target IDs",
            "WWNs and serials derive from the IDs that tgt assigns at startup, in the order of the target names. \
             Targets added since then have other IDs: compare the serials with `tgt-admin --show`, and correct \
             a difference with controller_tid",
        );
    }
    Ok(import.plan.finish())
}

struct Import<'a> {
    /// Whether an iSNS server restricted access.
    uses_isns: bool,
    plan: Plan,
    accounts: Accounts,
    config: &'a Block,
}

impl Import<'_> {
    fn target(&mut self, name: &str, target: &Block, stores: Vec<stores::Store<'_>>) -> Result<(), String> {
        let known = [TARGET_DIRECTIVES, LUN_DIRECTIVES, LOGIN_KEYS];
        report_ignored(&mut self.plan, target, &known, &STORE_KINDS, "in a target");
        let driver = target.one("driver")?.or(self.config.one("default-driver")?);
        let obstacle = match (driver, target.all("state").first()) {
            (Some(driver), _) if driver.text != "iscsi" => {
                Some(format!("its driver is {}; to serve it over TCP, set driver iscsi", driver.text))
            }
            (_, Some(state)) if state.text != "ready" => Some(format!("its state is {}", state.text)),
            _ => None,
        };
        let admission = Admission::of(target, self.uses_isns);
        let iqn = match obstacle {
            Some(why) => {
                self.plan.skip(format!("target '{name}'"), why);
                None
            }
            None => self.plan.target(name, admission.is_open()),
        };
        // A skipped target still defines accounts that later targets may use.
        let users = ["incominguser", "outgoinguser"];
        self.accounts.import(&mut self.plan, iqn.clone().map(Subject::Target), target, users)?;
        let Some(iqn) = iqn else { return Ok(()) };
        admission.import(&mut self.plan, &iqn);
        let keys = LOGIN_KEYS.split(' ');
        let settings = keys.filter_map(|key| Some(format!("{key}={}", target.all(key).first()?.text)));
        self.plan.settings(format!("target '{iqn}'"), &settings.collect::<Vec<_>>());
        stores.into_iter().for_each(|store| store.import(&mut self.plan, &iqn));
        Ok(())
    }
}

/// Reports the directives and blocks of `block` that tgt-admin silently ignores at this `place`. Their author probably
/// believes that they work, as with an `incominguser` outside of a target.
fn report_ignored(plan: &mut Plan, block: &Block, directives: &[&str], blocks: &[&str], place: &str) {
    let why = format!("tgt ignores it {place}, so it had no effect");
    for (name, values) in &block.directives {
        let is_known = directives.iter().flat_map(|names| names.split(' ')).any(|known| known == name);
        let Some(value) = values.first().filter(|_| !is_known) else { continue };
        // A lone word may be a secret that an editor has wrapped onto its own line.
        let shown = if value.text.is_empty() { "the line" } else { name };
        plan.skip(format!("{shown} at {}", value.at), &why);
    }
    for ((kind, _), nested) in block.blocks.iter().filter(|((kind, _), _)| !blocks.contains(&&kind[..])) {
        plan.skip(format!("<{kind}> at {}", nested.at), &why);
    }
}

/// Parses a target ID or a LUN. Both are positive: LUN 0 is tgt's controller.
fn number(value: &Value, name: &str) -> Result<u32, String> {
    let number = value.text.parse::<i32>().ok().filter(|_| !value.text.starts_with(['0', '+', '-']));
    let invalid = || format!("{}: {name} must be a decimal number above 0, without leading zeros", value.at);
    number.map(i32::unsigned_abs).ok_or_else(invalid)
}
