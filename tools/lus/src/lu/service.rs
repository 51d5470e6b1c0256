//! Finds out whether hosts get their disks back after a command has put them into service again.

use std::time::Duration;

use lus_map::{LuId, command};
use tokio::time::{Instant, sleep};

use super::release::{RELEASE_POLL, remaining_suspension};
use super::takeover;
use crate::cli::error::Result;
use crate::cluster::session::Session;
use crate::cluster::state::State;
use crate::cluster::survey::Survey;

/// How long an owner gets to open an image. It normally needs a fraction of a second.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until `lus` are served, and returns the end of the command's message, which says whether they are.
pub(super) async fn clause(session: &Session, lus: &[LuId]) -> String {
    match await_service(session, lus).await {
        Ok(obstacles) if obstacles.is_empty() => " and served again".to_owned(),
        Ok(obstacles) => format!(", but {}", obstacles.join("; ")),
        Err(failure) => format!(", but its state is unknown: {}", failure.message),
    }
}

/// Returns the reasons why some of `lus` are not served.
async fn await_service(session: &Session, lus: &[LuId]) -> Result<Vec<String>> {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    let mut survey = Survey::take(session, &session.map().await?, Some(lus)).await?;
    loop {
        let mut obstacles = Vec::from_iter(remaining_suspension(&survey.map, lus));
        let mut opening = Vec::new();
        for (lu, facts) in
            survey.lus().filter(|(_, it)| ![State::Serving, State::Suspended].contains(&it.state))
        {
            let (name, state) = (lu.name(), facts.state);
            if let Some(lock) = takeover::blocking_lock(session, facts.locks).await {
                let remedy = command!("lus lu takeover {}", name);
                obstacles.push(format!(
                    "{name} is not served until {lock} releases its lock; if that client has died: {remedy}"
                ));
                continue;
            }
            obstacles.push(format!("{name} is not served yet ({state}); see: lus health detail"));
            if ![State::Down, State::Unplaced, State::Missing, State::Silent].contains(&state) {
                opening.push(lu.id);
            }
        }
        if opening.is_empty() || Instant::now() >= deadline {
            return Ok(obstacles);
        }
        sleep(RELEASE_POLL).await;
        survey.inspect(session, &opening, false).await?;
        survey.settle(session).await?;
    }
}
