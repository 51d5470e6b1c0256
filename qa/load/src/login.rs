//! Login key negotiation. Like libiscsi by default, the initiator uses no authentication and offers digests only when
//! configured.

use anyhow::{Context, bail, ensure};
use lusd_iscsi::text;

use crate::wire::Digests;

/// The MaxRecvDataSegmentLength that the initiator declares, in bytes. Same as libiscsi.
pub const MAX_RECV_DATA_SEGMENT_LENGTH: u32 = 256 << 10;
/// Offered for FirstBurstLength and MaxBurstLength. This is the maximum legal value, so the target's limits apply.
const BURST_LENGTH: u32 = (1 << 24) - 1;

/// The negotiated session parameters. Lengths are in bytes. Keys that the target does not answer keep their defaults
/// (RFC 7143 13).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Negotiated {
    /// The negotiated header and data digests.
    pub digests: Digests,
    /// InitialR2T: Data-Out PDUs may be sent only in response to an R2T.
    pub initial_r2t: bool,
    /// ImmediateData: write data may be sent in the SCSI Command PDU.
    pub immediate_data: bool,
    /// FirstBurstLength: maximum unsolicited data per command.
    pub first_burst_length: u32,
    /// MaxBurstLength: maximum data that one R2T may request.
    pub max_burst_length: u32,
    /// The target's MaxRecvDataSegmentLength: the longest data segment that the initiator may send.
    pub max_send_data_segment_length: u32,
}

impl Default for Negotiated {
    fn default() -> Self {
        Self {
            digests: Digests::default(),
            initial_r2t: true,
            immediate_data: true,
            first_burst_length: 64 << 10,
            max_burst_length: 256 << 10,
            max_send_data_segment_length: 8 << 10,
        }
    }
}

/// Builds the login keys for the security negotiation stage.
#[must_use]
pub fn security_keys(initiator: &str, target: &str) -> Vec<u8> {
    let mut text = Vec::new();
    for (key, value) in [
        ("InitiatorName", initiator),
        ("TargetName", target),
        ("SessionType", "Normal"),
        ("AuthMethod", "None"),
    ] {
        text::push(&mut text, key, value);
    }
    text
}

const fn digest(wanted: bool) -> &'static str {
    if wanted { "CRC32C" } else { "None" }
}

/// Builds the login keys for the operational negotiation stage.
#[must_use]
pub fn operational_keys(digests: Digests) -> Vec<u8> {
    let (recv, burst) = (MAX_RECV_DATA_SEGMENT_LENGTH.to_string(), BURST_LENGTH.to_string());
    let mut text = Vec::new();
    for (key, value) in [
        ("HeaderDigest", digest(digests.header)),
        ("DataDigest", digest(digests.data)),
        ("InitialR2T", "No"),
        ("ImmediateData", "Yes"),
        ("MaxRecvDataSegmentLength", recv.as_str()),
        ("FirstBurstLength", burst.as_str()),
        ("MaxBurstLength", burst.as_str()),
        ("MaxConnections", "1"),
        ("MaxOutstandingR2T", "1"),
        ("ErrorRecoveryLevel", "0"),
        ("DefaultTime2Wait", "2"),
        ("DefaultTime2Retain", "0"),
        ("IFMarker", "No"),
        ("OFMarker", "No"),
        ("DataPDUInOrder", "Yes"),
        ("DataSequenceInOrder", "Yes"),
    ] {
        text::push(&mut text, key, value);
    }
    text
}

fn check_digest(key: &str, value: &str, wanted: bool) -> anyhow::Result<()> {
    let wanted = digest(wanted);
    ensure!(value == wanted, "the target answered {key}={value}, but {wanted} was requested");
    Ok(())
}

impl Negotiated {
    /// Applies the key=value pairs of one Login Response.
    ///
    /// # Errors
    /// Fails if the text or a value is malformed, or if the target's response is unacceptable.
    pub fn apply_response(&mut self, answer: &[u8], wants: Digests) -> anyhow::Result<()> {
        for (key, value) in text::pairs(answer).context("invalid login text from the target")? {
            let number = || text::number(value).with_context(|| format!("{key}={value}"));
            let boolean = || text::boolean(value).with_context(|| format!("{key}={value}"));
            match key {
                "HeaderDigest" => {
                    check_digest(key, value, wants.header)?;
                    self.digests.header = wants.header;
                }
                "DataDigest" => {
                    check_digest(key, value, wants.data)?;
                    self.digests.data = wants.data;
                }
                "AuthMethod" => ensure!(value == "None", "the target requires AuthMethod={value}"),
                "InitialR2T" => self.initial_r2t = boolean()?,
                "ImmediateData" => self.immediate_data = boolean()?,
                "FirstBurstLength" => self.first_burst_length = number()?,
                "MaxBurstLength" => self.max_burst_length = number()?,
                "MaxRecvDataSegmentLength" => self.max_send_data_segment_length = number()?,
                "TargetAddress" => bail!("the target redirected the login to {value}"),
                _ => {}
            }
        }
        ensure!(
            self.max_send_data_segment_length >= 512,
            "the target's MaxRecvDataSegmentLength is less than 512"
        );
        Ok(())
    }

    /// Returns the immediate data length and the unsolicited Data-Out length for a write of `len` bytes.
    #[must_use]
    pub fn unsolicited(&self, len: u32) -> (u32, u32) {
        let burst = len.min(self.first_burst_length);
        let immediate = if self.immediate_data { burst.min(self.max_send_data_segment_length) } else { 0 };
        (immediate, if self.initial_r2t { 0 } else { burst - immediate })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Digests = Digests { header: false, data: false };

    #[test]
    fn login_keys_that_the_target_does_not_answer_keep_their_rfc_defaults() {
        let mut agreed = Negotiated::default();
        agreed.apply_response(b"", NONE).unwrap();
        assert_eq!(agreed, Negotiated::default());
        assert_eq!((agreed.unsolicited(4096), agreed.unsolicited(256 << 10)), ((4096, 0), (8192, 0)));
    }

    #[test]
    fn unsolicited_lengths_follow_initial_r2t_and_immediate_data() {
        let text = |r2t: &str| {
            format!(
                "InitialR2T={r2t}\0FirstBurstLength=65536\0MaxBurstLength=0x40000\0MaxRecvDataSegmentLength=16384\0"
            )
        };
        let mut agreed = Negotiated::default();
        agreed.apply_response(text("Yes").as_bytes(), NONE).unwrap();
        assert_eq!(agreed.unsolicited(1 << 20), (16384, 0));
        agreed.apply_response(text("No").as_bytes(), NONE).unwrap();
        assert_eq!(
            (agreed.unsolicited(1 << 20), agreed.unsolicited(20_000)),
            ((16384, 49152), (16384, 3616))
        );
        agreed.apply_response(b"ImmediateData=No\0", NONE).unwrap();
        assert_eq!((agreed.unsolicited(1 << 20), agreed.max_burst_length), ((0, 65536), 262_144));
    }

    #[test]
    fn negotiated_digests_must_match_the_requested_ones() {
        let mut agreed = Negotiated::default();
        let both = Digests { header: true, data: true };
        agreed.apply_response(b"HeaderDigest=CRC32C\0DataDigest=CRC32C\0", both).unwrap();
        assert_eq!(agreed.digests, both);
        for key in ["HeaderDigest", "DataDigest"] {
            assert!(Negotiated::default().apply_response(format!("{key}=None\0").as_bytes(), both).is_err());
            assert!(
                Negotiated::default().apply_response(format!("{key}=CRC32C\0").as_bytes(), NONE).is_err()
            );
        }
    }

    #[test]
    fn login_response_with_a_malformed_key_or_an_unrequested_digest_or_chap_is_rejected() {
        for bad in [
            "DataDigest=CRC32C\0",
            "AuthMethod=CHAP\0",
            "InitialR2T=yes\0",
            "MaxBurstLength=many\0",
            "MaxRecvDataSegmentLength=0\0",
            "no pair\0",
        ] {
            assert!(Negotiated::default().apply_response(bad.as_bytes(), NONE).is_err(), "{bad}");
        }
    }
}
