//! Resolves names to addresses, with the system's resolver on threads of this crate.
//!
//! The system's resolver cannot be interrupted, and may block for half a minute when a name server is silent.
//! A runtime waits for its blocking threads when it ends; nothing waits for these threads.
//!
//! Concurrent requests for one name share a lookup. There are at most [`THREADS_MAX`] threads, and further names are queued.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::{fmt, io, thread};

use tokio::sync::oneshot;

use crate::runtime::mutex::Mutex;

/// Looks names up; the one place at which this crate asks the system's resolver.
#[derive(Clone)]
pub(crate) struct Resolver {
    look_up: Arc<dyn Fn(String) -> LookUp + Send + Sync>,
}

/// A name being looked up.
pub(crate) type LookUp = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

impl Resolver {
    /// A resolver that uses this function.
    pub(crate) fn new(look_up: impl Fn(String) -> LookUp + Send + Sync + 'static) -> Self {
        Resolver {
            look_up: Arc::new(look_up),
        }
    }

    /// The system's resolver.
    pub(crate) fn system() -> Self {
        Resolver::new(|name| Box::pin(look_up(name)))
    }

    /// The addresses of a `HOST:PORT`, of which there may be none.
    ///
    /// IPv4 addresses come first, since a node listens at IPv4 by default.
    pub(crate) async fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(addr) = name.parse() {
            return Ok(vec![addr]);
        }
        let mut addrs = (self.look_up)(name.to_owned()).await?;
        addrs.truncate(ADDRS_PER_NAME_MAX);
        addrs.sort_by_key(SocketAddr::is_ipv6);
        Ok(addrs)
    }
}

impl Default for Resolver {
    fn default() -> Self {
        Resolver::system()
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

/// Whether a text has the form `HOST:PORT`, with an IPv6 host in brackets, which may name an interface: `[fe80::1%eth0]:7400`.
pub(crate) fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let bracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let bracketed = bracketed.is_some_and(|host| {
        let (ip, interface) = host.split_once('%').unwrap_or((host, "0"));
        ip.parse::<Ipv6Addr>().is_ok() && !interface.is_empty()
    });
    let plain = !host.contains([':', '[', ']', '/', '@']) && !host.contains(char::is_whitespace);
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    !host.is_empty() && (bracketed || plain) && digits && port.parse::<u16>().is_ok()
}

/// The result of a lookup. An error is kept as its kind and text, since several callers may wait for it.
type LookupResult = Result<Vec<SocketAddr>, (io::ErrorKind, String)>;

/// Looks up a `HOST:PORT`, and blocks meanwhile.
type BlockingLookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// The addresses that the system knows for a `HOST:PORT`.
async fn look_up(name: String) -> io::Result<Vec<SocketAddr>> {
    static THREADS: LazyLock<Arc<ThreadPool>> = LazyLock::new(|| ThreadPool::new(resolve_blocking));
    THREADS.look_up(name).await
}

/// Asks the system, and blocks meanwhile.
fn resolve_blocking(name: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = name.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
    let port: u16 = port.parse().map_err(|_| io::ErrorKind::InvalidInput)?;
    // The system knows the names of interfaces, as in `fe80::1%eth0`, and does not know brackets.
    let host = host.strip_prefix('[').unwrap_or(host);
    let host = host.strip_suffix(']').unwrap_or(host);
    Ok((host, port).to_socket_addrs()?.collect())
}

/// Threads that look names up.
struct ThreadPool {
    resolve: Box<BlockingLookup>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The callers that wait for each name.
    waiters: BTreeMap<String, Vec<oneshot::Sender<LookupResult>>>,
    /// The names that no thread has taken yet.
    waiting: VecDeque<String>,
    threads: usize,
}

impl ThreadPool {
    fn new(
        resolve: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(ThreadPool {
            resolve: Box::new(resolve),
            state: Mutex::default(),
        })
    }

    async fn look_up(self: &Arc<Self>, name: String) -> io::Result<Vec<SocketAddr>> {
        let answer = self.submit(name)?.await;
        let answer = answer.map_err(|_| io::Error::other("its thread has ended"))?;
        answer.map_err(|(kind, why)| io::Error::new(kind, why))
    }

    /// Queues a lookup, or joins the one in progress for this name.
    fn submit(self: &Arc<Self>, name: String) -> io::Result<oneshot::Receiver<LookupResult>> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if let Some(others) = state.waiters.get_mut(&name) {
            others.push(sender);
            return Ok(receiver);
        }
        if state.threads < THREADS_MAX {
            let threads = Arc::clone(self);
            let thread = thread::Builder::new().name("rolecast-names".to_owned());
            match thread.spawn(move || threads.work()) {
                Ok(_) => state.threads += 1,
                Err(error) if state.threads == 0 => return Err(error),
                // The running threads will take the name.
                Err(_) => {}
            }
        }
        state.waiters.insert(name.clone(), vec![sender]);
        state.waiting.push_back(name);
        Ok(receiver)
    }

    /// Looks up one name after the other, until none is left.
    fn work(&self) {
        while let Some(name) = self.take() {
            let found = (self.resolve)(&name).map_err(|error| (error.kind(), error.to_string()));
            let waiters = self.state.lock().waiters.remove(&name);
            for sender in waiters.into_iter().flatten() {
                // Some callers may have given up.
                let _ = sender.send(found.clone());
            }
        }
    }

    /// The next name that a caller waits for; if there is none, the calling thread ends.
    fn take(&self) -> Option<String> {
        let mut state = self.state.lock();
        while let Some(name) = state.waiting.pop_front() {
            let waiters = state.waiters.get(&name);
            if waiters.is_some_and(|waiters| waiters.iter().any(|sender| !sender.is_closed())) {
                return Some(name);
            }
            state.waiters.remove(&name);
        }
        state.threads -= 1;
        None
    }
}

/// The most addresses that are kept for one name.
const ADDRS_PER_NAME_MAX: usize = 16;
/// The most threads that look names up at the same time, for all nodes of a process.
const THREADS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_of_addresses_is_checked() {
        for good in [
            "10.0.0.1:7400",
            "node-1.example:7400",
            "[::1]:7400",
            "[fe80::1%2]:7400",
            "[fe80::1%eth0]:7400",
            "localhost:0",
        ] {
            assert!(is_host_and_port(good), "{good}");
        }
        for bad in [
            "",
            "7400",
            ":7400",
            "host",
            "host:",
            "host:x",
            "host:70000",
            "::1:7400",
            "[node-1]:7400",
            "[10.0.0.1]:7400",
            "[fe80::1%]:7400",
            "http://host:7400",
            "a b:7400",
            "host:+7400",
        ] {
            assert!(!is_host_and_port(bad), "{bad}");
        }
    }

    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::runtime::Builder;

    const PATIENCE: Duration = Duration::from_secs(20);

    /// Threads that say which name they are asked for, and are stuck until the test lets one of them go.
    fn stuck() -> (Arc<ThreadPool>, mpsc::Receiver<String>, mpsc::Sender<()>) {
        let (sender, asked) = mpsc::channel();
        let (go, gone) = mpsc::channel();
        let gone = Mutex::new(gone);
        let threads = ThreadPool::new(move |name| {
            sender.send(name.to_owned()).map_err(io::Error::other)?;
            gone.lock().recv().map_err(io::Error::other)?;
            Ok(vec![SocketAddr::from(([10, 0, 0, 1], 7400))])
        });
        (threads, asked, go)
    }

    #[test]
    fn the_end_of_a_runtime_does_not_wait_for_a_silent_name_server() {
        let (threads, asked, go) = stuck();
        let runtime = Builder::new_current_thread().build().expect("it starts");
        let name = "silent.example:7400".to_owned();
        let wanted = name.clone();
        runtime.spawn(async move { threads.look_up(wanted).await });
        runtime.block_on(tokio::task::yield_now());
        assert_eq!(asked.recv_timeout(PATIENCE), Ok(name));
        let (sender, ended) = mpsc::channel();
        thread::spawn(move || {
            drop(runtime);
            sender.send(())
        });
        assert_eq!(ended.recv_timeout(PATIENCE), Ok(()));
        drop(go);
    }

    #[test]
    fn there_are_few_threads_and_one_for_each_name() {
        let (threads, asked, go) = stuck();
        let name = |number: usize| format!("{number}.example:7400");
        let mut receiver = Vec::new();
        for number in 0..=THREADS_MAX {
            for _ in 0..2 {
                receiver.push(threads.submit(name(number)).expect("there are threads"));
            }
        }
        let mut first: Vec<String> = (0..THREADS_MAX)
            .map(|_| asked.recv_timeout(PATIENCE).expect("it is looked up"))
            .collect();
        let mut expected: Vec<String> = (0..THREADS_MAX).map(name).collect();
        first.sort();
        expected.sort();
        assert_eq!(first, expected);
        assert_eq!(threads.state.lock().threads, THREADS_MAX);
        assert!(asked.try_recv().is_err(), "the last one waits for its turn");

        // The first thread to finish takes the waiting name.
        go.send(()).expect("they wait");
        assert_eq!(asked.recv_timeout(PATIENCE), Ok(name(THREADS_MAX)));
        for _ in 0..THREADS_MAX {
            go.send(()).expect("they wait");
        }
        for receiver in receiver {
            let answer = receiver.blocking_recv().expect("each is answered");
            assert_eq!(answer.map(|addrs| addrs.len()), Ok(1));
        }
    }

    #[test]
    fn interfaces_have_names() {
        let lo = resolve_blocking("[fe80::1%lo]:7400");
        let scopes: Vec<_> = lo.into_iter().flatten().collect();
        let by_number: SocketAddr = "[fe80::1%1]:7400".parse().expect("an address");
        assert_eq!(scopes, [by_number], "loopback is the first interface");
        assert!(resolve_blocking("[fe80::1%nosuch]:7400").is_err());
    }
}
