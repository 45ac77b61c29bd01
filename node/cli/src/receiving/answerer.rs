//! How requests are answered: with a fixed text, or by a command.

use std::sync::Arc;

use rolecast::{Bytes, Headers};
use rolecast_host::guardian::Leftovers;
use tokio::sync::Semaphore;

use crate::children::shell::{Filter, FilterError};
use crate::receiving::arrivals::Request;
use crate::terminal::output::Output;

/// Answers requests.
pub(crate) struct Answerer {
    source: AnswerSource,
    /// The headers of every reply.
    headers: Headers,
    output: Output,
}

/// Where the answer comes from.
#[derive(Clone)]
enum AnswerSource {
    /// Always this text.
    Text(Bytes),
    /// What this command line makes of the request.
    Command(Arc<CommandLine>),
}

/// A command line for `sh -c`.
struct CommandLine {
    line: String,
    at_once: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

impl Answerer {
    /// Answers with a text.
    pub(crate) fn text(text: String, output: &Output) -> Self {
        Answerer::new(AnswerSource::Text(text.into()), output)
    }

    /// Answers with what a command line writes when the request is its input.
    pub(crate) fn command(line: String, output: &Output) -> Self {
        let command = CommandLine {
            line,
            at_once: Arc::new(Semaphore::new(COMMANDS_MAX)),
            waiting: Arc::new(Semaphore::new(WAITING_KB_MAX as usize)),
        };
        Answerer::new(AnswerSource::Command(Arc::new(command)), output)
    }

    fn new(source: AnswerSource, output: &Output) -> Self {
        Answerer {
            source,
            headers: Headers::new(),
            output: output.clone(),
        }
    }

    /// Gives every reply these headers.
    pub(crate) fn with_headers(self, headers: Headers) -> Self {
        Answerer { headers, ..self }
    }

    /// Answers one request; waits while far too many wait for a command to end.
    pub(crate) async fn answer(&self, request: Request) {
        match &self.source {
            AnswerSource::Text(text) => {
                // The caller may be gone, and then needs no answer.
                let _ = request
                    .responder
                    .reply(text.clone())
                    .headers(&self.headers)
                    .await;
            }
            AnswerSource::Command(command) => {
                let kilobytes = u32::try_from(request.payload.len() >> 10).unwrap_or(u32::MAX);
                let room = (kilobytes + REQUEST_KB_MIN).min(WAITING_KB_MAX);
                let waiting = Arc::clone(&command.waiting);
                let Ok(room) = waiting.acquire_many_owned(room).await else {
                    return;
                };
                let command = Arc::clone(command);
                let output = self.output.clone();
                let headers = self.headers.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        Ok(_turn) = command.at_once.acquire() => {
                            command.answer(request, &headers, &output).await;
                        }
                        () = request.responder.cancelled() => {}
                    }
                    drop(room);
                });
            }
        }
    }
}

impl CommandLine {
    /// Runs the command for one request; refuses the request if the command fails, and ends the command with all that it started if the caller stops waiting.
    async fn answer(&self, request: Request, reply_headers: &Headers, output: &Output) {
        let Request {
            role,
            fence,
            origin,
            payload,
            headers,
            responder,
        } = request;
        let filter = Filter {
            line: &self.line,
            variables: &[
                ("ROLECAST_ROLE", Some(role.to_string())),
                ("ROLECAST_ORIGIN", Some(origin.to_hex())),
                ("ROLECAST_FENCE", fence.map(|fence| fence.to_string())),
            ],
            headers: &headers,
            leftovers: Leftovers::Stay,
            errors: None,
        };
        match filter.run(&mut &payload[..], responder.cancelled()).await {
            Err(FilterError::Cancelled) => {}
            Ok(reply) => {
                if let Err(error) = responder.reply(reply).headers(reply_headers).await {
                    output.warn(format!("the reply to {origin} was not sent: {error}"));
                }
            }
            Err(problem) => output.warn(format!(
                "the request of {origin} was refused, because the command {problem}"
            )),
        }
    }
}

/// So many commands run at once at most.
const COMMANDS_MAX: usize = 16;
/// So many kilobytes of requests wait for a command or have one, while whatever else comes is shown.
const WAITING_KB_MAX: u32 = 65_536;
/// A small request counts as so many.
const REQUEST_KB_MIN: u32 = 64;
