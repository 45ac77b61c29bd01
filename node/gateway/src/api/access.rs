//! What a token with limited rights may ask for.

use hyper::StatusCode;

use super::Call;
use super::route::Need;
use crate::auth::rights::Token;
use crate::http::problem::Problem;

impl Token {
    /// Refuses a request that this token does not allow.
    pub(crate) fn authorize(&self, call: &Call<'_>) -> Result<(), Problem> {
        let name = &self.name;
        let refused = |detail| Err(Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail));
        // Rights name roles, and a service with the name of a role is something else.
        let need = if call.query.flag("service")? {
            Need::Operator
        } else {
            call.route.need
        };
        let (right, role) = match need {
            Need::NoToken | Need::Nothing => return Ok(()),
            Need::Right(right) => (right, &*call.names[0]),
            Need::Ticket(right) => match call.names[0].rsplit_once('@') {
                Some((queue, _)) => (right, queue),
                None => return Ok(()),
            },
            Need::Operator => {
                return refused(format!(
                    "the token {name} does not allow that: it needs the token of `http-token-file`"
                ));
            }
        };
        if self.rights.allow(right, role) {
            return Ok(());
        }
        refused(format!(
            "the token {name} lacks the right to {right} {role:.128}, and may {right} {}",
            self.rights.list(right)
        ))
    }
}
