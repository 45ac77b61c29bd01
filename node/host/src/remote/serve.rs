//! The daemon's side of requests from other machines: it checks orders, receives their files, and hands them to the daemon's task.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use ring::rand::{SecureRandom as _, SystemRandom};
use rolecast::{Bytes, InboxItem, Node, NodeId, Responder};
use tokio::fs::{self, File};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{mpsc, oneshot, watch};

use super::{FileHeader, HOST_ROLE, OTHER_VERSION, Order, RemoteRequest, RemoteResponse};
use crate::background::detach;
use crate::control::{Action, Request};
use crate::daemon::Input;
use crate::operator::Operator;

/// The state of the task that holds [`HOST_ROLE`].
pub(crate) struct Server {
    node: Node,
    operators: watch::Receiver<Vec<Operator>>,
    inputs: mpsc::Sender<Input>,
    /// Where files are received.
    directory: PathBuf,
    challenge: Option<(String, Instant)>,
    /// The files that are being received, by their senders. Only an operator's order begins one.
    uploads: BTreeMap<NodeId, Upload>,
    uploads_begun: u64,
}

/// A request that waits for its turn.
struct Received {
    from: NodeId,
    payload: Bytes,
    responder: Responder,
}

struct Upload {
    /// The order, without the files whose upload has begun.
    order: Order,
    header: FileHeader,
    file: File,
    /// Those files, this one last.
    paths: Vec<TempFile>,
    digest: Context,
    bytes: u64,
    last_piece_at: Instant,
}

/// A file in a directory of its own, which is removed on drop.
struct TempFile(PathBuf);

/// How an accepted request is answered.
enum Outcome {
    Respond(RemoteResponse),
    /// The daemon's task answers.
    Forward(Request, Vec<TempFile>),
}

impl Server {
    pub(crate) fn new(
        node: Node,
        operators: watch::Receiver<Vec<Operator>>,
        inputs: mpsc::Sender<Input>,
        programs_directory: &Path,
    ) -> Self {
        Server {
            node,
            operators,
            inputs,
            directory: programs_directory.join(".uploads"),
            challenge: None,
            uploads: BTreeMap::new(),
            uploads_begun: 0,
        }
    }

    /// Answers until the node is closed. Orders take turns, and may wait for the disk; a request for the programs does neither.
    pub(crate) async fn run(self) {
        let Ok(mut inbox) = self.node.register(HOST_ROLE).await else {
            return;
        };
        let inputs = self.inputs.clone();
        let (orders, queue) = mpsc::channel(WAITING_MAX);
        let sorting = async move {
            while let Some(item) = inbox.next().await {
                let InboxItem::Message(message) = item else {
                    continue;
                };
                let from = message.origin();
                let (payload, Some(responder)) = message.into_parts() else {
                    continue;
                };
                if let Ok((RemoteRequest::Programs, _)) = parse(&payload) {
                    forward(&inputs, Request::Programs, Vec::new(), responder).await;
                } else if let Ok(turn) = orders.try_reserve() {
                    turn.send(Received {
                        from,
                        payload,
                        responder,
                    });
                } else {
                    let why = "too many orders wait at the daemon: check its disk, and try again";
                    respond(responder, &Err(why.to_owned()));
                }
            }
        };
        tokio::join!(sorting, self.take_orders(queue));
    }

    async fn take_orders(mut self, mut queue: mpsc::Receiver<Received>) {
        // An earlier daemon may have left files.
        let _ = fs::remove_dir_all(&self.directory).await;
        while let Some(Received {
            from,
            payload,
            responder,
        }) = queue.recv().await
        {
            self.uploads
                .retain(|_, upload| upload.last_piece_at.elapsed() < EXPIRY);
            match self.handle(from, &payload).await {
                Ok(Outcome::Forward(request, file)) => {
                    forward(&self.inputs, request, file, responder).await;
                }
                Ok(Outcome::Respond(response)) => respond(responder, &Ok(response)),
                Err(why) => respond(responder, &Err(why)),
            }
        }
    }

    async fn handle(&mut self, from: NodeId, payload: &[u8]) -> Result<Outcome, String> {
        let (request, rest) = parse(payload)?;
        match request {
            RemoteRequest::Programs => Ok(Outcome::Forward(Request::Programs, Vec::new())),
            RemoteRequest::Challenge => Ok(Outcome::Respond(RemoteResponse::Challenge(
                self.challenge()?,
            ))),
            RemoteRequest::Order {
                order,
                operator,
                signature,
            } => {
                let parsed: Order = serde_json::from_str(&order).map_err(|_| OTHER_VERSION)?;
                let verified = self.verify(&order, &operator, &signature);
                if verified.is_ok() && parsed.challenge != self.challenge()? {
                    let why = Err("the order has been used before, or is too old".to_owned());
                    self.report(from, &parsed.request, &why).await;
                    return Ok(Outcome::Respond(RemoteResponse::Stale));
                }
                self.report(from, &parsed.request, &verified).await;
                verified?;
                // A challenge serves one order, so that a signed order cannot be replayed.
                self.challenge = None;
                let request = parsed.request.clone();
                let begun = self.begin_upload(from, parsed, Vec::new()).await;
                self.report_failure(from, Some(request), begun).await
            }
            RemoteRequest::Piece => {
                let request = self
                    .uploads
                    .get(&from)
                    .map(|upload| upload.order.request.clone());
                let taken = self.receive_piece(from, rest).await;
                self.report_failure(from, request, taken).await
            }
        }
    }

    /// Logs the failure if the upload of an order's file is refused.
    async fn report_failure(
        &self,
        from: NodeId,
        request: Option<Request>,
        outcome: Result<Outcome, String>,
    ) -> Result<Outcome, String> {
        if let (Some(request), Err(why)) = (request, &outcome) {
            self.report(from, &request, &Err(why.clone())).await;
        }
        outcome
    }

    fn challenge(&mut self) -> Result<String, String> {
        self.challenge
            .take_if(|(_, since)| since.elapsed() > EXPIRY);
        let mut random = [0; 16];
        SystemRandom::new()
            .fill(&mut random)
            .map_err(|_| "the system has no randomness")?;
        let fresh = || {
            (
                self.node.id().to_hex() + &HEXLOWER.encode(&random),
                Instant::now(),
            )
        };
        Ok(self.challenge.get_or_insert_with(fresh).0.clone())
    }

    /// The operator who has signed an order, or why it is refused.
    fn verify(&self, order: &str, operator: &str, signature: &str) -> Result<Operator, String> {
        let operators = self.operators.borrow();
        match operator.parse::<Operator>() {
            _ if operators.is_empty() => Err(
                "the daemon's configuration has no `operators`, so its programs are changed on its own machine only".to_owned(),
            ),
            Err(_) => Err(
                "the order is not signed: make a key with `rolecast operator new`, or name one with --operator-key".to_owned(),
            ),
            Ok(operator) if !operators.contains(&operator) => Err(format!(
                "the key {operator} is not among the `operators` of the daemon's configuration"
            )),
            Ok(operator) if !operator.has_signed(order, signature) => {
                Err(format!("the signature is not that of the key {operator}"))
            }
            Ok(operator) => Ok(operator),
        }
    }

    /// Logs who has asked for what.
    async fn report(&self, from: NodeId, request: &Request, verified: &Result<Operator, String>) {
        let members = self.node.members().await;
        let member = members.iter().find(|member| member.id == from);
        let at = member.map(|member| format!(" at {}", member.addr));
        let who = format!(
            "the node {from}{} asked to {request}",
            at.unwrap_or_default()
        );
        let input = match verified {
            Ok(operator) => Input::Ordered(format!("{who}, signed by the operator {operator}")),
            Err(why) => Input::Refused(format!("{who}, and was refused: {why}")),
        };
        let _ = self.inputs.send(input).await;
    }

    /// Begins to receive the next file of an order, if there is one.
    async fn begin_upload(
        &mut self,
        from: NodeId,
        mut order: Order,
        mut paths: Vec<TempFile>,
    ) -> Result<Outcome, String> {
        let is_archive = order.file.is_none();
        let Some(header) = order.file.take().or_else(|| order.archive.take()) else {
            return Ok(Outcome::Forward(order.request, paths));
        };
        if header.bytes > FILE_BYTES_MAX {
            return Err(format!(
                "a file, or a directory, has at most {} GiB",
                FILE_BYTES_MAX >> 30
            ));
        }
        self.uploads_begun += 1;
        let directory = self.directory.join(self.uploads_begun.to_string());
        // Only the last component counts, so that no name leads out of the directory.
        let name = Path::new(&header.name).file_name();
        let path = TempFile(directory.join(name.unwrap_or("program".as_ref())));
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .await
            .map_err(write_failed)?;
        let file = File::create(&path.0).await.map_err(write_failed)?;
        // The mask removes the set-user-id and set-group-id bits, and the daemon can always read the file.
        let mode = header.mode & 0o777 | 0o600;
        file.set_permissions(Permissions::from_mode(mode))
            .await
            .map_err(write_failed)?;
        match &mut order.request {
            Request::Change(_, Action::DeployCopy { data, .. }) if is_archive => {
                data.clone_from(&path.0);
            }
            Request::Change(_, Action::Deploy { file, .. } | Action::DeployCopy { file, .. }) => {
                *file = Some(path.0.clone());
            }
            _ => {}
        }
        paths.push(path);
        let upload = Upload {
            order,
            header,
            file,
            paths,
            digest: Context::new(&SHA256),
            bytes: 0,
            last_piece_at: Instant::now(),
        };
        self.uploads.insert(from, upload);
        Ok(Outcome::Respond(RemoteResponse::More))
    }

    async fn receive_piece(&mut self, from: NodeId, piece: &[u8]) -> Result<Outcome, String> {
        // The upload is put back only if more is expected, so any error discards it with its files.
        let upload = self.uploads.remove(&from);
        let mut upload = upload.ok_or("the daemon expects no file from this node")?;
        upload.bytes += piece.len() as u64;
        if upload.bytes > upload.header.bytes {
            return Err(NOT_AS_SIGNED.to_owned());
        }
        // An empty piece marks the end of the file.
        if !piece.is_empty() {
            upload.file.write_all(piece).await.map_err(write_failed)?;
            upload.digest.update(piece);
            upload.last_piece_at = Instant::now();
            self.uploads.insert(from, upload);
            return Ok(Outcome::Respond(RemoteResponse::More));
        }
        if HEXLOWER.encode(upload.digest.finish().as_ref()) != upload.header.sha256 {
            return Err(NOT_AS_SIGNED.to_owned());
        }
        // Tokio writes in the background, and only this waits for the last piece and reports its error.
        upload.file.flush().await.map_err(write_failed)?;
        self.begin_upload(from, upload.order, upload.paths).await
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let file = std::mem::take(&mut self.0);
        // The next daemon removes what stays.
        detach(move || drop(file.parent().map(std::fs::remove_dir_all)));
    }
}

/// Splits a payload into its request and what follows that.
fn parse(payload: &[u8]) -> Result<(RemoteRequest, &[u8]), &'static str> {
    let line = payload
        .iter()
        .take(LINE_BYTES_MAX)
        .position(|byte| *byte == b'\n');
    let (line, rest) = payload.split_at(line.ok_or(OTHER_VERSION)? + 1);
    Ok((
        serde_json::from_slice(line).map_err(|_| OTHER_VERSION)?,
        rest,
    ))
}

/// Has the daemon's task answer a request.
async fn forward(
    inputs: &mpsc::Sender<Input>,
    request: Request,
    files: Vec<TempFile>,
    responder: Responder,
) {
    let (reply, response) = oneshot::channel();
    let _ = inputs.send(Input::Request(request, reply)).await;
    tokio::spawn(async move {
        let response = response.await;
        // The files have to stay until the daemon has copied them into its store.
        drop(files);
        let response = response.unwrap_or_else(|_| Err("the daemon has ended".to_owned()));
        respond(responder, &response.map(RemoteResponse::Programs));
    });
}

fn respond(responder: Responder, response: &Result<RemoteResponse, String>) {
    let json = serde_json::to_vec(response).expect("an answer's maps have string keys");
    // A change goes on if its command is interrupted.
    let _ = responder.send_reply(json);
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn write_failed(error: io::Error) -> String {
    format!("the daemon cannot write the file: {error}")
}

const NOT_AS_SIGNED: &str =
    "the file is not the one that was signed: has it changed while it was sent?";
/// A challenge expires after this time, and so does a stalled upload.
const EXPIRY: Duration = Duration::from_secs(60);
/// How many requests may wait for their turn. A command has one at a time.
const WAITING_MAX: usize = 64;
const LINE_BYTES_MAX: usize = 16 << 10;
const FILE_BYTES_MAX: u64 = 4 << 30;

#[cfg(test)]
mod tests {
    use rolecast::MeshSecret;

    use super::*;
    use crate::operator::OperatorKey;

    async fn server(key: &OperatorKey, directory: &Path) -> Server {
        let node = Node::builder()
            .secret(MeshSecret::generate())
            .listen("127.0.0.1:0");
        let (_, operators) = watch::channel(vec![key.operator()]);
        Server::new(
            node.start().await.unwrap(),
            operators,
            mpsc::channel(1).0,
            directory,
        )
    }

    fn signed(server: &mut Server, key: &OperatorKey, file: Option<FileHeader>) -> Vec<u8> {
        let action = Action::Deploy {
            file: None,
            data: None,
        };
        let request = Request::Change("db".to_owned(), action);
        let order = Order {
            challenge: server.challenge().unwrap(),
            request,
            file,
            archive: None,
        };
        let order = serde_json::to_string(&order).unwrap();
        let operator = key.operator().to_string();
        let signature = key.sign(&order);
        line(
            &RemoteRequest::Order {
                order,
                operator,
                signature,
            },
            b"",
        )
    }

    fn line(request: &RemoteRequest, rest: &[u8]) -> Vec<u8> {
        [&serde_json::to_vec(request).unwrap(), &b"\n"[..], rest].concat()
    }

    #[tokio::test]
    async fn an_order_counts_once_and_only_as_it_was_signed() {
        let key = OperatorKey::generate();
        let directory = tempfile::tempdir().unwrap();
        let mut server = server(&key, directory.path()).await;
        let from = server.node.id();
        let order = signed(&mut server, &key, None);
        let altered = String::from_utf8(order.clone())
            .unwrap()
            .replace(r#"\"db\""#, r#"\"web\""#);
        let refusal = server.handle(from, altered.as_bytes()).await.err().unwrap();
        assert!(refusal.contains("signature"), "{refusal}");
        assert!(matches!(
            server.handle(from, &order).await,
            Ok(Outcome::Forward(..))
        ));
        assert!(matches!(
            server.handle(from, &order).await,
            Ok(Outcome::Respond(RemoteResponse::Stale))
        ));
    }

    #[tokio::test]
    async fn a_file_counts_only_with_the_digest_that_was_signed() {
        let key = OperatorKey::generate();
        let directory = tempfile::tempdir().unwrap();
        let mut server = server(&key, directory.path()).await;
        let from = server.node.id();
        for (sent, is_taken) in [(b"evil", false), (b"good", true)] {
            let sha256 = HEXLOWER.encode(ring::digest::digest(&SHA256, b"good").as_ref());
            let file = FileHeader {
                name: "../../db".to_owned(),
                bytes: 4,
                sha256,
                mode: 0o755,
            };
            let order = signed(&mut server, &key, Some(file));
            assert!(server.handle(from, &order).await.is_ok());
            assert!(
                server
                    .handle(from, &line(&RemoteRequest::Piece, sent))
                    .await
                    .is_ok()
            );
            match server.handle(from, &line(&RemoteRequest::Piece, b"")).await {
                Ok(Outcome::Forward(_, files)) => {
                    assert!(is_taken);
                    assert_eq!(files[0].0, directory.path().join(".uploads/2/db"));
                }
                other => assert_eq!(
                    (other.err().as_deref(), is_taken),
                    (Some(NOT_AS_SIGNED), false)
                ),
            }
        }
    }
}
