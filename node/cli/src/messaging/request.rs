//! `rolecast request`: a request to one holder of a role, or to all.

use std::fmt;
use std::future::IntoFuture as _;
use std::io::Read as _;
use std::time::{Duration, Instant};

use clap::Args;
use rolecast::internal::{RequestAllExt as _, RequestExt as _, Timeout};
use rolecast::{
    Answer, Bytes, Channel, DEFAULT_TIMEOUT, Headers, Limits, NoAnswer, Node, NodeId, Refusal,
    RoleName, SendError, Unknown,
};
use rolecast_gateway::describe::{self, add_payload};
use serde_json::json;

use crate::mesh::address::{Address, PlaceOptions};
use crate::mesh::obstacles::refusal;
use crate::mesh::session::{OnInterrupt, interrupted, with_node};
use crate::mesh::view::{View, find_holders};
use crate::receiving::subscriptions::warn_of_foreign_wildcard;
use crate::sending::messages::send_problem;
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::{parse_duration, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::headers::{self, HeaderOptions};
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::lines::unreadable_input;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, NAME};

/// What `rolecast request` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RequestArgs {
    /// The role to send the request to
    role: String,
    /// The request [default: all of stdin]
    message: Option<String>,
    /// How long to wait for the reply [default: 30s, plus the time that a long request or reply travels]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Send the request to every holder instead of any one
    #[arg(long)]
    all: bool,
    /// How long to wait for a holder of the role
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    headers: HeaderOptions,
    #[command(flatten)]
    place: PlaceOptions,
    #[command(flatten)]
    node: NodeOptions,
}

/// Asks, and shows the answers.
pub(crate) fn run(args: RequestArgs, output: &Output) -> Result<(), Failure> {
    let address = Address::parse(&args.role, args.place)?;
    warn_of_foreign_wildcard(&args.role, output);
    if address.has_preference() && args.all {
        return Err(Failure::usage(
            "--prefer-site chooses one holder of several, and --all asks every one",
        ));
    }
    if !args.all {
        address.check_one_of_several()?;
    }
    let headers = args.headers.parse()?;
    let settings = args.node.settings(Part::Visitor("request"), output)?;
    let seeds = settings.seeds.clone();
    let payload = match args.message {
        Some(message) => message.into(),
        None => read_payload()?,
    };
    with_node(
        settings,
        OnInterrupt::Reported,
        output,
        async |node, interrupt| {
            let channel = address.channel(node);
            let mut pending = PendingRequest {
                address: &address,
                role: channel.role().expect("`Address` checks its name").clone(),
                channel,
                payload,
                headers,
                timeout: Timeout::new(args.timeout, DEFAULT_TIMEOUT),
                start: Instant::now(),
                own: node.id(),
                output,
                interrupt,
            };
            let found = tokio::select! {
                biased;
                found = find_answerer(node, &address, &seeds, args.wait) => found,
                refusal = refusal(node, seeds.len()) => Err(refusal),
                () = pending.interrupt.wait() => Err(interrupted()),
            };
            if let Err(no_match) = found {
                pending.show_no_reply(None, &no_match, false)?;
                return Err(no_match);
            }
            pending.start = Instant::now();
            if args.all {
                pending.ask_all().await
            } else {
                pending.ask_one().await
            }
        },
    )
}

/// Waits for a holder that takes requests, or for a daemon that would start one.
async fn find_answerer(
    node: &Node,
    address: &Address,
    seeds: &[String],
    wait: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    let members = find_holders(&mut View::of(node), address, seeds, wait).await?;
    if members.iter().any(|member| address.is_started_by(member)) {
        return Ok(());
    }
    let channel = address.channel(node);
    let answerers = channel.wait_for_holders(1).without_subscribers();
    let found = answerers
        .timeout(wait.saturating_sub(began.elapsed()))
        .await;
    found.map(drop).map_err(|error| match address.listener() {
        Some(listener) => Failure::failed(format!("not sent: the holders only watch, and take no requests; a holder answers with `{listener} --reply TEXT` or in its program")),
        None => Failure::failed(format!("not sent: {error}")),
    })
}

/// Reads the whole standard input, before any node in the mesh waits for it.
fn read_payload() -> Result<Bytes, Failure> {
    let bytes_max = Limits::default().payload_bytes_max;
    let mut payload = Vec::new();
    let stdin = std::io::stdin().lock();
    let read = stdin
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut payload)
        .map_err(|error| unreadable_input(&error))?;
    if read > bytes_max {
        return Err(Failure::usage(format!(
            "the request on the standard input has more than {} bytes, which is the most that one can have",
            human::count(bytes_max as u64)
        )));
    }
    Ok(payload.into())
}

struct PendingRequest<'a> {
    address: &'a Address,
    channel: Channel,
    role: RoleName,
    payload: Bytes,
    headers: Headers,
    timeout: Timeout,
    start: Instant,
    /// This command's node, which holds the role of everyone too.
    own: NodeId,
    output: &'a Output,
    interrupt: Interrupt,
}

impl PendingRequest<'_> {
    async fn ask_one(mut self) -> Result<(), Failure> {
        let request = self
            .channel
            .request(self.payload.clone())
            .headers(&self.headers);
        let answer = tokio::select! {
            biased;
            answer = request.within(self.timeout).into_future() => answer,
            () = self.interrupt.wait() => return Err(self.left()?),
        };
        match answer {
            Ok(reply) => self.show_reply(reply.node, &reply.payload, reply.headers()),
            Err(error) => Err(self.failure(&error)?),
        }
    }

    /// The command stops waiting for an answer, though the request may have been delivered.
    fn left(&self) -> Result<Failure, Failure> {
        let failure = Failure::failed(
            "interrupted before an answer came: the holder may have acted on the request",
        );
        self.show_no_reply(None, &failure, true)?;
        Ok(failure)
    }

    /// Why there is no answer at all, shown as an object too where JSON is wanted.
    fn failure(&self, error: &SendError) -> Result<Failure, Failure> {
        let failure = Failure::failed(self.problem(error));
        let refuser = match error {
            SendError::Refused { node, .. } => Some(*node),
            _ => None,
        };
        self.show_no_reply(refuser, &failure, error.may_have_arrived())?;
        Ok(failure)
    }

    /// Reports in JSON that no node answered, or not this node; people see it as an error or as a line of the table.
    fn show_no_reply(
        &self,
        node: Option<NodeId>,
        why: &dyn fmt::Display,
        may_have_arrived: bool,
    ) -> Result<(), Failure> {
        if !self.output.is_json() {
            return Ok(());
        }
        self.output.object(&json!({
            "event": "no-reply", "role": self.role.as_str(), "node": node.map(|node| node.to_hex()),
            "why": why.to_string(), "may_have_arrived": may_have_arrived, "ms": self.ms(),
        }))
    }

    fn ms(&self) -> f64 {
        self.start.elapsed().as_secs_f64() * 1_000.0
    }

    fn problem(&self, error: &SendError) -> String {
        match error {
            SendError::Unknown(Unknown::TimedOut) => format!(
                "no answer came within {}, and the holder may have acted on the request; raise --timeout to wait longer",
                show_duration(self.timeout.duration())
            ),
            SendError::Refused { .. } => match self.address.listener() {
                Some(listener) => format!(
                    "{error}; a holder answers with `{listener} --reply TEXT` or in its program"
                ),
                None => error.to_string(),
            },
            error => send_problem(&self.role, error),
        }
    }

    /// Shows the answer alone on the standard output, so that a script can take it as it is.
    fn show_reply(&self, node: NodeId, reply: &Bytes, headers: &Headers) -> Result<(), Failure> {
        if self.output.is_json() {
            return self.show_reply_object(node, reply, headers);
        }
        let took = self.start.elapsed();
        if self.output.is_terminal() {
            self.output.line(human::payload(reply))?;
        } else {
            self.output.bytes(reply)?;
        }
        self.output.note(format_args!(
            "{DIM}from{DIM:#} {NAME}{node}{NAME:#} {}{DIM}in {}{DIM:#}",
            headers::to_text(headers),
            show_duration(took)
        ));
        Ok(())
    }

    fn show_reply_object(
        &self,
        node: NodeId,
        reply: &Bytes,
        headers: &Headers,
    ) -> Result<(), Failure> {
        let mut object = json!({
            "event": "reply", "role": self.role.as_str(), "node": node.to_hex(), "ms": self.ms(),
            "headers": describe::headers(headers),
        });
        add_payload(&mut object, reply);
        self.output.object(&object)
    }

    async fn ask_all(mut self) -> Result<(), Failure> {
        let request = self
            .channel
            .request_all(self.payload.clone())
            .headers(&self.headers);
        let mut answers = match request.within(self.timeout).await {
            Ok(answers) => answers,
            Err(error) => return Err(self.failure(&error)?),
        };
        let mut asked = 0;
        let mut answered = 0;
        loop {
            let answer = tokio::select! {
                biased;
                answer = answers.next() => answer,
                () = self.interrupt.wait() => {
                    return Err(match answered {
                        0 => self.left()?,
                        _ => Failure::failed(format!("interrupted after {answered} had answered")),
                    });
                }
            };
            let Some(answer) = answer else { break };
            if answer.node == self.own {
                continue;
            }
            asked += 1;
            answered += usize::from(answer.result.is_ok());
            self.show_answer(&answer)?;
        }
        if answered < asked {
            // Who refused or went down did not need all the time.
            let in_time = if self.start.elapsed() < self.timeout.duration() {
                String::new()
            } else {
                format!(" within {}", show_duration(self.timeout.duration()))
            };
            return Err(Failure::failed(format!(
                "{} of {} of {} did not answer{in_time}",
                asked - answered,
                human::number_of(asked, "holder"),
                self.role,
            )));
        }
        self.output.note(format_args!(
            "{DIM}{answered} of {} answered in {}{DIM:#}",
            human::number_of(asked, "holder"),
            show_duration(self.start.elapsed())
        ));
        Ok(())
    }

    fn show_answer(&self, answer: &Answer) -> Result<(), Failure> {
        let node = answer.node;
        let result = &answer.result;
        if self.output.is_json() {
            return match result {
                Ok(reply) => self.show_reply_object(node, reply, answer.headers()),
                Err(why) => {
                    let may_have_arrived = matches!(
                        why,
                        NoAnswer::Unknown(_) | NoAnswer::Refused(Refusal::Dropped)
                    );
                    self.show_no_reply(Some(node), why, may_have_arrived)
                }
            };
        }
        let took = show_duration(self.start.elapsed());
        match result {
            Ok(reply) => self.output.line(format_args!(
                "{NAME}{node}{NAME:#}  {DIM}{took:>8}{DIM:#}  {}{}",
                headers::to_text(answer.headers()),
                human::payload(reply)
            )),
            Err(why) => self.output.line(format_args!(
                "{NAME}{node}{NAME:#}  {DIM}{took:>8}{DIM:#}  {BAD}no answer:{BAD:#} {why}"
            )),
        }
    }
}

const EXAMPLES: &str = "Examples:
  # Ask any one holder, and write its reply to stdout
  rolecast request db:master 'read 17'
  # Send stdin unchanged as the request
  rolecast request thumbnails < photo.jpg > small.jpg
  # Add a header; the reply's headers go to stderr, or into the --json output
  rolecast request db:master 'read 17' --header trace-id=4bf9
  # Ask every holder, and report those that did not reply
  rolecast request workers 'status' --all --timeout 500ms
  # Ask a holder in the site ams if possible
  rolecast request cache 'get 17' --prefer-site ams
  # Ask every node of the service db
  rolecast request db 'status' --of-service --all

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

Exit code 1 means that a reply is missing. The error states whether the request may have arrived.";
