//! Login, discovery and logout.

use lus_load::iscsi::request::{self, TO_FULL_FEATURE_PHASE};

use super::{Initiator, op};

impl Initiator {
    /// Logs in with one request. Returns the response's keys, or its status class and detail on failure.
    pub(crate) fn login(&mut self, host: &str, target: &str, keys: &str) -> Result<Vec<String>, (u8, u8)> {
        let session = if target.is_empty() {
            "SessionType=Discovery".to_owned()
        } else {
            format!("TargetName={target}")
        };
        self.send_login(&format!("InitiatorName={host}\0{session}\0{keys}"));
        self.login_answer()
    }

    /// Sends one request of a multi-step login. Returns the response's keys, or its status on failure.
    pub(crate) fn login_step(&mut self, flags: u8, text: &str) -> Result<Vec<String>, (u8, u8)> {
        self.send_login_with(flags, text);
        let answer = self.receive().expect("an answer to the login");
        assert_eq!(answer.opcode(), op::LOGIN_RESPONSE);
        match (answer.header[36], answer.header[37]) {
            (0, 0) => {
                assert_eq!(answer.header[1], flags, "the target accepts the requested stage");
                Ok(answer.text())
            }
            status => Err(status),
        }
    }

    pub(crate) fn send_login(&mut self, text: &str) {
        self.send_login_with(TO_FULL_FEATURE_PHASE, text);
    }

    fn send_login_with(&mut self, flags: u8, text: &str) {
        self.send(&request::login(flags, self.isid, self.tsih, self.cid, text).numbered(self.cmd_sn, 0));
    }

    pub(crate) fn login_answer(&mut self) -> Result<Vec<String>, (u8, u8)> {
        let answer = self.receive().expect("an answer to the login");
        assert_eq!(answer.opcode(), op::LOGIN_RESPONSE);
        if answer.header[36] != 0 {
            return Err((answer.header[36], answer.header[37]));
        }
        assert_eq!(answer.header[1], TO_FULL_FEATURE_PHASE, "the login is done with one request");
        self.tsih = answer.tsih();
        assert_ne!(self.tsih, 0, "TSIH");
        let text = answer.text();
        if let Some(value) = text.iter().find_map(|pair| pair.strip_prefix("MaxBurstLength=")) {
            // Keep the old MaxBurstLength if the value is not a number. A discovery session gets "Irrelevant".
            self.max_burst = value.parse().unwrap_or(self.max_burst);
        }
        Ok(text)
    }

    /// Sends `SendTargets=value` and returns the response's keys.
    pub(crate) fn send_targets(&mut self, value: &str) -> Vec<String> {
        let tag = self.tag();
        self.send_numbered(request::send_targets(tag, value));
        self.cmd_sn += 1;
        let answer = self.receive().unwrap();
        assert_eq!(
            (answer.opcode(), answer.tag(), answer.header[1]),
            (op::TEXT_RESPONSE, tag, 0x80),
            "{answer:?}"
        );
        answer.text()
    }

    /// Logs the session out, and asserts that the next PDU is a successful logout response.
    pub(crate) fn logout(&mut self) {
        let tag = self.tag();
        self.send_numbered(request::logout(tag));
        let answer = self.receive().unwrap();
        assert_eq!(
            (answer.opcode(), answer.tag(), answer.header[2]),
            (op::LOGOUT_RESPONSE, tag, 0),
            "{answer:?}"
        );
    }
}
