//! Instances that work over HTTP.
//!
//! For each of them the gateway runs a node of its own, which attaches to the daemon in that instance's name.
//! So readiness, checks, restrictions, scaling and draining work as for a program that attaches itself.
//! An instance is known by its token, or else by the process that owns its end of a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use data_encoding::HEXLOWER;
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use rolecast::{Node, NodeBuilder, RoleName};
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};

use crate::daemon::Input;
use crate::guardian::service::find_user;
use crate::guardian::tree::ProcessTable;
use crate::socket;
use crate::store::{Run, replace_private};

/// The file in which the address and the key outlast the daemon, as its programs do.
const FILE: &str = ".gateway";

/// The instances that run, for the gateway; cheap to clone.
#[derive(Clone, Debug)]
pub struct Tenants(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    url: String,
    key: hmac::Key,
    inputs: mpsc::Sender<Input>,
    by_mark: Mutex<BTreeMap<String, Entry>>,
    users: watch::Sender<BTreeMap<u32, bool>>,
}

#[derive(Debug)]
struct Entry {
    run: Run,
    is_stopping: watch::Sender<bool>,
    unread: watch::Sender<BTreeSet<RoleName>>,
}

/// One instance.
#[derive(Clone, Debug)]
pub struct Tenant {
    /// Unique on this machine.
    pub mark: String,
    /// Whether its program has a `may`.
    pub is_restricted: bool,
    /// Whether it is stopping, and so gets no new work. The channel closes when the instance has ended.
    pub is_stopping: watch::Receiver<bool>,
    /// The roles whose messages it may still be working through. It is not signalled while there is one, up to `stop-within`.
    pub unread: watch::Sender<BTreeSet<RoleName>>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    port: u16,
    key: [u8; 32],
}

fn random() -> io::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| io::Error::other("the system has no randomness"))?;
    Ok(bytes)
}

impl Tenants {
    /// Listens on loopback for instances, at the port of the last daemon if that is free.
    pub(crate) fn open(
        directory: &Path,
        inputs: mpsc::Sender<Input>,
    ) -> io::Result<(Self, TcpListener)> {
        let path = directory.join(FILE);
        let stored = fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let (listener, key) = match stored {
            Some(Stored { port, key }) => (bind(port).or_else(|_| bind(0))?, key),
            None => (bind(0)?, random()?),
        };
        let address = listener.local_addr()?;
        let stored = serde_json::to_vec(&Stored {
            port: address.port(),
            key,
        })?;
        // Without the file, the next daemon has another address, and replaces the instances that need it.
        let _ = replace_private(&path, &stored);
        let tenants = Inner {
            url: format!("http://{address}"),
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            inputs,
            by_mark: Mutex::default(),
            users: watch::Sender::default(),
        };
        Ok((Tenants(Arc::new(tenants)), listener))
    }

    pub(crate) fn url(&self) -> &str {
        &self.0.url
    }

    pub(crate) fn token(&self, mark: &str) -> String {
        let signature = hmac::sign(&self.0.key, mark.as_bytes());
        format!("{mark}.{}", HEXLOWER.encode(signature.as_ref()))
    }

    /// Records what is known of an instance.
    pub(crate) fn update(&self, run: &Run) {
        let mut by_mark = self.by_mark();
        let entry = by_mark.entry(run.mark.clone()).or_insert_with(|| Entry {
            run: run.clone(),
            is_stopping: watch::Sender::new(run.is_stopping),
            unread: watch::Sender::default(),
        });
        if entry.run != *run {
            entry.run.clone_from(run);
            entry.is_stopping.send_replace(run.is_stopping);
        }
    }

    /// The ids of the users that may attach, each with whether a `may` list restricts all of that user's processes.
    #[must_use]
    pub fn users(&self) -> watch::Receiver<BTreeMap<u32, bool>> {
        self.0.users.subscribe()
    }

    pub(crate) fn set_users(&self, users: BTreeMap<u32, bool>) {
        if *self.0.users.borrow() != users {
            self.0.users.send_replace(users);
        }
    }

    pub(crate) fn has_unread(&self, mark: &str) -> bool {
        let by_mark = self.by_mark();
        by_mark
            .get(mark)
            .is_some_and(|entry| !entry.unread.borrow().is_empty())
    }

    pub(crate) fn remove(&self, mark: &str) {
        self.by_mark().remove(mark);
    }

    fn tenant(&self, mark: &str) -> Option<Tenant> {
        self.by_mark().get(mark).map(|entry| Tenant {
            mark: mark.to_owned(),
            is_restricted: entry.run.launch.may.is_some(),
            is_stopping: entry.is_stopping.subscribe(),
            unread: entry.unread.clone(),
        })
    }

    /// The instance that has this token.
    #[must_use]
    pub fn by_token(&self, token: &str) -> Option<Tenant> {
        let (mark, signature) = token.rsplit_once('.')?;
        let signature = HEXLOWER.decode(signature.as_bytes()).ok()?;
        hmac::verify(&self.0.key, mark.as_bytes(), &signature).ok()?;
        self.tenant(mark)
    }

    /// The instance to which the client of a connection on this machine belongs. This blocks for some milliseconds.
    ///
    /// `find_socket` gives the user and the inode of the client's socket.
    ///
    /// # Errors
    /// The client may be a restricted instance, and cannot be identified.
    pub fn by_connection(
        &self,
        find_socket: impl FnOnce() -> io::Result<(u32, u64)>,
    ) -> io::Result<Option<Tenant>> {
        let mut runs: Vec<Run> = self
            .by_mark()
            .values()
            .map(|entry| entry.run.clone())
            .collect();
        if runs.is_empty() {
            return Ok(None);
        }
        let is_any_restricted = runs.iter().any(|run| run.launch.may.is_some());
        let (uid, inode) = match find_socket() {
            Err(error) if is_any_restricted => return Err(error),
            Err(_) => return Ok(None),
            Ok(socket) => socket,
        };
        let table = ProcessTable::read();
        let socket = format!("socket:[{inode}]");
        let has_it = |run: &Run| {
            run.members(&table)
                .iter()
                .any(|stat| has_file(stat.process.pid, &socket))
        };
        if let Some(run) = runs.iter().find(|run| has_it(run)) {
            return Ok(self.tenant(&run.mark));
        }
        // Root in a container may be unable to inspect the processes of other users.
        runs.retain(|run| {
            let user = run
                .launch
                .user
                .as_deref()
                .and_then(|name| find_user(name).ok());
            let is_hidden = run
                .process
                .is_some_and(|main| fs::read_link(format!("/proc/{}/exe", main.pid)).is_err());
            is_hidden && user.is_some_and(|user| user.uid.as_raw() == uid)
        });
        match &runs[..] {
            [run] => Ok(self.tenant(&run.mark)),
            runs if runs.iter().all(|run| run.launch.may.is_none()) => Ok(None),
            _ => Err(io::Error::other("several instances run as its user")),
        }
    }

    /// Starts a node that acts for an instance. Cancel safe.
    ///
    /// # Errors
    /// The node cannot start or attach.
    pub async fn start_node(&self, mark: &str, builder: NodeBuilder) -> Result<Node, String> {
        let bind = || -> io::Result<_> {
            // The name is in the abstract namespace, so it needs no disk.
            let name = format!("\0rolecast-{}", HEXLOWER.encode(&random()?));
            Ok((UnixListener::bind(&name)?, name))
        };
        let (listener, name) = bind().map_err(|error| error.to_string())?;
        let mut serving = Box::pin(socket::serve(
            listener,
            self.0.inputs.clone(),
            Some(mark.to_owned()),
        ));
        let node = tokio::select! {
            node = builder.attach_to(name).start() => node.map_err(|error| error.to_string())?,
            never = &mut serving => match never {},
        };
        let attached = node.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = attached.closed() => {}
                never = serving => match never {},
            }
        });
        Ok(node)
    }

    fn by_mark(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        // The map is well-formed at every point.
        self.0
            .by_mark
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_file(pid: i32, name: &str) -> bool {
    let mut open = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    open.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == name))
}
