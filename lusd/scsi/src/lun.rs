//! Logical unit numbers and their 8-byte wire format (SAM-5 4.7).

use std::fmt;

/// The number under which a host sees a logical unit: 0 to [`Lun::MAX`], single level; or [`Lun::REPORT_LUNS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lun(u16);

/// Highest LUN that uses peripheral device addressing on bus 0, which has 8 bits.
const PERIPHERAL_MAX: u16 = 0xff;
/// Address method 00b in bits 7:6 of byte 0: peripheral device.
const METHOD_PERIPHERAL: u8 = 0b00;
/// Address method 01b: flat space.
const METHOD_FLAT: u8 = 0b01;
/// Address method 11b, LENGTH 00b, EXTENDED ADDRESS METHOD 0001b: well-known logical units (SAM-5 4.7.7.5.2).
const WELL_KNOWN: u8 = 0xc1;

impl Lun {
    /// LUN 0, which answers REPORT LUNS even where no logical unit is mapped to it.
    pub const ZERO: Lun = Lun(0);
    /// The REPORT LUNS well-known logical unit (SPC-4 8.2). Every target has it, and no disk can be mapped to it.
    pub const REPORT_LUNS: Lun = Lun(u16::from_be_bytes([WELL_KNOWN, 0x01]));
    /// Highest number of a logical unit: flat space addressing has 14 bits.
    pub const MAX: u16 = 0x3fff;

    /// Creates a LUN. Returns `None` if `number` exceeds [`Lun::MAX`].
    pub const fn new(number: u16) -> Option<Lun> {
        if number <= Lun::MAX { Some(Lun(number)) } else { None }
    }

    /// Returns the LUN as an integer. [`Lun::REPORT_LUNS`] is C101h, as in Linux.
    pub const fn number(self) -> u16 {
        self.0
    }

    /// The wire form: peripheral addressing up to 255, flat space above (what Linux, Windows and ESXi expect).
    pub const fn to_wire(self) -> [u8; 8] {
        let [high, low] = self.0.to_be_bytes();
        if high == WELL_KNOWN {
            return [high, low, 0, 0, 0, 0, 0, 0];
        }
        let method = if self.0 <= PERIPHERAL_MAX { METHOD_PERIPHERAL } else { METHOD_FLAT };
        [method << 6 | high, low, 0, 0, 0, 0, 0, 0]
    }

    /// Parses the wire format. Accepts single-level peripheral and flat space addressing, and [`Lun::REPORT_LUNS`].
    /// Returns `None` for any other address, including other well-known logical units.
    ///
    /// libiscsi (and so QEMU) writes the plain number into the first two bytes, so LUN 300 arrives as "LUN 44 on bus
    /// 1". Our targets have no buses, so such an address is decoded like a flat one.
    pub const fn from_wire(wire: [u8; 8]) -> Option<Lun> {
        let [high, low, rest @ ..] = wire;
        if u64::from_be_bytes([0, 0, rest[0], rest[1], rest[2], rest[3], rest[4], rest[5]]) != 0 {
            return None;
        }
        match high >> 6 {
            METHOD_PERIPHERAL | METHOD_FLAT => Some(Lun(u16::from_be_bytes([high & 0x3f, low]))),
            _ if high == WELL_KNOWN && low == Lun::REPORT_LUNS.0 as u8 => Some(Lun::REPORT_LUNS),
            _ => None,
        }
    }
}

impl fmt::Display for Lun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lun_round_trips_through_the_wire_format() {
        for number in 0..=Lun::MAX {
            let lun = Lun::new(number).unwrap();
            assert_eq!(Lun::from_wire(lun.to_wire()), Some(lun));
        }
        assert_eq!(Lun::new(Lun::MAX + 1), None);
    }

    #[test]
    fn peripheral_and_flat_addressing_are_both_accepted() {
        assert_eq!(Lun(255).to_wire(), [0, 255, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Lun(256).to_wire(), [0x41, 0, 0, 0, 0, 0, 0, 0]);
        for number in 0..=Lun::MAX {
            let [high, low] = number.to_be_bytes();
            // libiscsi and QEMU send the plain number. Linux and ESXi use flat addressing (0x40) for LUNs above 255.
            assert_eq!(Lun::from_wire([high, low, 0, 0, 0, 0, 0, 0]), Some(Lun(number)));
            assert_eq!(Lun::from_wire([0x40 | high, low, 0, 0, 0, 0, 0, 0]), Some(Lun(number)));
        }
    }

    #[test]
    fn report_luns_well_known_lun_round_trips_and_cannot_be_mapped() {
        assert_eq!(Lun::REPORT_LUNS.to_wire(), [0xc1, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Lun::from_wire(Lun::REPORT_LUNS.to_wire()), Some(Lun::REPORT_LUNS));
        assert_eq!(Lun::new(Lun::REPORT_LUNS.number()), None, "nothing can be mapped there");
        assert_eq!(Lun::REPORT_LUNS.to_string(), "49409");
    }

    #[test]
    fn unsupported_addressing_methods_are_rejected() {
        for wire in [
            [0xc1, 2, 0, 0, 0, 0, 0, 0], // ACCESS CONTROLS well-known logical unit
            [0xc1, 1, 0, 1, 0, 0, 0, 0],
            [0xd1, 1, 0, 0, 0, 0, 0, 0],
            [0x80, 0, 0, 0, 0, 0, 0, 0], // logical unit addressing
            [0, 0, 0, 1, 0, 0, 0, 0],    // second level
            [0, 0, 0, 0, 0, 0, 0, 1],
        ] {
            assert_eq!(Lun::from_wire(wire), None);
        }
    }
}
