//! Login handling: access control, authentication, redirection, session lookup and SendTargets.

use crate::peer_session::{decode_alias, decode_controller, decode_copy_requester};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Instant;

use lusd_block::admission::credit::Credit;
use lusd_block::shard::Shard;
use lusd_common::clock;
use lusd_common::log::REPEATING;
use lusd_iscsi::{
    Authentication, LoginGrant, LoginRequest, LoginStatus, SendTargetsRequest, SessionHandle, SessionInfo,
    SessionType, TargetRecord,
};
use lusd_scsi::TaskManagementFunctions;
use lusd_tasks::controller::Origin;
use lusd_tasks::registry::{Closing, ConnectionId, JoinError, Nexus, Superseded};
use lusd_tasks::session::{Membership, Session};
use lusd_tasks::view::{AddressRefused, Portal, TargetView, View, may_use};
use lusd_tcp::login_failures::LoginAttempt;
use tracing::{info, warn};

use super::{Connection, End};
use crate::service::Redirect;
use crate::shard_state::ShardState;

/// The session that a login creates or joins.
enum LoginRoute {
    /// Create a new session.
    New,
    /// Join an existing session on this shard.
    Session(SessionHandle, Rc<Session>),
    /// Join an existing session on the given other shard.
    OtherShard(usize),
}

/// Returns the task management functions that a session supports. iSCSIProtocolLevel 2 and later add those of RFC 7144.
pub(super) const fn task_management(protocol_level: u8) -> TaskManagementFunctions {
    if protocol_level < 2 {
        return TaskManagementFunctions::RFC_7143;
    }
    TaskManagementFunctions::RFC_7143
        .and(TaskManagementFunctions::QUERY_TASK)
        .and(TaskManagementFunctions::QUERY_TASK_SET)
        .and(TaskManagementFunctions::QUERY_ASYNCHRONOUS_EVENT)
        .and(TaskManagementFunctions::I_T_NEXUS_RESET)
}

impl Connection {
    /// Determines how the initiator must authenticate. Fails if it is rate-limited after too many CHAP failures.
    fn authentication(&mut self, request: &LoginRequest) -> Result<Authentication, LoginStatus> {
        let authenticator = &self.service.authenticator;
        let (initiator, target) = (&request.initiator_name, request.target_name.as_deref());
        // TargetName is ignored in a discovery session.
        let target = target.filter(|_| request.session_type == SessionType::Normal);
        // The forwarding daemon has already authenticated the host.
        let (wanted, secret) = if self.via.is_some() {
            (Authentication::None, None)
        } else {
            authenticator.required(target, initiator)?
        };
        self.handle.keys.lock().auth = secret;
        self.authenticates = wanted != Authentication::None;
        if self.authenticates && !self.service.failure_limiter.admits(self.address, initiator, clock::now()) {
            self.record_rejection(
                initiator,
                target,
                format!("too many CHAP failures from this address: {}", chap_remedy(target)),
            );
            // Use a transient status so that the host retries. Initiators treat 0x0201 (authentication failure) as
            // fatal.
            return Err(LoginStatus::ServiceUnavailable);
        }
        Ok(wanted)
    }

    pub(super) fn record_login_success(&self, now: Instant) {
        let Some(Nexus { initiator, target, .. }) = &self.nexus else { return };
        if self.authenticates {
            self.service.failure_limiter.record_success(self.address, initiator);
        }
        self.service.login_failures.forget(self.login_attempt(initiator, target.as_deref()), now);
    }

    fn login_attempt<'a>(&self, initiator: &'a str, target: Option<&'a str>) -> LoginAttempt<'a> {
        LoginAttempt { address: self.address.to_canonical(), initiator, target }
    }

    /// Records a rejected login, which raises a health check if it recurs. `why` includes the remedy. Logins by peer
    /// daemons are not recorded.
    fn record_rejection(&self, initiator: &str, target: Option<&str>, why: impl Into<String>) {
        if self.via.is_none() {
            let attempt = self.login_attempt(initiator, target);
            let why = why.into();
            self.history.note_refusal(&why);
            self.service.login_failures.record(attempt, why, clock::now());
        }
    }

    /// Returns the local address and port, formatted for messages.
    fn portal(&self) -> String {
        self.stream.local_addr().map_or_else(|_| "-".to_owned(), |at| at.to_string())
    }

    /// Logs and records a login that ended with an authentication failure.
    pub(super) fn record_auth_failure(&self, now: Instant) {
        let Some(Nexus { initiator, target, .. }) = &self.nexus else { return };
        let (wanted, portal) = (target.as_deref(), self.portal());
        let target = wanted.unwrap_or("-");
        if !self.authenticates {
            warn!(name: REPEATING, %initiator, target, portal, "login refused: the initiator requires CHAP, but no secret is set for it");
            let why =
                format!("the initiator requires CHAP, but no secret is set for it: {}", chap_remedy(wanted));
            return self.record_rejection(initiator, wanted, why);
        }
        warn!(name: REPEATING, %initiator, target, portal, "authentication failed");
        let why = format!("missing or wrong CHAP name or secret: {}", chap_remedy(wanted));
        self.record_rejection(initiator, wanted, why);
        if self.service.failure_limiter.record_failure(self.address, initiator, now) {
            warn!(name: REPEATING, %initiator, target, portal, "too many authentication failures; logins are temporarily refused");
        }
    }

    /// Returns the source of a session's commands. Only a peer daemon can speak for an NVMe controller.
    pub(super) fn origin(&self, request: &LoginRequest) -> Origin {
        let alias = request.initiator_alias.as_deref().filter(|_| self.via.is_some());
        alias.and_then(decode_controller).map_or(Origin::Scsi, Origin::PeerController)
    }

    pub(super) fn login(&mut self, mut request: LoginRequest) {
        let is_nvme = matches!(self.origin(&request), Origin::PeerController(_));
        if !is_nvme {
            // iSCSI names are compared in their normalized form (RFC 7143 4.2.7.2), which is how the map stores them.
            request.initiator_name = lus_map::Iqn::normalize(&request.initiator_name);
            request.target_name = request.target_name.as_deref().map(lus_map::Iqn::normalize);
        }
        if let Some(via) = &mut self.via {
            let (session, floating) = decode_alias(request.initiator_alias.as_deref().unwrap_or_default());
            (via.session, self.port) = (session, floating.or(self.port));
            via.copies_for = request.initiator_alias.as_deref().and_then(decode_copy_requester);
        }
        let Some(port) = self.port else { return self.proto.login_refuse(LoginStatus::ServiceUnavailable) };
        let view = self.service.tasks.view();
        let nexus = Nexus {
            initiator: request.initiator_name.clone(),
            isid: request.isid.0,
            // TargetName is ignored in a discovery session.
            target: request.target_name.clone().filter(|_| request.session_type == SessionType::Normal),
            via: self.via.as_ref().map(|via| via.group_tag),
            floating: port.is_floating.then_some(port.tag),
        };
        // A forwarder has authenticated its host.
        let is_withheld = self.via.is_none()
            && (nexus.target.as_ref().and_then(|name| view.targets.get(name)))
                .is_some_and(|target| target.withholds(&nexus.initiator));
        let decision = if self.service.block().is_isolated() || is_withheld {
            Err(LoginStatus::ServiceUnavailable)
        } else if nexus.target.as_deref().is_some_and(is_subsystem) != is_nvme {
            Err(LoginStatus::NotFound)
        } else {
            authorize(&view, &request).and_then(|()| self.check_portal(&view, &request))
        };
        if let (Ok(()), Some(name)) = (decision, &nexus.target)
            && let Some(Err(refused)) =
                view.targets.get(name).map(|target| self.check_source(target, &nexus.initiator))
        {
            self.report_address(&nexus.initiator, name, refused);
            return self.proto.login_refuse(LoginStatus::AuthorizationFailure);
        }
        if let (Ok(()), Some(Redirect { address, permanently })) =
            (&decision, self.redirection(&view, &request))
        {
            info!(initiator = %request.initiator_name, %address, permanently, "login redirected");
            return self.proto.login_redirect(permanently, &address.to_string());
        }
        let decision = decision.and_then(|()| self.route_login(&nexus, &request));
        match decision {
            Ok(LoginRoute::OtherShard(shard)) => self.move_to_shard = Some(shard),
            Ok(route) => {
                let authentication = match self.authentication(&request) {
                    Ok(authentication) => authentication,
                    Err(status) => {
                        warn!(name: REPEATING, initiator = %request.initiator_name, ?status, "login refused before authentication");
                        return self.proto.login_refuse(status);
                    }
                };
                let portal_group_tag = if self.via.is_some() { view.group_tag } else { port.tag };
                let mut grant = LoginGrant { portal_group_tag, authentication, ..LoginGrant::default() };
                self.nexus = Some(nexus);
                match route {
                    LoginRoute::Session(protocol, session) => {
                        grant.tsih = request.tsih;
                        self.proto.login_join(grant, &protocol);
                        self.joins = Some(session);
                    }
                    LoginRoute::New | LoginRoute::OtherShard(_) => {
                        grant.tsih = self.service.tasks.sessions.next_session_id();
                        match request.session_type {
                            // Logins without a secret must not use up the credit of later sessions.
                            SessionType::Normal if self.authenticates => self.proto.report_authentication(),
                            SessionType::Normal => self.offer_credit(),
                            SessionType::Discovery => {}
                        }
                        self.proto.login_grant(grant);
                    }
                }
            }
            Err(status) => {
                warn!(
                    name: REPEATING,
                    initiator = %request.initiator_name, target = request.target_name.as_deref().unwrap_or("-"),
                    ?status, "login refused"
                );
                self.report_rejection(&view, &request, status);
                self.proto.login_refuse(status);
            }
        }
    }

    /// Reserves credit for a new session, and limits its first burst accordingly.
    pub(super) fn offer_credit(&mut self) {
        let wanted = self.credit_with(self.service.limits.protocol.first_burst_length);
        self.proto.limit_first_burst(self.memory.offer_credit(wanted).first_burst);
    }

    fn credit_with(&self, first_burst: u32) -> Credit {
        Credit { window: self.service.limits.protocol.command_window, first_burst }
    }

    /// Reports a rejected login to the health checks, if an administrator can fix the cause.
    fn report_rejection(&self, view: &View, request: &LoginRequest, status: LoginStatus) {
        let portal = self.portal();
        let why = match status {
            LoginStatus::NotFound => "no such target: lus target ls".to_owned(),
            LoginStatus::AuthorizationFailure if authorize(view, request).is_ok() => {
                format!("the host is not allowed to use portal {portal}: lus host portals")
            }
            LoginStatus::AuthorizationFailure => {
                "the host is not allowed to access the target: lus host add, or lus host rename if it had another name".to_owned()
            }
            LoginStatus::OutOfResources => {
                let (health_checks, limits) = (&self.shard.service.health_checks, &self.service.limits);
                let max = limits.sessions;
                return health_checks.raise_full(
                    &portal,
                    format!("hosts cannot log in at {portal}: lus_sessions_max is {max}"),
                );
            }
            _ => return,
        };
        self.record_rejection(&request.initiator_name, request.target_name.as_deref(), why);
    }

    /// Checks the host's address against the address rules. For a forwarded session, the forwarding daemon does that.
    fn check_source(&self, target: &TargetView, initiator: &str) -> Result<(), AddressRefused> {
        if self.via.is_some() { Ok(()) } else { target.check_source(initiator, self.address) }
    }

    /// Logs that an address rule has refused the host, and raises a health check.
    fn report_address(&self, initiator: &str, target: &str, refused: AddressRefused) {
        warn!(name: REPEATING, %initiator, target, address = %self.address.to_canonical(), "access refused: {refused}");
        let attempt = self.login_attempt(initiator, Some(target));
        self.history.note_refusal(&refused.to_string());
        self.service.login_failures.record_address(attempt, refused, clock::now());
    }

    /// Checks that the host is allowed to use this portal.
    fn check_portal(&self, view: &View, request: &LoginRequest) -> Result<(), LoginStatus> {
        let (initiator, target) = (&request.initiator_name, request.target_name.as_deref());
        let target = target.filter(|_| request.session_type == SessionType::Normal);
        let Some((name, target)) = target.and_then(|name| view.targets.get_key_value(name)) else {
            return Ok(());
        };
        if may_use(view, target, initiator, self.via.as_ref(), self.local_ip()) {
            return Ok(());
        }
        warn!(name: REPEATING, %initiator, target = name, portal = self.portal(), "the host is not allowed to use this portal: lus host portals");
        Err(LoginStatus::AuthorizationFailure)
    }

    /// Returns true if the host has connected to a floating portal.
    pub(super) fn is_floating(&self) -> bool {
        self.port.is_none_or(|port| port.is_floating)
    }

    /// Returns the connection's local IP address.
    pub(super) fn local_ip(&self) -> Option<IpAddr> {
        self.stream.local_addr().ok().map(|local| local.ip())
    }

    /// Determines whether the login starts a new session or joins an existing one (RFC 7143 6.3.4).
    fn route_login(&self, nexus: &Nexus, request: &LoginRequest) -> Result<LoginRoute, LoginStatus> {
        let (sessions, limits) = (&self.service.tasks.sessions, &self.service.limits);
        if request.tsih == 0 {
            let is_full = nexus.target.is_some() && sessions.is_full(nexus, limits.sessions);
            return if is_full { Err(LoginStatus::OutOfResources) } else { Ok(LoginRoute::New) };
        }
        let shard = sessions.find(nexus, request.tsih).map_err(|error| match error {
            JoinError::NoSuchSession => LoginStatus::SessionDoesNotExist,
            JoinError::OtherNexus => LoginStatus::CannotIncludeInSession,
        })?;
        if shard != self.shard.index {
            return Ok(LoginRoute::OtherShard(shard));
        }
        let (protocol, session) = self
            .shard
            .front_end::<ShardState>()
            .session(request.tsih)
            .ok_or(LoginStatus::SessionDoesNotExist)?;
        if session.has_room_for(request.cid) {
            Ok(LoginRoute::Session(protocol, session))
        } else {
            Err(LoginStatus::TooManyConnections)
        }
    }

    /// Returns the configured redirect, if it applies. A login is not redirected if it is for discovery, is already at
    /// the redirect address, or is not allowed to use that address.
    fn redirection(&self, view: &View, request: &LoginRequest) -> Option<Redirect> {
        let redirect @ Redirect { address, .. } =
            self.service.limits.redirect.filter(|_| self.via.is_none() && !self.is_floating())?;
        let here = self.stream.local_addr().ok()?;
        let is_here = (here.ip().to_canonical(), here.port()) == (address.ip(), address.port());
        let target = request.target_name.as_deref().and_then(|name| view.targets.get(name))?;
        let may_go = target.admits_at(&request.initiator_name, address.ip());
        (request.session_type == SessionType::Normal && !is_here && may_go).then_some(redirect)
    }

    /// Registers the connection in its session. This replaces any older session or connection of the same nexus, and all
    /// sessions of the target port's earlier placements. Waits for the replaced
    /// connections to close before the final Login Response is sent (RFC 7143 6.3.4, 6.3.5). The login need not wait
    /// for their in-flight RADOS operations, which keep their block ranges locked against later I/O.
    pub(super) async fn enter_session(&mut self, info: &SessionInfo) -> Result<Option<Membership>, End> {
        let Some(nexus) = self.nexus.clone().filter(|nexus| nexus.target.is_some()) else { return Ok(None) };
        let sends_unsolicited = info.params.immediate_data || !info.params.initial_r2t;
        self.memory.set_credit(self.credit_with(if sends_unsolicited {
            info.params.first_burst_length
        } else {
            0
        }));
        if let Some(socket) = self.stream.tcp() {
            lusd_tcp::send_limit::lift(socket);
        }
        let sessions = &self.service.tasks.sessions;
        let seat =
            ConnectionId { session_id: info.tsih, connection_id: info.request.cid, shard: self.shard.index };
        let admitted = self.port.ok_or(Superseded).and_then(|port| sessions.ports.admit(port, &self.handle));
        let Closing(mut closing) =
            admitted.map_err(|Superseded| End::Reset("the session's portal has moved"))?;
        let gone = || End::Reset("the session to join has ended");
        let (session, before) = match self.joins.take() {
            // Check again: other connections may have joined since the login started.
            Some(session) if !session.has_room_for(seat.connection_id) => {
                return Err(End::Reset("the session has reached MaxConnections"));
            }
            Some(session) => (session, sessions.join(&nexus, &self.handle, seat).ok_or_else(gone)?),
            None => {
                let protocol = self.proto.session().ok_or_else(gone)?;
                let session = Session::new(protocol.tsih(), protocol.params().max_connections);
                self.shard.front_end::<ShardState>().add_session(protocol, &session);
                (session, sessions.start_session(nexus, &self.handle, seat))
            }
        };
        let membership = session.enter(seat.connection_id, &self.handle);
        closing.extend(before);
        if !Closing(closing).wait().await {
            warn!("timed out waiting for the initiator's previous connection to close; continuing the login");
        }
        Ok(Some(membership))
    }

    /// Records the host's login in RADOS before the host can see any LUN, so that LUN numbers that the host may cache
    /// are not reused.
    pub(super) async fn track_login(&mut self) {
        let Some(Nexus { initiator, isid, target: Some(target), via: None, .. }) = &self.nexus else {
            return;
        };
        let portal = self.local_ip().filter(|_| self.is_floating());
        let visit =
            self.service.tasks.login_tracker.enter_at((target.clone(), initiator.clone(), portal), *isid);
        if !visit.wait_recorded().await {
            warn!(%initiator, target, "the host's login is not recorded in RADOS yet; LUN numbers are not reused until it is");
        }
        self.tracked_login = Some(visit);
    }

    pub(super) fn leave_session(shard: &Shard, membership: &Membership) {
        if membership.leave() {
            shard.front_end::<ShardState>().remove_session(&membership.session);
        }
    }

    pub(super) fn send_targets(&mut self, request: &SendTargetsRequest) {
        let view = self.service.tasks.view();
        let local = self.local_ip();
        let floating = local.map(|local| view.floating_portals_for(local)).unwrap_or_default();
        // A host that has asked a floating portal relies on addresses that move, so it is told no others.
        let portals: Vec<Portal> = match local {
            Some(local) if !self.is_floating() => view.portals_for(local).collect(),
            _ => floating.clone(),
        };
        let initiator = self.nexus.as_ref().map_or("", |nexus| nexus.initiator.as_str());
        let own = self.nexus.as_ref().and_then(|nexus| nexus.target.as_deref());
        let mut hidden = None;
        let records: Vec<TargetRecord> = view
            .targets
            .iter()
            .filter(|(name, target)| {
                !is_subsystem(name)
                    && target.admits(initiator)
                    && match request {
                        SendTargetsRequest::All => true,
                        SendTargetsRequest::This => Some(name.as_str()) == own,
                        SendTargetsRequest::Named(wanted) => **name == lus_map::Iqn::normalize(wanted),
                    }
            })
            .filter(|(name, target)| {
                let checked = self.check_source(target, initiator);
                hidden = hidden.take().or(checked.err().map(|refused| (*name, refused)));
                checked.is_ok()
            })
            .map(|(name, target)| {
                let allowed = |portals: &[Portal]| -> Vec<(String, u16)> {
                    let allowed =
                        portals.iter().filter(|portal| target.admits_at(initiator, portal.address.ip()));
                    allowed.map(|portal| (portal.address.to_string(), portal.group_tag)).collect()
                };
                // A host may be restricted to floating portals, and still discover through a daemon's own.
                let portals = Some(allowed(&portals)).filter(|own| !own.is_empty());
                TargetRecord { name: name.clone(), portals: portals.unwrap_or_else(|| allowed(&floating)) }
            })
            // Omit a target if the host may use none of its portals. A SendTargets record without a TargetAddress would
            // imply the current portal.
            .filter(|record| !record.portals.is_empty() || portals.is_empty())
            .collect();
        // A host that discovers nothing never tries to log in, so its discovery is the only sign of a wrong rule.
        if let Some((target, refused)) = hidden.filter(|_| records.is_empty()) {
            self.report_address(initiator, target, refused);
        }
        self.proto.send_targets(&records);
    }
}

/// Returns true for the name of an NVMe subsystem, which iSCSI hosts can neither discover nor log in to.
fn is_subsystem(target: &str) -> bool {
    target.starts_with("nqn.")
}

/// Returns the remedy to show for a CHAP secret mismatch.
fn chap_remedy(target: Option<&str>) -> &'static str {
    match target {
        Some(_) => "set the same credentials on the host and with lus host auth set",
        None => "set the same credentials on the host and with lus discovery auth set",
    }
}

/// Checks that the target exists and allows the initiator to log in.
fn authorize(view: &View, request: &LoginRequest) -> Result<(), LoginStatus> {
    if request.session_type == SessionType::Discovery {
        // A discovery session has only one connection, so it cannot be joined.
        return if request.tsih == 0 { Ok(()) } else { Err(LoginStatus::SessionDoesNotExist) };
    }
    let target = request.target_name.as_deref().and_then(|name| view.targets.get(name));
    let target = target.ok_or(LoginStatus::NotFound)?;
    if target.admits(&request.initiator_name) { Ok(()) } else { Err(LoginStatus::AuthorizationFailure) }
}
