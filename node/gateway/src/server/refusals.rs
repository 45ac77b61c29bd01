//! Tells the clients beyond a limit that the node is busy, and holds few descriptors for that.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::listening;
use super::tls::Tls;
use crate::http::problem::Problem;

/// How long a refused client has to read the response.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How many refused connections stay open at once, and how much longer the oldest one stays when another arrives.
const REFUSALS_MAX: usize = 16;
const CROWDED_REFUSAL_TIMEOUT: Duration = Duration::from_millis(1);

/// The connections that are being refused, oldest first. Each holds a descriptor until its client has read the response.
#[derive(Default)]
pub(super) struct Refusals(VecDeque<JoinHandle<()>>);

impl Refusals {
    /// Refuses a connection. At the limit, it first closes the oldest one.
    pub(super) async fn add(&mut self, stream: TcpStream, tls: Option<Tls>, problem: Problem) {
        self.0.retain(|refusal| !refusal.is_finished());
        if self.0.len() >= REFUSALS_MAX
            && let Some(mut oldest) = self.0.pop_front()
            && timeout(CROWDED_REFUSAL_TIMEOUT, &mut oldest).await.is_err()
        {
            oldest.abort();
            // Its descriptor is free once the task has ended.
            let _ = oldest.await;
        }
        self.0.push_back(tokio::spawn(refuse(stream, tls, problem)));
    }
}

/// Responds with 503 to a connection beyond the limit.
pub(super) async fn refuse(stream: TcpStream, tls: Option<Tls>, problem: Problem) {
    let responding = async {
        match tls {
            Some(tls) => {
                let client = listening::unmapped(stream.peer_addr()?);
                respond_busy(tls.accept(stream, client).await?, &problem).await
            }
            None => respond_busy(stream, &problem).await,
        }
    };
    // The client may not read it.
    let _ = timeout(REFUSAL_TIMEOUT, responding).await;
}

async fn respond_busy(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    problem: &Problem,
) -> io::Result<u64> {
    let body = problem.body();
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\nContent-Length: {}\r\nRetry-After: 1\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Unread input would reset the connection before the client has read the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn idle_clients_that_are_refused_hold_few_descriptors_and_get_their_response() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut refusals = Refusals::default();
        let mut clients = Vec::new();
        for _ in 0..4 * REFUSALS_MAX {
            clients.push(TcpStream::connect(address).await.unwrap());
            let stream = listener.accept().await.unwrap().0;
            refusals
                .add(stream, None, Problem::too_many_connections())
                .await;
            let tasks = tokio::runtime::Handle::current()
                .metrics()
                .num_alive_tasks();
            assert!(tasks <= REFUSALS_MAX, "{tasks} connections are open");
        }
        for mut client in clients {
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 503"), "{response:?}");
        }
    }
}
