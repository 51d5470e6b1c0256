//! Runs DH-HMAC-CHAP on a queue, with the secrets that are current when each transaction begins.
//!
//! Messages are processed off the shard, one at a time in the whole daemon, so unauthenticated peers can occupy one
//! core at most. Linux deletes a controller whose key is rejected. A passing condition therefore fails the command with
//! a status that may be retried, and never the transaction.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use lus_map::secrets::Fingerprint;
use lus_map::tls::TlsKey;
use lus_map::{DhchapKey, DhchapKeys, HostKey, Secrets, command};
use lusd_common::clock;
use lusd_nvme::Status;
use lusd_nvme::auth::{self, Failure, MESSAGE_BYTES_MAX, Nonces, Party, Step, Transaction};
use lusd_tcp::failure_limiter::FailureLimiter;
use tokio::sync::Mutex;

/// Maximum number of a queue's waiting commands that hold a message. Hosts send one command at a time.
const WAITING_MAX: usize = 2;

/// Holds the secrets, and limits the attempts of all queues.
#[derive(Debug, Default)]
pub struct Authenticator {
    /// Rate-limits failed and abandoned transactions.
    pub limiter: FailureLimiter,
    secrets: ArcSwapOption<Secrets>,
    /// Held by the thread that processes a message.
    turn: Arc<Mutex<()>>,
}

impl Authenticator {
    /// Replaces the secrets for new transactions.
    pub fn set(&self, secrets: Secrets) {
        self.secrets.store(Some(Arc::new(secrets)));
    }

    /// Returns the host's TLS keys, newest first.
    pub fn tls_keys(&self, subsystem: &str, host: &str) -> Vec<TlsKey> {
        match (self.secrets.load().as_ref(), subsystem.parse(), host.parse()) {
            (Some(secrets), Ok(target), Ok(initiator)) => {
                secrets.tls_keys(&HostKey { target, initiator }).to_vec()
            }
            _ => Vec::new(),
        }
    }

    fn keys(&self, subsystem: &str, host: &str) -> Option<DhchapKeys> {
        self.secrets.load().as_ref()?.dhchap(subsystem, host)
    }
}

/// The host or its address has failed too often.
#[derive(Debug)]
pub(crate) struct RateLimited;

/// The completion of an Authentication Send or Receive.
pub(crate) struct Completion {
    pub(crate) cid: u16,
    /// The data for the host, which is empty for Authentication Send.
    pub(crate) result: Result<Vec<u8>, Status>,
    /// Set if the command ends a transaction. A failure has its cause and remedy, and must end the connection.
    pub(crate) verdict: Option<Result<(), String>>,
}

enum Command {
    Send(Vec<u8>),
    Receive { length: usize },
    Invalid(Status),
}

/// A message that is being processed, or waits for its turn. Yields `None` if the runtime is shutting down.
type Processing = Pin<Box<dyn Future<Output = Option<(Box<Transaction>, Step)>> + Send>>;

/// The authentication state of one queue.
pub(crate) struct QueueAuthentication {
    authenticator: Arc<Authenticator>,
    subsystem: String,
    host: String,
    address: IpAddr,
    is_authenticated: bool,
    /// The key that the latest transaction asks of the host.
    asked: Option<Fingerprint>,
    commands: VecDeque<(u16, Command)>,
    transaction: Option<Box<Transaction>>,
    processing: Option<(u16, Processing)>,
    /// The step whose answer the host has yet to fetch.
    unfetched: Option<Step>,
}

impl QueueAuthentication {
    /// Decides at Connect whether the queue must authenticate.
    pub(crate) fn begin(
        authenticator: &Arc<Authenticator>,
        subsystem: &str,
        host: &str,
        address: IpAddr,
        now: Instant,
    ) -> Result<Self, RateLimited> {
        let is_required = authenticator.keys(subsystem, host).is_some();
        if is_required && !authenticator.limiter.admits(address, host, now) {
            return Err(RateLimited);
        }
        Ok(Self {
            authenticator: authenticator.clone(),
            subsystem: subsystem.to_owned(),
            host: host.to_owned(),
            address,
            is_authenticated: !is_required,
            asked: None,
            commands: VecDeque::new(),
            transaction: None,
            processing: None,
            unfetched: None,
        })
    }

    /// Whether the queue may be used. Stays true while the host authenticates again.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    /// The key that the host has proved, if the latest transaction has just succeeded.
    pub(crate) fn key(&self) -> Option<Fingerprint> {
        self.asked
    }

    /// Queues an Authentication Send.
    pub(crate) fn send(&mut self, cid: u16, cdw10: u32, message: &[u8]) {
        self.push(cid, cdw10, message.len(), || Command::Send(message.to_vec()));
    }

    /// Queues an Authentication Receive.
    pub(crate) fn receive(&mut self, cid: u16, cdw10: u32, length: u32) {
        let length = length as usize;
        self.push(cid, cdw10, length, || Command::Receive { length });
    }

    fn push(&mut self, cid: u16, cdw10: u32, length: usize, command: impl FnOnce() -> Command) {
        let command = if !auth::is_selected(cdw10) || length > MESSAGE_BYTES_MAX {
            Command::Invalid(Status::INVALID_FIELD)
        } else if self.commands.len() >= WAITING_MAX {
            Command::Invalid(Status::COMMAND_SEQUENCE_ERROR)
        } else {
            command()
        };
        self.commands.push_back((cid, command));
    }

    /// Executes the oldest queued command, or waits for ever if there is none. Cancel safe.
    pub(crate) async fn next(&mut self) -> Completion {
        loop {
            if let Some((cid, processing)) = &mut self.processing {
                let (cid, processed) = (*cid, processing.await);
                self.processing = None;
                let step = processed.map(|(transaction, step)| self.processed(transaction, step));
                return self.complete(cid, step.ok_or(Status::INTERNAL.retryable()));
            }
            let Some((cid, command)) = self.commands.pop_front() else { return std::future::pending().await };
            let step = match command {
                Command::Send(message) => match self.process(message) {
                    Ok(processing) => {
                        self.processing = Some((cid, processing));
                        continue;
                    }
                    Err(status) => Err(status),
                },
                Command::Receive { length } => self.fetch(length),
                Command::Invalid(status) => Err(status),
            };
            return self.complete(cid, step);
        }
    }

    fn process(&mut self, message: Vec<u8>) -> Result<Processing, Status> {
        if self.unfetched.is_some() {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        // Check again, because a peer can connect many queues before its first failure.
        if !self.authenticator.limiter.admits(self.address, &self.host, clock::now()) {
            return Err(Status::INTERNAL.retryable());
        }
        let mut transaction = self.transaction.take().map_or_else(|| self.new_transaction(), Ok)?;
        let turn = self.authenticator.turn.clone();
        Ok(Box::pin(async move {
            let turn = turn.lock_owned().await;
            let work = move || {
                let step = transaction.handle(&message);
                drop(turn);
                (transaction, step)
            };
            tokio::task::spawn_blocking(work).await.ok()
        }))
    }

    fn new_transaction(&mut self) -> Result<Box<Transaction>, Status> {
        let nonces = Nonces::draw(getrandom::fill).map_err(|_| Status::INTERNAL.retryable())?;
        let keys = self.authenticator.keys(&self.subsystem, &self.host);
        self.asked = keys.as_ref().map(|keys| keys.host.fingerprint());
        let party = |nqn: &str, key: Option<&DhchapKey>| {
            Party::new(nqn, key.map(|key| (key.hash_id(), key.expose())))
        };
        let host = party(&self.host, keys.as_ref().map(|keys| &keys.host));
        let subsystem = party(&self.subsystem, keys.as_ref().and_then(|keys| keys.controller.as_ref()));
        Ok(Box::new(Transaction::new(host, subsystem, nonces)))
    }

    /// Returns the part of `step` that completes the Authentication Send.
    fn processed(&mut self, transaction: Box<Transaction>, step: Step) -> Step {
        match step.verdict {
            None => self.transaction = Some(transaction),
            Some(Ok(())) => self.authenticator.limiter.record_success(self.address, &self.host),
            Some(Err(_)) => self.count_failure(),
        }
        if step.answer.is_none() {
            return step;
        }
        self.unfetched = Some(step);
        Step { answer: None, verdict: None }
    }

    fn fetch(&mut self, length: usize) -> Result<Step, Status> {
        if self
            .unfetched
            .as_ref()
            .and_then(|step| step.answer.as_ref())
            .is_some_and(|answer| answer.len() > length)
        {
            return Err(Status::INVALID_FIELD);
        }
        self.unfetched.take().ok_or(Status::COMMAND_SEQUENCE_ERROR)
    }

    fn complete(&mut self, cid: u16, step: Result<Step, Status>) -> Completion {
        let verdict = step.as_ref().ok().and_then(|step| step.verdict);
        self.is_authenticated = verdict.map_or(self.is_authenticated, |verdict| verdict.is_ok());
        Completion {
            cid,
            result: step.map(|step| step.answer.unwrap_or_default()),
            verdict: verdict.map(|verdict| verdict.map_err(|failure| self.explain(failure))),
        }
    }

    fn explain(&self, failure: Failure) -> String {
        let set = command!("lus host auth set {} {}", self.subsystem, self.host);
        match failure {
            Failure::NoHostKey | Failure::WrongKey => {
                format!("{failure}: correct the host's --dhchap-secret, or run: {set} -i FILE")
            }
            Failure::NoControllerKey | Failure::RejectedByHost => {
                format!("{failure}: correct the host's --dhchap-ctrl-secret, or run: {set} --mutual -i FILE")
            }
            _ => failure.to_string(),
        }
    }

    fn count_failure(&self) {
        self.authenticator.limiter.record_failure(self.address, &self.host, clock::now());
    }
}

impl Drop for QueueAuthentication {
    /// Counts an abandoned transaction, which has cost an exponentiation, as a failure.
    fn drop(&mut self) {
        if !self.is_authenticated && (self.transaction.is_some() || self.processing.is_some()) {
            self.count_failure();
        }
    }
}
