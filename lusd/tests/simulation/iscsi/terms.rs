//! The login keys that decide how a host sends its data (RFC 7143 13).

use lus_load::iscsi::pdu::Pdu;

/// Lengths are in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) immediate_data: bool,
    pub(super) initial_r2t: bool,
    pub(super) first_burst: usize,
    pub(super) max_burst: usize,
    /// The most data in a PDU of the host.
    pub(super) send_segment: usize,
    /// The most data in a PDU of the target.
    pub(super) receive_segment: usize,
}

impl Terms {
    pub(super) fn keys(self) -> String {
        let Self { first_burst, max_burst, receive_segment, .. } = self;
        let [immediate_data, initial_r2t] =
            [self.immediate_data, self.initial_r2t].map(|value| if value { "Yes" } else { "No" });
        format!(
            "ImmediateData={immediate_data}\0InitialR2T={initial_r2t}\0FirstBurstLength={first_burst}\0\
             MaxBurstLength={max_burst}\0MaxRecvDataSegmentLength={receive_segment}\0"
        )
    }

    /// Combines an offer with the target's Login Response.
    pub(super) fn negotiate(mut self, response: &Pdu) -> Self {
        for (key, value) in response.text().iter().filter_map(|pair| pair.split_once('=')) {
            // A length may also be "Irrelevant".
            let lower = |length: &mut usize| *length = value.parse().unwrap_or(usize::MAX).min(*length);
            match key {
                "ImmediateData" => self.immediate_data &= value == "Yes",
                "InitialR2T" => self.initial_r2t |= value == "Yes",
                "FirstBurstLength" => lower(&mut self.first_burst),
                "MaxBurstLength" => lower(&mut self.max_burst),
                "MaxRecvDataSegmentLength" => lower(&mut self.send_segment),
                _ => {}
            }
        }
        self
    }
}
