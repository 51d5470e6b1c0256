//! `lus health mute` and `lus health unmute`, and applying mutes to the health output.

use std::time::Duration;

use clap::Subcommand;
use jiff::{SignedDuration, Span, SpanRelativeTo};
use lus_map::health::Mute;
use lus_map::{Code, HealthCheck, Timestamp};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cluster::session::Session;

/// Timeout for reading or updating the list of muted health checks in RADOS. If reading times out, all checks are shown
/// unmuted.
const MUTES_TIMEOUT: Duration = Duration::from_secs(2);

const MUTE_EXAMPLES: &str = "\
Examples:
    lus health mute LUS_DAEMON_DOWN 4h
    lus health mute LUS_HOST_PATHS --sticky

A muted check does not affect the health status, but lus health detail still shows it. The mute ends when the \
check clears, spreads to another daemon, disk or host, or becomes an error. If ceph -s shows the check, it is muted there too.";

const UNMUTE_EXAMPLES: &str = "\
Examples:
    lus health unmute LUS_DAEMON_DOWN
    lus health unmute";

/// Subcommands of `lus health`.
#[derive(Debug, Subcommand)]
pub(crate) enum MuteCommand {
    /// Mute a health check
    #[command(after_long_help = MUTE_EXAMPLES)]
    Mute {
        /// Health check code, as shown by lus health detail
        #[arg(value_name = "CODE")]
        code: String,
        /// Duration of the mute, such as 90s, 30m, 4h, 2d or 1w [default: no expiry]
        #[arg(value_name = "TTL", value_parser = ttl)]
        ttl: Option<Duration>,
        /// Keep the mute even if the check clears or gets worse
        #[arg(long)]
        sticky: bool,
    },
    /// Unmute a health check
    #[command(after_long_help = UNMUTE_EXAMPLES)]
    Unmute {
        /// Health check code [default: all muted checks]
        #[arg(value_name = "CODE")]
        code: Option<String>,
    },
}

/// Parses a duration. As in Ceph, a bare number means seconds.
fn ttl(text: &str) -> std::result::Result<Duration, String> {
    let span = text.parse::<Span>().or_else(|_| format!("{text}s").parse());
    let ttl = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours())).ok();
    let ttl = ttl.filter(|ttl| ttl.as_secs() > 0).map(SignedDuration::unsigned_abs);
    ttl.ok_or_else(|| format!("invalid duration '{text}': expected a value such as 90s, 30m, 4h, 2d or 1w"))
}

impl MuteCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// ENOENT for an unknown code, or if the health check to mute is not currently raised and `--sticky` is not given.
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Mute { code, ttl, sticky } => mute(session, code, *ttl, *sticky).await,
            Self::Unmute { code } => unmute(session, code.as_deref()).await,
        }
    }
}

async fn mute(session: &Session, code: &str, ttl: Option<Duration>, sticky: bool) -> Result<Reply> {
    let checks = super::collect(session).await?.checks;
    let raised = checks.iter().find(|check| check.code == code);
    if raised.is_none() {
        check_code(code)?;
    }
    let until =
        ttl.map(|ttl| Timestamp(session.now().0.saturating_add(ttl.as_secs().saturating_mul(1_000_000))));
    let mute = match raised {
        _ if sticky => Mute::sticky(code, until),
        Some(check) => Mute::for_check(check, until),
        None => {
            let why = format!("health alert {code} is not currently raised; --sticky mutes it in advance");
            return Err(Failure::not_found(why));
        }
    };
    session.store().mute(&mute).await?;
    let mut of_ceph = json!({"prefix": "health mute", "code": code, "sticky": sticky});
    if let Some(ttl) = ttl {
        of_ceph["ttl"] = format!("{}s", ttl.as_secs()).into();
    }
    let end = until.map(|until| format!(" until {until}")).unwrap_or_default();
    Ok(forward_to_ceph(session, &of_ceph, Reply::done(format!("{code} is muted{end}"))).await)
}

async fn unmute(session: &Session, code: Option<&str>) -> Result<Reply> {
    let mut codes: Vec<String> = session.store().mutes().await?.into_iter().map(|mute| mute.code).collect();
    if let Some(code) = code {
        if !codes.iter().any(|muted| muted == code) {
            check_code(code)?;
        }
        codes = vec![code.to_owned()];
    }
    if codes.is_empty() {
        return Ok(Reply::done("nothing is muted"));
    }
    session.store().unmute(codes.clone()).await?;
    let mut reply = Reply::done(format!("{} unmuted", codes.join(", ")));
    for code in codes {
        reply = forward_to_ceph(session, &json!({"prefix": "health unmute", "code": code}), reply).await;
    }
    Ok(reply)
}

fn check_code(code: &str) -> Result<()> {
    match Code::ALL.iter().any(|known| known.name() == code) {
        true => Ok(()),
        false => {
            Err(Failure::not_found(format!("no such health check {code}; lus health --help lists them")))
        }
    }
}

/// Sends a health mute or unmute `command` to the monitors, so that it also applies to `ceph -s`. ENOENT is ignored,
/// because Ceph knows LUS health checks only if the LUS mgr module is running.
async fn forward_to_ceph(session: &Session, command: &Value, reply: Reply) -> Reply {
    match session.try_mon_command(command).await {
        Some(Err(error)) if !error.is_not_found() => reply.note(format!("ceph -s was not updated: {error}")),
        Some(_) => reply,
        None => reply.note("ceph -s may not have been updated: the monitors did not respond"),
    }
}

/// A snapshot of the active health mutes.
#[derive(Debug, Default)]
pub(crate) struct Mutes {
    all: Vec<Mute>,
    now: Timestamp,
}

impl Mutes {
    /// Loads the health mutes that still apply to `checks`. Deletes the expired mutes from RADOS if this client has
    /// write access.
    pub(crate) async fn load_active(session: &Session, checks: &[HealthCheck]) -> Self {
        let Ok(Ok(stored)) = timeout(MUTES_TIMEOUT, session.store().mutes()).await else {
            return Self::default();
        };
        let now = session.now();
        let (all, over): (Vec<_>, Vec<_>) = stored.into_iter().partition(|mute| mute.is_active(checks, now));
        if !over.is_empty() {
            let _ = timeout(
                MUTES_TIMEOUT,
                session.store().unmute(over.into_iter().map(|mute| mute.code).collect()),
            )
            .await;
        }
        Self { all, now }
    }

    /// The mute for `check`, if any.
    pub(super) fn of(&self, check: &HealthCheck) -> Option<&Mute> {
        self.all.iter().find(|mute| mute.code == check.code)
    }

    /// The checks that are not muted.
    pub(crate) fn unmuted(&self, checks: &[HealthCheck]) -> Vec<HealthCheck> {
        checks.iter().filter(|check| self.of(check).is_none()).cloned().collect()
    }

    /// The suffix of the status line, such as `(muted: LUS_FLAG_SET(59m) LUS_HOST_PATHS)`.
    pub(crate) fn summary(&self) -> Option<String> {
        let word = |mute: &Mute| {
            mute.code.clone() + &self.remaining(mute).map(|left| format!("({left})")).unwrap_or_default()
        };
        let words: Vec<String> = self.all.iter().map(word).collect();
        (!words.is_empty()).then(|| format!("(muted: {})", words.join(" ")))
    }

    /// The prefix of a muted check in the detail output, such as `(MUTED, ttl 59m, STICKY) `.
    pub(super) fn mark(&self, check: &HealthCheck) -> String {
        let Some(mute) = self.of(check) else { return String::new() };
        let ttl = self.remaining(mute).map(|left| format!(", ttl {left}")).unwrap_or_default();
        format!("(MUTED{ttl}{}) ", if mute.sticky { ", STICKY" } else { "" })
    }

    /// The muted health checks as a JSON array.
    pub(super) fn json(&self) -> Value {
        self.all
            .iter()
            .map(|mute| json!({"code": mute.code, "ttl": mute.until, "sticky": mute.sticky}))
            .collect()
    }

    /// Formats a mute's remaining time in the largest unit that gives a value of at least 2, such as `90m` instead of
    /// `1h`.
    fn remaining(&self, mute: &Mute) -> Option<String> {
        let seconds = mute.until?.distance(self.now).as_secs();
        let units = [(86_400, 'd'), (3600, 'h'), (60, 'm')];
        let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, 's'));
        Some(format!("{}{unit}", seconds / length))
    }
}

#[cfg(test)]
mod tests {
    use lus_map::health::{Detail, Subject};

    use super::*;
    use crate::status::health::{json, plain};

    #[test]
    fn ttl_accepts_common_duration_formats() {
        for (text, seconds) in
            [("90", 90), ("30m", 1800), ("1h30m", 5400), ("2 days", 172_800), ("1w", 604_800)]
        {
            assert_eq!(ttl(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "0", "-1h", "5ms", "soon", "99999999999999999999h"] {
            assert!(ttl(text).is_err(), "{text}");
        }
    }

    #[test]
    fn muted_health_check_is_shown_as_muted_and_leaves_the_status_health_ok() {
        let checks = [HealthCheck::from_details(
            Code::DaemonDown,
            vec![Detail::new(Subject::Daemon("a".into()), "lus.a is down")],
        )
        .unwrap()];
        let all = vec![
            Mute::sticky("LUS_DAEMON_DOWN", Some(Timestamp(3_599_000_000))),
            Mute::sticky("LUS_FLAG_SET", None),
        ];
        let mutes = Mutes { all, now: Timestamp(0) };
        assert_eq!(
            plain(&checks, &mutes, true),
            "HEALTH_OK (muted: LUS_DAEMON_DOWN(59m) LUS_FLAG_SET)\n\
             (MUTED, ttl 59m, STICKY) [WRN] LUS_DAEMON_DOWN: 1 daemon is down\n    lus.a is down\n"
        );
        let shown = json(&checks, &mutes, false);
        assert_eq!(shown["status"], "HEALTH_OK");
        assert_eq!(shown["checks"]["LUS_DAEMON_DOWN"]["muted"], true);
        assert_eq!(shown["mutes"][1], json!({"code": "LUS_FLAG_SET", "ttl": null, "sticky": true}));
    }
}
