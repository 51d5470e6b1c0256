//! The SCSI identity that tgtd gives a logical unit.
//!
//! | field | default | reported as |
//! |---|---|---|
//! | `scsi_id` | `IET     `, then target ID and LUN as 4 hex digits each | T10 designator, and the source of the WWN |
//! | `scsi_sn` | `beaf`, then target ID and LUN in decimal | serial number, right-aligned in 36 bytes |
//! | second WWN | target ID and LUN as 32 bits each | NAA 3 designator |

use std::collections::BTreeMap;

use lus_map::{
    BlockSize, Designators, PRODUCT_BYTES_MAX, PhysicalBlockSize, T10_ID_BYTES_MAX, VENDOR_BYTES_MAX, Wwn,
};

use super::syntax::Block;
use crate::config::import::plan::Disk;

/// Length of tgt's serial number in bytes.
const SERIAL_BYTES: usize = 36;
/// Maximum number of parameters in a store or a target. tgtd knows 17 for a disk.
const PARAMETERS_MAX: usize = 64;
/// Maximum total size of those parameters in bytes. Each store repeats the parameters of its target.
const PARAMETERS_BYTES_MAX: usize = 1024;
/// The parameters that the import reads.
const IMPORTED: [&str; 8] =
    ["scsi_id", "scsi_sn", "vendor_id", "product_id", "readonly", "lbppbe", "online", "path"];
/// The other parameters that have a directive of their own.
const DROPPED: [&str; 7] = [
    "product_rev",
    "sense_format",
    "removable",
    "la_lba",
    "optimal_xfer_gran",
    "optimal_xfer_len",
    "write-cache",
];

/// The parameters that tgt-admin sets on a logical unit.
pub(super) struct Attributes<'a> {
    /// The parameters from directives such as `scsi_id`.
    directives: BTreeMap<&'a str, &'a str>,
    /// The parameters from `params NAME=VALUE,...`, which override the directives.
    params: BTreeMap<&'a str, &'a str>,
    /// A parameter that a store sets in both ways. tgt-admin applies the two in random order.
    ambiguous: Option<&'a str>,
}

impl<'a> Attributes<'a> {
    /// Reads the parameters of a store or a target.
    pub(super) fn of(block: &'a Block) -> Result<Self, String> {
        let pairs = |text: &'a str| text.split(',').filter_map(|pair| pair.split_once('='));
        let (mut directives, mut params) = (BTreeMap::new(), BTreeMap::new());
        for name in IMPORTED.into_iter().chain(DROPPED) {
            let Some(value) = block.one(name)? else { continue };
            // tgtd splits every value at commas, as it does for params.
            let (text, rest) = value.text.split_once(',').unwrap_or((&value.text, ""));
            if text.is_empty() {
                return Err(format!("{}: {name} has no value", value.at));
            }
            directives.insert(name, text);
            directives.extend(pairs(rest));
        }
        for (name, value) in block.all("params").iter().flat_map(|value| pairs(&value.text)) {
            params.insert(name, value);
            if params.len() > PARAMETERS_MAX {
                break;
            }
        }
        params.extend(block.all("mode_page").first().map(|value| ("mode_page", &value.text[..])));
        if directives.len() + params.len() > PARAMETERS_MAX {
            return Err(format!("{}: this block has more than {PARAMETERS_MAX} parameters", block.at));
        }
        let bytes: usize =
            directives.iter().chain(&params).map(|(name, value)| name.len() + value.len()).sum();
        if bytes > PARAMETERS_BYTES_MAX {
            return Err(format!(
                "{}: this block has more than {PARAMETERS_BYTES_MAX} bytes of parameters",
                block.at
            ));
        }
        Ok(Self { directives, params, ambiguous: None })
    }

    /// Combines a store's parameters with its target's, in the order in which tgt-admin applies them.
    pub(super) fn with_defaults(self, target: &Self) -> Self {
        let conflicts = |name: &&str| match (self.directives.get(name), self.params.get(name)) {
            (Some(one), Some(other)) => one != other && !target.params.contains_key(name),
            _ => false,
        };
        let ambiguous = IMPORTED.into_iter().find(conflicts);
        // A directive of the target overrides the store's params, but not the store's directive.
        let mut directives = self.params;
        directives.extend(&target.directives);
        directives.extend(self.directives);
        Self { directives, params: target.params.clone(), ambiguous }
    }

    fn value(&self, name: &str) -> Option<&'a str> {
        self.params.get(name).or_else(|| self.directives.get(name)).copied()
    }

    /// Whether vendor, product and serial number are all set.
    pub(super) fn has_inquiry_data(&self) -> bool {
        ["vendor_id", "product_id", "scsi_sn"].iter().all(|name| self.value(name).is_some())
    }

    /// The parameters that LUS does not import, as `NAME=VALUE`.
    pub(super) fn dropped(&self) -> Vec<String> {
        let mut all = self.directives.clone();
        all.extend(&self.params);
        all.retain(|name, value| match *name {
            "readonly" if *value != "0" && leading_number(value) == 0 => true,
            name => !IMPORTED.contains(&name),
        });
        let show = |(name, value)| match name {
            "readonly" => {
                format!("readonly={value} (tgt reads a word as 0, so the disk was and stays writable)")
            }
            _ => format!("{name}={value}"),
        };
        all.into_iter().map(show).collect()
    }

    /// A text parameter, truncated as tgtd truncates it.
    fn text(&self, name: &str, default: &str, bytes_max: usize) -> Result<String, String> {
        let text = self.value(name).unwrap_or(default);
        if text.is_empty() || !text.bytes().all(|byte| (0x20..=0x7e).contains(&byte)) {
            return Err(format!("its {name} is not printable ASCII"));
        }
        if text.contains(['$', '`', '"', '\\']) {
            return Err(format!(
                "tgt-admin passes its {name} through a shell; write the value that hosts see"
            ));
        }
        Ok(text[..text.len().min(bytes_max)].to_owned())
    }

    /// The disk that hosts saw at `lun` of the target with the ID `tid`.
    ///
    /// # Errors
    /// The reason why LUS cannot present this disk.
    pub(super) fn disk(&self, tid: u32, lun: u32, block_size: Option<&str>) -> Result<Disk, String> {
        if let Some(name) = self.ambiguous {
            return Err(format!("its {name} is also in its params, and tgt took either; remove one of them"));
        }
        if self.value("path").is_some() {
            return Err(
                "its path parameter replaces the store; write that path as the store instead".to_owned()
            );
        }
        if self.value("online").is_some_and(|value| leading_number(value) == 0) {
            return Err("it was offline; to import it, remove its online parameter".to_owned());
        }
        let bytes = block_size.unwrap_or("512");
        let block_size = bytes.parse().ok().filter(|_| !bytes.starts_with('0')).and_then(BlockSize::new);
        let block_size = block_size
            .ok_or_else(|| format!("it has blocks of {bytes} bytes; LUS supports only 512 and 4096"))?;
        // Without lbppbe, tgt reports 4096 bytes for a block device, but the object size for an image.
        let physical = self.value("lbppbe").and_then(|exponent| {
            PhysicalBlockSize::new(block_size.bytes().checked_shl(leading_number(exponent))?)
        });
        let id = self.text("scsi_id", &format!("IET     {tid:04x}{lun:04x}"), T10_ID_BYTES_MAX)?;
        let serial = self.text("scsi_sn", &format!("beaf{tid}{lun}"), SERIAL_BYTES)?;
        // tgtd ORs the NAA type into the target ID, so a huge ID gives a designator of another type.
        let second_wwn = format!("{:08x}{lun:08x}", 0x3000_0000 | tid).parse().ok();
        Ok(Disk {
            wwn: wwn(&id),
            designators: Some(Designators::new(&id, second_wwn).map_err(|bad| bad.to_string())?),
            serial: format!("{serial:>SERIAL_BYTES$}"),
            vendor: self.text("vendor_id", "IET", VENDOR_BYTES_MAX)?,
            product: self.text("product_id", "VIRTUAL-DISK", PRODUCT_BYTES_MAX)?,
            block_size,
            physical_block_size: physical.unwrap_or_default(),
            read_only: self.value("readonly").is_some_and(|value| leading_number(value) != 0),
            size_bytes: None,
        })
    }
}

/// Derives the WWN as tgtd does: NAA type 6, then one digit for each of the last 31 characters of `scsi_id`. A
/// character that is not a hex digit counts as 0.
fn wwn(scsi_id: &str) -> Wwn {
    let digits = scsi_id.chars().fold(0u128, |all, c| all << 4 | u128::from(c.to_digit(16).unwrap_or(0)));
    format!("6{:031x}", digits & u128::MAX >> 4).parse().expect("32 hex digits, the first one a 6")
}

/// The magnitude of the number at the start of `text`, or 0. tgtd uses `atoi`, so `yes` is 0.
fn leading_number(text: &str) -> u32 {
    let text = text.trim_start();
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).chars().map_while(|c| c.to_digit(10));
    digits.fold(0, |number, digit| number.saturating_mul(10).saturating_add(digit))
}
