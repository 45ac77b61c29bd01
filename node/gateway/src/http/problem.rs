//! Errors as `application/problem+json` (RFC 9457), which say whether anything may have arrived.

use hyper::header::{
    ACCEPT_ENCODING, ALLOW, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER,
    WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};
use rolecast::{
    JobError, JobPhase, KeptError, NotSent, OwnersError, RecoverError, Refusal, RegisterError,
    ReplyError, SendError, Unknown,
};
use serde_json::{Value, json};

use crate::http::body::{Body, full};

/// The error of a streamed part that would have to be read a second time.
pub(crate) const PART_NOT_KEPT: std::io::ErrorKind = std::io::ErrorKind::NotSeekable;

/// An error response.
#[derive(Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    /// Its stable name for programs, such as `no-holder`.
    name: &'static str,
    detail: String,
    may_have_arrived: bool,
    header: Option<Box<(HeaderName, HeaderValue)>>,
    /// Further members of its object.
    extensions: Option<Box<Value>>,
}

impl Problem {
    /// An error after which nothing was sent or changed.
    pub(crate) fn new(status: StatusCode, name: &'static str, detail: impl Into<String>) -> Self {
        Problem {
            status,
            name,
            detail: detail.into(),
            may_have_arrived: false,
            header: None,
            extensions: None,
        }
    }

    /// The detail, if this is an authorization error.
    pub(crate) fn refusal(&self) -> Option<&str> {
        matches!(
            self.status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        )
        .then_some(&self.detail)
    }

    /// The request is invalid.
    pub(crate) fn malformed(detail: impl Into<String>) -> Self {
        Problem::new(StatusCode::BAD_REQUEST, "malformed", detail)
    }

    /// A limit is reached. The connection is closed, since connections may be the scarce resource.
    pub(crate) fn busy(detail: impl Into<String>) -> Self {
        Problem {
            header: Some(Box::new((CONNECTION, HeaderValue::from_static("close")))),
            ..Problem::new(StatusCode::SERVICE_UNAVAILABLE, "busy", detail)
        }
    }

    /// The node is about to leave, and takes no new work.
    pub(crate) fn draining() -> Self {
        let detail = "this node stops as soon as its workers have ended their jobs";
        Problem {
            name: "closed",
            ..Problem::busy(detail)
        }
    }

    /// The resource does not exist.
    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Problem::new(StatusCode::NOT_FOUND, "not-found", detail)
    }

    /// The resource allows only these methods.
    pub(crate) fn method(allowed: &'static str) -> Self {
        let detail = format!("this resource takes {allowed}");
        let header = (ALLOW, HeaderValue::from_static(allowed));
        Problem {
            header: Some(Box::new(header)),
            ..Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method", detail)
        }
    }

    /// The token is missing or wrong.
    pub(crate) fn unauthorized() -> Self {
        let detail =
            "this node requires the token of its --http-token-file: Authorization: Bearer TOKEN";
        let header = (WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        Problem {
            header: Some(Box::new(header)),
            ..Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", detail)
        }
    }

    /// The listener for instances requires the token of a running instance.
    pub(crate) fn no_instance() -> Self {
        let detail = "this address is for the daemon's programs, and requires the token of a running one: Authorization: Bearer $ROLECAST_TOKEN";
        Problem {
            header: Problem::unauthorized().header,
            ..Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", detail)
        }
    }

    /// The body exceeds the limit.
    pub(crate) fn too_large(bytes_max: usize) -> Self {
        let detail = format!("the body has more than {bytes_max} bytes");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too-large", detail)
    }

    /// The body has a `Content-Encoding`.
    pub(crate) fn encoded(coding: &str) -> Self {
        let detail = format!(
            "the body is encoded with {coding:?}, which this node does not decode: send it uncompressed, or leave the header out if the receiver expects these bytes"
        );
        Problem {
            header: Some(Box::new((
                ACCEPT_ENCODING,
                HeaderValue::from_static("identity"),
            ))),
            ..Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "encoding", detail)
        }
    }

    pub(crate) fn may_have_arrived(self, may_have_arrived: bool) -> Self {
        Problem {
            may_have_arrived,
            ..self
        }
    }

    /// Whether the role had no holder.
    pub(crate) fn is_no_holder(&self) -> bool {
        self.name == "no-holder"
    }

    pub(crate) fn with_hint(self, hint: &str) -> Self {
        let detail = format!("{}; {hint}", self.detail);
        Problem { detail, ..self }
    }

    /// Adds a member to its object.
    pub(crate) fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.extensions.get_or_insert_default()[name] = value.into();
        self
    }

    /// The body of the response.
    pub(crate) fn body(&self) -> String {
        let mut object = json!({
            "type": format!("urn:rolecast:{}", self.name),
            "title": title(self.name),
            "status": self.status.as_u16(),
            "detail": self.detail,
            "may_have_arrived": self.may_have_arrived,
        });
        for (name, value) in self
            .extensions
            .iter()
            .filter_map(|more| more.as_object())
            .flatten()
        {
            object[name] = value.clone();
        }
        object.to_string()
    }

    /// Builds the response.
    pub(crate) fn response(&self) -> Response<Body> {
        let mut response = Response::new(full(self.body()));
        *response.status_mut() = self.status;
        let kind = HeaderValue::from_static("application/problem+json");
        response.headers_mut().insert(CONTENT_TYPE, kind);
        if self.name == "busy" {
            response.headers_mut().insert(RETRY_AFTER, 1.into());
        }
        if let Some((name, value)) = self.header.as_deref() {
            response.headers_mut().insert(name, value.clone());
        }
        response
    }
}

/// A name as people read it: `no-holder` is "No holder".
fn title(name: &str) -> String {
    let (first, rest) = name.split_at(1);
    format!("{}{}", first.to_uppercase(), rest.replace('-', " "))
}

impl From<NotSent> for Problem {
    fn from(error: NotSent) -> Self {
        let (status, name) = match &error {
            NotSent::NoHolder { .. } | NotSent::NotJoined(_) | NotSent::TooFewHolders { .. } => {
                (StatusCode::SERVICE_UNAVAILABLE, "no-holder")
            }
            NotSent::OldHolder { .. } => (StatusCode::SERVICE_UNAVAILABLE, "too-many-roles"),
            NotSent::Forbidden(_) => (StatusCode::FORBIDDEN, "not-allowed"),
            NotSent::NoElectors => (StatusCode::SERVICE_UNAVAILABLE, "no-electors"),
            NotSent::Closed(_) => (StatusCode::SERVICE_UNAVAILABLE, "closed"),
            NotSent::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "too-large"),
            NotSent::TimedOut
            | NotSent::Full
            | NotSent::StuckHolder { .. }
            | NotSent::NoLink
            | NotSent::TooManyCalls { .. } => (StatusCode::SERVICE_UNAVAILABLE, "busy"),
            _ => (StatusCode::BAD_REQUEST, "malformed"),
        };
        Problem::new(status, name, error.to_string())
    }
}

impl From<SendError> for Problem {
    fn from(error: SendError) -> Self {
        let (status, name) = match error {
            SendError::NotSent(error) => return error.into(),
            SendError::Unknown(Unknown::TimedOut) => (StatusCode::GATEWAY_TIMEOUT, "no-answer"),
            SendError::Refused {
                reason: Refusal::Busy | Refusal::NotHolder,
                ..
            } => (StatusCode::SERVICE_UNAVAILABLE, "refused"),
            SendError::Refused { .. } => (StatusCode::BAD_GATEWAY, "refused"),
            SendError::CutShort(_) => (StatusCode::BAD_GATEWAY, "cut-short"),
            _ => (StatusCode::BAD_GATEWAY, "unknown"),
        };
        Problem::new(status, name, error.to_string()).may_have_arrived(error.may_have_arrived())
    }
}

impl From<JobError> for Problem {
    fn from(error: JobError) -> Self {
        let may_have_run = error.may_have_run();
        let mut extensions = None;
        let (status, name) = match error {
            JobError::NotSent(error) => return error.into(),
            JobError::Failed {
                worker,
                attempts,
                ref reason,
            } => {
                let failure =
                    json!({ "node": worker.to_hex(), "attempts": attempts, "reason": reason });
                extensions = Some(Box::new(failure));
                (StatusCode::BAD_GATEWAY, "failed")
            }
            JobError::SendAgain { .. } => (StatusCode::CONFLICT, "send-again"),
            JobError::Unreadable {
                kind: PART_NOT_KEPT,
                message,
            } => {
                return Problem::new(StatusCode::CONFLICT, "send-again", message)
                    .may_have_arrived(true);
            }
            JobError::Unreadable { .. } => (StatusCode::BAD_REQUEST, "cut-short"),
            JobError::NoWorker => (StatusCode::SERVICE_UNAVAILABLE, "no-worker"),
            JobError::TooLate { .. } => (StatusCode::GATEWAY_TIMEOUT, "too-late"),
            _ => (StatusCode::BAD_GATEWAY, "unknown"),
        };
        Problem {
            extensions,
            ..Problem::new(status, name, error.to_string()).may_have_arrived(may_have_run)
        }
    }
}

impl From<KeptError> for Problem {
    fn from(error: KeptError) -> Self {
        let (status, name) = match error {
            KeptError::NotSent(error) => return error.into(),
            KeptError::Invalid { .. } => (StatusCode::BAD_REQUEST, "malformed"),
            KeptError::NoKeepers => (StatusCode::SERVICE_UNAVAILABLE, "no-keepers"),
            KeptError::Unavailable { .. } => (StatusCode::SERVICE_UNAVAILABLE, "no-quorum"),
            KeptError::Full => (StatusCode::INSUFFICIENT_STORAGE, "full"),
            KeptError::RoleFull { .. } => (StatusCode::INSUFFICIENT_STORAGE, "role-full"),
            KeptError::NeedsUpgrade => (StatusCode::SERVICE_UNAVAILABLE, "needs-upgrade"),
            KeptError::Limit { .. } => (StatusCode::INSUFFICIENT_STORAGE, "limit"),
            KeptError::Unknown { .. } => (StatusCode::GATEWAY_TIMEOUT, "no-answer"),
            KeptError::Expired => (StatusCode::GATEWAY_TIMEOUT, "expired"),
            KeptError::Purged | KeptError::Forgotten => (StatusCode::NOT_FOUND, "gone"),
            KeptError::Dead { .. } => (StatusCode::BAD_GATEWAY, "failed"),
            KeptError::ResultDropped => (StatusCode::BAD_GATEWAY, "result-dropped"),
            _ => (StatusCode::BAD_GATEWAY, "unknown"),
        };
        let problem =
            Problem::new(status, name, error.to_string()).may_have_arrived(error.may_be_stored());
        match error {
            KeptError::Dead { attempts, reason } => {
                let problem = problem.with("phase", JobPhase::Failed.as_str());
                problem.with("attempts", attempts).with("reason", reason)
            }
            KeptError::Expired => problem.with("phase", JobPhase::Expired.as_str()),
            KeptError::Purged => problem.with("phase", JobPhase::Cancelled.as_str()),
            KeptError::ResultDropped => problem.with("phase", JobPhase::Done.as_str()),
            _ => problem,
        }
    }
}

impl From<RegisterError> for Problem {
    fn from(error: RegisterError) -> Self {
        let (status, name) = match &error {
            RegisterError::Held { role } if role == "*" => {
                let detail = "`*` alone means broadcasts, which this node's own command receives: read a role by its name, or a pattern with a prefix, such as orders:*";
                return Problem::new(StatusCode::CONFLICT, "held", detail);
            }
            RegisterError::Held { role } => {
                let detail = format!(
                    "this node holds {role} in another way, by its own command or for a reader that differs in `unique`: leave the role out there to read it here"
                );
                return Problem::new(StatusCode::CONFLICT, "held", detail);
            }
            RegisterError::Forbidden(_) => (StatusCode::FORBIDDEN, "not-allowed"),
            RegisterError::Record(_) | RegisterError::OldMember { .. } => {
                (StatusCode::SERVICE_UNAVAILABLE, "too-many-roles")
            }
            RegisterError::NoElectors => (StatusCode::SERVICE_UNAVAILABLE, "no-electors"),
            RegisterError::LeaseRefused => (StatusCode::CONFLICT, "lease-refused"),
            RegisterError::Closed(_) => (StatusCode::SERVICE_UNAVAILABLE, "closed"),
            _ => (StatusCode::BAD_REQUEST, "malformed"),
        };
        Problem::new(status, name, error.to_string())
    }
}

impl From<OwnersError> for Problem {
    fn from(error: OwnersError) -> Self {
        let name = match error {
            OwnersError::NoElectors => "no-electors",
            _ => "no-quorum",
        };
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, name, error.to_string())
    }
}

impl From<RecoverError> for Problem {
    fn from(error: RecoverError) -> Self {
        let (status, name) = match error {
            RecoverError::NoElectors => (StatusCode::SERVICE_UNAVAILABLE, "no-electors"),
            RecoverError::TimedOut => (StatusCode::SERVICE_UNAVAILABLE, "no-quorum"),
            RecoverError::Forbidden => (StatusCode::FORBIDDEN, "not-allowed"),
            _ => (StatusCode::CONFLICT, "not-recovered"),
        };
        Problem::new(status, name, error.to_string())
    }
}

impl From<rolecast::RevokeError> for Problem {
    fn from(error: rolecast::RevokeError) -> Self {
        match error {
            rolecast::RevokeError::Forbidden => {
                Problem::new(StatusCode::FORBIDDEN, "not-allowed", error.to_string())
            }
            _ => Problem::busy(error.to_string()),
        }
    }
}

impl From<ReplyError> for Problem {
    fn from(error: ReplyError) -> Self {
        let (status, name) = match &error {
            ReplyError::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "too-large"),
            ReplyError::Closed(_) => (StatusCode::SERVICE_UNAVAILABLE, "closed"),
            _ => (StatusCode::NOT_FOUND, "gone"),
        };
        Problem::new(status, name, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_on_roles_is_not_the_fault_of_the_request_and_names_the_old_node() {
        let node = rolecast::NodeId::from_bytes([1; 32]);
        let problem = Problem::from(NotSent::OldHolder { node, max: 4_096 });
        assert_eq!(
            (problem.status.as_u16(), problem.name),
            (503, "too-many-roles")
        );
        assert!(problem.detail.contains(&node.to_string()));
    }
}
