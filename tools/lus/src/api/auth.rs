//! API endpoints that set CHAP credentials for hosts, targets and discovery.

use lus_map::{Chap, Credentials, Secret, Subject, Timestamp};
use lusd_ceph::Errno;

use super::info::iqn;
use super::mappings;
use super::request::Fields;
use super::response::ApiResponse;
use crate::access::auth::{change_credentials, check_host, check_target, remove};
use crate::cli::error::{Failure, Result};
use crate::cluster::session::Session;

/// Handles `api/clientauth/{target}/{host}`: sets or removes a host's CHAP credentials.
pub(super) async fn client(
    session: &Session,
    target: &str,
    host: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let (target, host) = (iqn(target)?, iqn(host)?);
    check_host(&*session.map().await?, &target, &host)?;
    if mappings::is_placeholder(&host) {
        return Err(Failure::invalid("this initiator is a placeholder; its CHAP secret cannot be changed"));
    }
    set(session, Subject::Host(target, host), fields).await
}

/// Handles `api/targetauth/{target}`: enables or disables the ACL if `action` is given, otherwise sets the target's
/// CHAP credentials.
pub(super) async fn target(session: &Session, target: &str, fields: &Fields) -> Result<ApiResponse> {
    let target = iqn(target)?;
    check_target(&*session.map().await?, &target)?;
    let open = match fields.non_empty("action") {
        None => return set(session, Subject::Target(target), fields).await,
        Some("disable_acl") => true,
        Some("enable_acl") => false,
        Some(other) => {
            return Err(Failure::invalid(format!(
                "invalid action '{other}': expected enable_acl or disable_acl"
            )));
        }
    };
    let changed = session.change(|map, origin| mappings::set_access(map, origin, &target, open)).await;
    let changed = changed.map_err(|failure| match failure.errno {
        Errno::EEXIST => Failure::new(
            Errno::EEXIST,
            format!(
                "{}; the ACL mode can be changed only while the target has no hosts, groups or disks",
                failure.message
            ),
        ),
        _ => failure,
    });
    Ok(changed?.into_reply().into())
}

/// Handles `api/discoveryauth`: sets or removes the CHAP credentials for discovery.
pub(super) async fn discovery(session: &Session, fields: &Fields) -> Result<ApiResponse> {
    set(session, Subject::Discovery, fields).await
}

/// Sets the CHAP credentials of `subject` (a host, a target or discovery) from the request fields. Empty fields disable
/// CHAP or mutual CHAP for the subject. Missing fields disable nothing.
async fn set(session: &Session, subject: Subject, fields: &Fields) -> Result<ApiResponse> {
    let Some(chap) = chap(fields, session.now())? else {
        let is_set = session.secrets().await?.is_some_and(|secrets| secrets.chap(&subject).is_some());
        return match is_set {
            true if fields.text("username").is_none() => Err(Failure::invalid(
                "the form field 'username' is missing; to remove the authentication, send it empty",
            )),
            true => Ok(remove(session, subject).await?.into()),
            false => Ok(ApiResponse::done(format!("{subject} has no authentication"))),
        };
    };
    let keep_mutual = fields.text("mutual_username").or(fields.text("mutual_password")).is_none();
    Ok(change_credentials(session, &subject, chap, keep_mutual).await?.into())
}

/// Parses the CHAP fields of a request. Returns `None` if all of them are empty.
fn chap(fields: &Fields, now: Timestamp) -> Result<Option<Chap>> {
    let pair = |name: &str, secret: &str| match (fields.non_empty(name), fields.non_empty(secret)) {
        (None, None) => Ok(None),
        (Some(user), Some(password)) => Ok(Some(Credentials::new(user, Secret::new(password.as_bytes())?)?)),
        _ => Err(Failure::invalid(format!("the fields '{name}' and '{secret}' must be given together"))),
    };
    match (pair("username", "password")?, pair("mutual_username", "mutual_password")?) {
        (None, None) => Ok(None),
        (Some(initiator), target) => Ok(Some(Chap { initiator, target, changed: now })),
        (None, Some(_)) => {
            Err(Failure::invalid("mutual CHAP requires initiator credentials: 'username' is missing"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_form(form: &str) -> Result<Option<Chap>> {
        chap(&Fields::new("", form.as_bytes()), Timestamp(7))
    }

    #[test]
    fn chap_credentials_are_parsed_from_form_fields() {
        let both = parse_form(
            "username=web-host-1&password=secret-of-web1&mutual_username=the-target&mutual_password=secret-of-disk",
        );
        let both = both.unwrap().unwrap();
        assert_eq!(
            (both.initiator.name(), both.initiator.secret().expose()),
            ("web-host-1", &b"secret-of-web1"[..])
        );
        assert_eq!(both.target.unwrap().name(), "the-target");
        assert_eq!(
            parse_form("username=web-host-1&password=secret-of-web1&mutual_username=&mutual_password=")
                .unwrap()
                .unwrap()
                .target,
            None
        );
        assert_eq!(parse_form("username=&password=&mutual_username=&mutual_password=").unwrap(), None);
        assert_eq!(parse_form("").unwrap(), None);
    }

    #[test]
    fn incomplete_chap_credentials_are_refused() {
        for form in [
            "username=web-host-1",
            "password=secret-of-web1",
            "username=web-host-1&password=short",
            "mutual_username=a&mutual_password=secret-of-disk",
        ] {
            assert!(parse_form(form).is_err(), "{form}");
        }
    }
}
