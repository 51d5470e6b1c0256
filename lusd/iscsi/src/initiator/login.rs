//! Initiator login. The security stage is skipped, because the two ends either authenticate by other means or need no
//! authentication.

use super::{BURST_LENGTH, Initiator, InitiatorError, InitiatorEvent, Phase};
use crate::error::LoginStatus;
use crate::params::Params;
use crate::pdu::{ISCSI_VERSION, LoginRequest, LoginResponse, Stage};
use crate::text;

/// Maximum number of Login Requests per login. One is normally enough.
const ROUNDS_MAX: u32 = 16;

impl Initiator {
    pub(super) fn begin_login(&mut self) {
        let digest = if self.config.digests { "CRC32C" } else { "None" };
        let (recv, burst) = (self.config.max_recv_data_segment_length.to_string(), BURST_LENGTH.to_string());
        let mut text = Vec::new();
        for (key, value) in [
            ("InitiatorName", self.config.initiator.as_str()),
            ("TargetName", &self.config.target),
            ("SessionType", "Normal"),
            ("HeaderDigest", digest),
            ("DataDigest", digest),
            ("InitialR2T", "No"),
            ("ImmediateData", "Yes"),
            ("MaxRecvDataSegmentLength", &recv),
            ("FirstBurstLength", &burst),
            ("MaxBurstLength", &burst),
            ("MaxConnections", "1"),
            ("MaxOutstandingR2T", "1"),
            ("ErrorRecoveryLevel", "0"),
            ("DefaultTime2Wait", "0"),
            ("DefaultTime2Retain", "0"),
            ("DataPDUInOrder", "Yes"),
            ("DataSequenceInOrder", "Yes"),
        ] {
            text::push(&mut text, key, value);
        }
        if self.config.protocol_level > 1 {
            text::push(&mut text, "iSCSIProtocolLevel", &self.config.protocol_level.to_string());
        }
        if !self.config.alias.is_empty() {
            text::push(&mut text, "InitiatorAlias", &self.config.alias);
        }
        self.send_login(&text);
    }

    fn send_login(&mut self, text: &[u8]) {
        let request = LoginRequest {
            csg: Stage::LoginOperationalNegotiation,
            nsg: Some(Stage::FullFeaturePhase),
            continues: false,
            version_max: ISCSI_VERSION,
            version_min: ISCSI_VERSION,
            isid: self.config.isid,
            tsih: 0,
            initiator_task_tag: 0,
            cid: 0,
            cmd_sn: self.cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
        };
        self.out.push(request.to_bhs(), text);
    }

    pub(super) fn handle_login_response(&mut self, pdu: &LoginResponse) -> Result<(), InitiatorError> {
        let Phase::Login { rounds } = self.phase else { unreachable!("looked at with its header") };
        if pdu.status != LoginStatus::Success {
            return Err(InitiatorError::Refused(pdu.status));
        }
        // The first response sets the initial StatSN.
        if rounds > 0 && pdu.sns.stat_sn != self.exp_stat_sn {
            return Err(InitiatorError::Protocol("StatSN is out of sequence"));
        }
        self.exp_stat_sn = pdu.sns.stat_sn.next();
        self.max_cmd_sn = pdu.sns.max_cmd_sn;
        let text = self.gathered.split();
        apply_params(&mut self.params, &text, self.config.digests)?;
        if pdu.nsg == Some(Stage::FullFeaturePhase) {
            let digests = self.config.digests;
            if (self.params.header_digest, self.params.data_digest) != (digests, digests) {
                return Err(InitiatorError::Protocol("target did not accept the requested digests"));
            }
            self.framer.set_digests(digests, digests);
            self.out.set_digests(digests, digests);
            self.phase = Phase::FullFeature;
            self.events.push_back(InitiatorEvent::LoggedIn);
            return Ok(());
        }
        if rounds + 1 == ROUNDS_MAX {
            return Err(InitiatorError::Protocol("too many login rounds"));
        }
        self.phase = Phase::Login { rounds: rounds + 1 };
        self.send_login(&[]);
        Ok(())
    }
}

/// Applies the key=value pairs of one Login Response to `params`.
fn apply_params(params: &mut Params, answer: &[u8], digests: bool) -> Result<(), InitiatorError> {
    const VALUE: InitiatorError = InitiatorError::Protocol("invalid value in login response");
    for (key, value) in text::pairs(answer)? {
        let number = || text::number(value).ok_or(VALUE);
        let length = || number().and_then(|length| if length >= 512 { Ok(length) } else { Err(VALUE) });
        let boolean = || text::boolean(value).ok_or(VALUE);
        let digest = || match value {
            "CRC32C" if digests => Ok(true),
            "None" => Ok(false),
            _ => Err(VALUE),
        };
        match key {
            "HeaderDigest" => params.header_digest = digest()?,
            "DataDigest" => params.data_digest = digest()?,
            "InitialR2T" => params.initial_r2t = boolean()?,
            "ImmediateData" => params.immediate_data = boolean()?,
            "FirstBurstLength" => params.first_burst_length = length()?,
            "MaxBurstLength" => params.max_burst_length = length()?,
            "MaxRecvDataSegmentLength" => params.max_send_data_segment_length = length()?,
            _ => {}
        }
    }
    Ok(())
}
