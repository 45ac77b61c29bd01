//! Errors as `application/problem+json` (RFC 9457), which say whether anything may have arrived.

use hyper::header::{
    ACCEPT_ENCODING, ALLOW, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER,
    WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};
use rolecast::{
    JobError, JobPhase, KeptError, NotSent, OwnersError, ReadmitError, RecoverError, Refusal,
    RegisterError, ReplyError, ResizeError, SendError, Unknown, VisitorTokenError,
};
use schemars::JsonSchema;
use serde::Serialize;

use crate::describe;
use crate::describe::values::Hex;
use crate::http::body::{Body, full};

/// The error of a streamed part that would have to be read a second time.
pub(crate) const PART_NOT_KEPT: std::io::ErrorKind = std::io::ErrorKind::NotSeekable;

/// An error response.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    /// Its stable name for programs, such as `no-holder`.
    name: &'static str,
    detail: String,
    may_have_arrived: bool,
    header: Option<Box<(HeaderName, HeaderValue)>>,
    job: Option<Box<JobDetails>>,
}

/// Why a request failed (RFC 9457).
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(crate) struct ProblemObject {
    /// The kind of error, as an identifier that programs can compare.
    #[schemars(pattern("^urn:rolecast:[a-z-]+$"))]
    r#type: String,
    /// A short description of the error's `type`, for people.
    title: String,
    /// The HTTP status.
    status: u16,
    /// What exactly went wrong.
    pub(crate) detail: String,
    /// If false, nothing reached a program, and trying again is safe.
    pub(crate) may_have_arrived: bool,
    #[serde(flatten)]
    job: JobDetails,
}

/// What a problem says about the job whose end it is.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub(crate) struct JobDetails {
    /// For a kept job that was stored: the job's ticket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ticket: Option<String>,
    /// For a kept job that was stored: whether a job with the same id had been stored before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) duplicate: Option<bool>,
    /// For a job that has ended: `done`, `failed`, `cancelled` or `expired`.
    #[serde(skip_serializing_if = "Option::is_none")]
    phase: Option<&'static str>,
    /// For a job that has `failed`: the number of attempts that were started.
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<u32>,
    /// For a job that has `failed`: the node of its last worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<Hex>,
    /// For a job that has `failed`: the error that the worker reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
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
            job: None,
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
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
    pub(crate) fn method(allowed: &str) -> Self {
        let detail = format!("this resource takes {allowed}");
        let allowed = HeaderValue::from_str(allowed).expect("methods are plain text");
        let header = (ALLOW, allowed);
        Problem {
            header: Some(Box::new(header)),
            ..Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method", detail)
        }
    }

    /// The token is missing or wrong.
    pub(crate) fn unauthorized() -> Self {
        Problem::bad_token(
            "this node requires the token of its --http-token-file: Authorization: Bearer TOKEN",
        )
    }

    pub(crate) fn too_many_connections() -> Self {
        Problem::busy("too many connections are open at once")
    }

    pub(crate) fn bad_token(detail: impl Into<String>) -> Self {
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

    pub(crate) fn in_phase(self, phase: JobPhase) -> Self {
        self.with(|job| job.phase = Some(phase.as_str()))
    }

    /// Says more about the job whose end it is.
    pub(crate) fn with(mut self, add: impl FnOnce(&mut JobDetails)) -> Self {
        add(self.job.get_or_insert_default());
        self
    }

    /// The body of the response.
    pub(crate) fn object(&self) -> ProblemObject {
        ProblemObject {
            r#type: format!("urn:rolecast:{}", self.name),
            title: title(self.name),
            status: self.status.as_u16(),
            detail: self.detail.clone(),
            may_have_arrived: self.may_have_arrived,
            job: self.job.as_deref().cloned().unwrap_or_default(),
        }
    }

    /// The problem as JSON text.
    pub(crate) fn body(&self) -> String {
        describe::value(&self.object()).to_string()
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
            NotSent::Forbidden(_) => (StatusCode::FORBIDDEN, "not-allowed"),
            NotSent::NoElectors => (StatusCode::SERVICE_UNAVAILABLE, "no-electors"),
            NotSent::Closed(_) => (StatusCode::SERVICE_UNAVAILABLE, "closed"),
            NotSent::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "too-large"),
            NotSent::TimedOut
            | NotSent::Full
            | NotSent::StuckHolder { .. }
            | NotSent::NoLink
            | NotSent::ElectorsFull
            | NotSent::TooManyCalls { .. } => (StatusCode::SERVICE_UNAVAILABLE, "busy"),
            _ => (StatusCode::BAD_REQUEST, "malformed"),
        };
        // This error is frequent, and a search of the members for each would cost too much.
        let hint = match error {
            NotSent::NoHolder { .. } => "; workers and consumers get only jobs and kept messages",
            _ => "",
        };
        Problem::new(status, name, format!("{error}{hint}"))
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
        let mut job = None;
        let (status, name) = match error {
            JobError::NotSent(error) => return error.into(),
            JobError::Failed {
                worker,
                attempts,
                ref reason,
            } => {
                job = Some(Box::new(JobDetails {
                    node: Some(Hex(worker)),
                    attempts: Some(attempts),
                    reason: Some(reason.clone()),
                    ..JobDetails::default()
                }));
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
            job,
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
            KeptError::Limit { .. } => (StatusCode::INSUFFICIENT_STORAGE, "limit"),
            KeptError::Unknown { .. } => (StatusCode::GATEWAY_TIMEOUT, "no-answer"),
            KeptError::Expired => (StatusCode::GATEWAY_TIMEOUT, "expired"),
            KeptError::Purged | KeptError::Forgotten => (StatusCode::NOT_FOUND, "gone"),
            KeptError::Dead { .. } => (StatusCode::BAD_GATEWAY, "failed"),
            KeptError::ResultDropped => (StatusCode::BAD_GATEWAY, "result-dropped"),
            KeptError::NoSchedule { .. } => (StatusCode::NOT_FOUND, "no-schedule"),
            KeptError::ForeignSchedule { .. } => (StatusCode::FORBIDDEN, "not-allowed"),
            KeptError::Overlap { .. } => (StatusCode::CONFLICT, "overlap"),
            _ => (StatusCode::BAD_GATEWAY, "unknown"),
        };
        let problem =
            Problem::new(status, name, error.to_string()).may_have_arrived(error.may_be_stored());
        match error {
            KeptError::Dead { attempts, reason } => {
                problem.in_phase(JobPhase::Failed).with(|job| {
                    job.attempts = Some(attempts);
                    job.reason = Some(reason);
                })
            }
            KeptError::Expired => problem.in_phase(JobPhase::Expired),
            KeptError::Purged => problem.in_phase(JobPhase::Cancelled),
            KeptError::ResultDropped => problem.in_phase(JobPhase::Done),
            _ => problem,
        }
    }
}

impl From<VisitorTokenError> for Problem {
    fn from(error: VisitorTokenError) -> Self {
        let detail = error.to_string();
        match error {
            VisitorTokenError::Malformed(_) => Problem::malformed(detail),
            VisitorTokenError::Expired | VisitorTokenError::NotTrusted => {
                Problem::bad_token(detail)
            }
            _ => Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail),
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
            RegisterError::Record(_)
            | RegisterError::TooManyClaims
            | RegisterError::TooManyClaimants
            | RegisterError::TooManyInMesh => (StatusCode::SERVICE_UNAVAILABLE, "too-many-roles"),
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

impl From<ResizeError> for Problem {
    fn from(error: ResizeError) -> Self {
        let (status, name) = match error {
            ResizeError::Invalid { .. } => return Problem::malformed(error.to_string()),
            ResizeError::Incomplete { .. } => {
                (StatusCode::SERVICE_UNAVAILABLE, "resize-incomplete")
            }
            _ => (StatusCode::CONFLICT, "not-resized"),
        };
        Problem::new(status, name, error.to_string())
    }
}

impl From<ReadmitError> for Problem {
    fn from(error: ReadmitError) -> Self {
        match error {
            ReadmitError::Kept(error) => error.into(),
            _ => Problem::new(StatusCode::CONFLICT, "not-readmitted", error.to_string()),
        }
    }
}

impl From<rolecast::RevokeError> for Problem {
    fn from(error: rolecast::RevokeError) -> Self {
        match error {
            rolecast::RevokeError::Forbidden => {
                Problem::new(StatusCode::FORBIDDEN, "not-allowed", error.to_string())
            }
            rolecast::RevokeError::NotStored => {
                Problem::new(StatusCode::CONFLICT, "not-stored", error.to_string())
                    .may_have_arrived(true)
            }
            _ => Problem::busy(error.to_string()),
        }
    }
}

impl From<ReplyError> for Problem {
    fn from(error: ReplyError) -> Self {
        let (status, name) = match &error {
            ReplyError::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "too-large"),
            ReplyError::Closed(_) | ReplyError::NotStored => {
                (StatusCode::SERVICE_UNAVAILABLE, "closed")
            }
            _ => (StatusCode::NOT_FOUND, "gone"),
        };
        Problem::new(status, name, error.to_string())
    }
}
