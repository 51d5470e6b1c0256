//! Login (RFC 7143 6.3): from the first request to the full feature phase.
//!
//! ```text
//! First --names--> AwaitingGrant --grant--> Security --T--> Operational --T--> done
//!                        |                      \________________T,NSG=3_______^
//!                        +---- CSG=1 first ----------------> Operational
//! ```
//!
//! Each state is a separate type, consumed by the transition that leaves it. Every error is a [`LoginStatus`] and ends
//! the login; `conn::login` sends that status to the initiator.

mod chap;
pub(crate) mod keys;
pub(crate) mod negotiation;
mod operational;
mod security;

use std::sync::Arc;

use crate::config::Config;
use crate::error::LoginStatus;
use crate::event::{Authentication, LoginGrant, LoginRequest, SessionInfo};
use crate::params::{Params, SessionType};
use crate::pdu::{self, ISCSI_VERSION, Stage};
use crate::text;
use keys::{ALIAS_LEN_MAX, NAME_LEN_MAX};
use negotiation::Negotiation;
use operational::Operational;
use security::Security;

/// Maximum number of requests per login. Real logins take two to four, or a few more for CHAP with long texts.
const REQUESTS_MAX: u32 = 32;

/// The action that the connection must take next for a login.
#[derive(Debug)]
pub(crate) enum Step {
    /// Send this response.
    Reply(Reply),
    /// Ask the daemon to authorize this login.
    Authorize(LoginRequest),
    /// Send this final response and enter the full feature phase.
    Done(Reply, Box<(SessionInfo, Negotiation)>),
}

/// The stage fields, TSIH and text of a successful Login Response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub csg: Stage,
    pub nsg: Option<Stage>,
    pub tsih: u16,
    pub text: Vec<u8>,
}

/// A Login Request with its complete text, reassembled if the text was continued across several PDUs.
#[derive(Debug)]
pub(crate) struct Request {
    pub pdu: pdu::LoginRequest,
    pub text: Vec<u8>,
}

/// State of a login that the daemon has granted.
#[derive(Debug)]
pub(crate) struct Granted {
    request: LoginRequest,
    tsih: u16,
    negotiation: Negotiation,
}

#[derive(Debug)]
enum State {
    First(First),
    AwaitingGrant(AwaitingGrant),
    Security(Security),
    Operational(Operational),
    Ended,
}

/// A login in progress.
#[derive(Debug)]
pub(crate) struct Login {
    state: State,
    /// Text accumulated from requests with the C (continue) bit.
    gathered: Vec<u8>,
    text_bytes_max: usize,
    requests: u32,
    /// The first request. Later requests must repeat its ISID, TSIH and CID.
    first: Option<pdu::LoginRequest>,
    /// The negotiated parameters of the session being joined, if any.
    joined: Option<Params>,
}

impl Login {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        let text_bytes_max = config.text_bytes_max;
        Self {
            state: State::First(First { config }),
            gathered: Vec::new(),
            text_bytes_max,
            requests: 0,
            first: None,
            joined: None,
        }
    }

    /// Makes this login, once granted, add its connection to an existing session whose negotiated parameters are
    /// `params`.
    pub(crate) fn join(&mut self, params: &Params) {
        self.joined = Some(params.clone());
    }

    /// Lowers the FirstBurstLength of a login that awaits its grant, or has just entered the operational stage.
    pub(crate) fn limit_first_burst(&mut self, bytes: u32) {
        let config = match &mut self.state {
            State::AwaitingGrant(state) => &mut state.config,
            State::Operational(state) => &mut state.granted.negotiation.config,
            _ => return,
        };
        if bytes < config.first_burst_length {
            Arc::make_mut(config).first_burst_length = bytes;
        }
    }

    /// Processes a Login Request.
    ///
    /// # Errors
    /// Returns the status with which to reject the login.
    pub(crate) fn handle(&mut self, pdu: pdu::LoginRequest, text: &[u8]) -> Result<Step, LoginStatus> {
        self.requests += 1;
        let first = *self.first.get_or_insert(pdu);
        let same = (pdu.isid, pdu.tsih, pdu.cid) == (first.isid, first.tsih, first.cid);
        if !same || self.requests > REQUESTS_MAX || self.gathered.len() + text.len() > self.text_bytes_max {
            return Err(LoginStatus::InitiatorError);
        }
        if pdu.version_min > ISCSI_VERSION {
            return Err(LoginStatus::UnsupportedVersion);
        }
        self.gathered.extend_from_slice(text);
        if pdu.continues {
            return Ok(Step::Reply(Reply { csg: pdu.csg, nsg: None, tsih: first.tsih, text: Vec::new() }));
        }
        let request = Request { pdu, text: std::mem::take(&mut self.gathered) };
        let (state, step) = match std::mem::replace(&mut self.state, State::Ended) {
            State::First(state) => state.handle(request)?,
            State::Security(state) => state.handle(&request)?,
            State::Operational(state) => state.handle(&request)?,
            State::AwaitingGrant(_) | State::Ended => return Err(LoginStatus::InvalidDuringLogin),
        };
        self.state = state;
        Ok(step)
    }

    /// Applies the daemon's answer to [`Step::Authorize`].
    ///
    /// # Errors
    /// Returns the status with which to reject the pending request.
    ///
    /// # Panics
    /// If the login is not waiting for a grant.
    pub(crate) fn grant(&mut self, grant: LoginGrant) -> Result<Step, LoginStatus> {
        let State::AwaitingGrant(asked) = std::mem::replace(&mut self.state, State::Ended) else {
            panic!("a login was granted that was not asked for");
        };
        let (state, step) = asked.grant(grant, self.joined.take())?;
        self.state = state;
        Ok(step)
    }

    /// Returns the first request of this login, if one has been received.
    pub(crate) fn first(&self) -> Option<&pdu::LoginRequest> {
        self.first.as_ref()
    }
}

/// Initial state: no complete request has been received yet.
#[derive(Debug)]
struct First {
    config: Arc<Config>,
}

impl First {
    fn handle(self, request: Request) -> Result<(State, Step), LoginStatus> {
        let pairs = text::pairs(&request.text)?;
        let find = |name| {
            let mut values = pairs.iter().filter(|(key, _)| *key == name).map(|(_, value)| *value);
            match (values.next(), values.next()) {
                (_, Some(_)) => Err(LoginStatus::InitiatorError),
                (value, None) => Ok(value),
            }
        };
        let name_of = |value: Option<&str>| match value {
            Some(name) if !is_name(name) => Err(LoginStatus::InitiatorError),
            name => Ok(name.map(str::to_owned)),
        };
        let session_type = match find("SessionType")? {
            None | Some("Normal") => SessionType::Normal,
            Some("Discovery") => SessionType::Discovery,
            Some(_) => return Err(LoginStatus::SessionTypeNotSupported),
        };
        let initiator_name = name_of(find("InitiatorName")?)?.ok_or(LoginStatus::MissingParameter)?;
        let target_name = name_of(find("TargetName")?)?;
        if target_name.is_none() && session_type == SessionType::Normal {
            return Err(LoginStatus::MissingParameter);
        }
        let initiator_alias = find("InitiatorAlias")?.filter(|a| a.len() <= ALIAS_LEN_MAX).map(str::to_owned);
        let asked = LoginRequest {
            initiator_name,
            initiator_alias,
            target_name,
            session_type,
            isid: request.pdu.isid,
            tsih: request.pdu.tsih,
            cid: request.pdu.cid,
        };
        let state = AwaitingGrant { config: self.config, request, asked: asked.clone() };
        Ok((State::AwaitingGrant(state), Step::Authorize(asked)))
    }
}

/// Whether `name` is syntactically plausible as an iSCSI name. The daemon decides whether the name is known.
fn is_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_LEN_MAX && !name.contains(char::is_whitespace)
}

/// State in which the first request is waiting for the daemon's decision.
#[derive(Debug)]
struct AwaitingGrant {
    config: Arc<Config>,
    request: Request,
    asked: LoginRequest,
}

impl AwaitingGrant {
    fn grant(self, grant: LoginGrant, joined: Option<Params>) -> Result<(State, Step), LoginStatus> {
        if self.asked.tsih != 0 && joined.is_none() {
            // The request has a TSIH, but the daemon did not join it to a session.
            return Err(LoginStatus::TooManyConnections);
        }
        assert_ne!(grant.tsih, 0, "a session needs a TSIH (RFC 7143 11.13.3)");
        let mut text = Vec::new();
        if self.asked.session_type == SessionType::Normal {
            text::push(&mut text, "TargetPortalGroupTag", &grant.portal_group_tag.to_string());
            if let Some(alias) = grant.target_alias {
                assert!(alias.len() <= ALIAS_LEN_MAX, "a TargetAlias of {} bytes", alias.len());
                text::push(&mut text, "TargetAlias", &alias);
            }
        }
        let negotiation = Negotiation::new(self.config, self.asked.session_type, joined);
        let granted = Granted { request: self.asked, tsih: grant.tsih, negotiation };
        match self.request.pdu.csg {
            Stage::SecurityNegotiation => {
                Security::new(granted, grant.authentication).handle_with(&self.request, text)
            }
            // Authentication is required, but the initiator skipped the security stage.
            _ if grant.authentication != Authentication::None => Err(LoginStatus::AuthenticationFailure),
            Stage::LoginOperationalNegotiation => Operational::new(granted).handle_with(&self.request, text),
            Stage::FullFeaturePhase => Err(LoginStatus::InitiatorError),
        }
    }
}

impl Granted {
    /// Applies the requested stage transition, if any. Returns the next state and the response.
    fn conclude(
        self,
        pdu: &pdu::LoginRequest,
        text: Vec<u8>,
        stay: impl FnOnce(Self) -> State,
    ) -> Result<(State, Step), LoginStatus> {
        let reply = Reply { csg: pdu.csg, nsg: pdu.nsg, tsih: self.request.tsih, text };
        match (pdu.csg, pdu.nsg) {
            (_, None) => Ok((stay(self), Step::Reply(reply))),
            (Stage::SecurityNegotiation, Some(Stage::LoginOperationalNegotiation)) => {
                Ok((State::Operational(Operational::new(self)), Step::Reply(reply)))
            }
            (_, Some(Stage::FullFeaturePhase)) if !self.negotiation.is_acceptable() => {
                Err(LoginStatus::InitiatorError)
            }
            (_, Some(Stage::FullFeaturePhase)) => {
                let mut request = self.request;
                if let Some(alias) = self.negotiation.initiator_alias.clone() {
                    request.initiator_alias = Some(alias);
                }
                let info = SessionInfo { request, tsih: self.tsih, params: self.negotiation.params.clone() };
                let reply = Reply { tsih: self.tsih, ..reply };
                Ok((State::Ended, Step::Done(reply, Box::new((info, self.negotiation)))))
            }
            (_, Some(_)) => Err(LoginStatus::InitiatorError),
        }
    }
}
