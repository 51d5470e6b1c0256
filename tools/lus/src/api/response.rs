//! API responses: an HTTP status and a JSON body. Results of changes and errors have the form `{"message": ...}`.

use hyper::StatusCode;
use lusd_ceph::Errno;
use serde_json::{Value, json};

use super::request::Method;
use crate::cli::error::Failure;
use crate::cli::output::Reply;

/// The response to one API request.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ApiResponse {
    /// HTTP status code.
    pub(super) status: StatusCode,
    /// JSON body.
    pub(super) json: Value,
}

impl ApiResponse {
    /// A 200 response with a JSON body.
    pub(super) fn data(json: Value) -> Self {
        Self { status: StatusCode::OK, json }
    }

    /// A 200 response with a message that describes the result.
    pub(super) fn done(message: impl Into<String>) -> Self {
        Self::data(json!({"message": message.into()}))
    }

    /// An error response with a message.
    pub(super) fn error(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, ..Self::done(message) }
    }

    /// Maps a command failure to an HTTP error. Clients treat 404 as "does not exist", so ENOENT becomes 404 only for
    /// GET. A rejected change gets 400 regardless of the reason.
    pub(super) fn failed(method: Method, failure: &Failure) -> Self {
        let status = match failure.errno {
            Errno::ENOENT if method == Method::Get => StatusCode::NOT_FOUND,
            Errno::ETIMEDOUT => StatusCode::GATEWAY_TIMEOUT,
            Errno::ESHUTDOWN => StatusCode::SERVICE_UNAVAILABLE,
            Errno::EIO => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        };
        Self::error(status, failure.message.clone())
    }

    /// Appends a warning to the message.
    pub(super) fn with_warning(mut self, warning: Option<String>) -> Self {
        if let Some((warning, Value::String(message))) = warning.zip(self.json.get_mut("message")) {
            *message = format!("{message}; {warning}");
        }
        self
    }

    /// The `message` field of the body, or an empty string.
    pub(super) fn message(&self) -> &str {
        self.json["message"].as_str().unwrap_or_default()
    }
}

/// Converts a `lus` command's output into an API response. The command's stderr text becomes the `message` field.
impl From<Reply> for ApiResponse {
    fn from(reply: Reply) -> Self {
        Self::done(reply.joined_notes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errnos_map_to_http_status_codes() {
        let status = |method, errno| ApiResponse::failed(method, &Failure::new(errno, "why")).status.as_u16();
        assert_eq!(status(Method::Get, Errno::ENOENT), 404);
        assert_eq!(status(Method::Put, Errno::ENOENT), 400);
        for errno in [Errno::EBUSY, Errno::EEXIST, Errno::EINVAL, Errno::EPERM] {
            assert_eq!(status(Method::Delete, errno), 400);
        }
        assert_eq!(status(Method::Put, Errno::ETIMEDOUT), 504);
        assert_eq!(ApiResponse::from(Reply::done("made").note("and more")).message(), "made; and more");
    }
}
