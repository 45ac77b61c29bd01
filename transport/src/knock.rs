//! Knocks: brief dials of an address at which probably no node listens.
//!
//! A dial repeats its first packet after one second and after three, so it is slow to find a node that starts meanwhile.
//! A knock gives up soon and runs beside any dial, so its caller decides how often the address is tried.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use quinn::Connecting;
use tokio::time::{Instant, timeout, timeout_at};

use crate::event::TransportEvent;
use crate::problem::Problem;
use crate::setup::Setup;
use crate::shared::{Shared, lock};
use crate::timing::{KNOCK_ANSWER, SETUP};

/// The addresses at which a knock is in progress.
#[derive(Default)]
pub(crate) struct Knocks(Mutex<BTreeSet<SocketAddr>>);

/// A knock, which is in progress until this is dropped.
pub(crate) struct Knock {
    knocks: Arc<Knocks>,
    addr: SocketAddr,
}

impl Knocks {
    /// Begins a knock at this address, unless one is in progress.
    pub(crate) fn begin(self: &Arc<Self>, addr: SocketAddr) -> Option<Knock> {
        let is_first = lock(&self.0).insert(addr);
        is_first.then(|| Knock {
            knocks: Arc::clone(self),
            addr,
        })
    }
}

impl Knock {
    pub(crate) async fn run(self, shared: Arc<Shared>, connecting: Connecting) {
        if let Err(problem) = link(shared, connecting, self.addr).await {
            tracing::trace!(addr = %self.addr, ?problem, "knock failed");
        }
    }
}

impl Drop for Knock {
    fn drop(&mut self) {
        lock(&self.knocks.0).remove(&self.addr);
    }
}

async fn link(
    shared: Arc<Shared>,
    mut connecting: Connecting,
    addr: SocketAddr,
) -> Result<(), Problem> {
    let deadline = Instant::now() + SETUP;
    if timeout(KNOCK_ANSWER, connecting.handshake_data())
        .await
        .is_err()
    {
        return Err(Problem::TimedOut);
    }
    let connected = timeout_at(deadline, connecting).await;
    let setup = Setup {
        shared,
        connection: connected.map_err(|_| Problem::TimedOut)??,
        addr,
        dialled: true,
    };
    if let Some(announced) = setup.run(None, deadline).await? {
        announced.start();
    } else {
        let (peer, _) = setup.identify()?;
        setup
            .shared
            .queue
            .push_minor(TransportEvent::KnockAnswered { addr, peer });
    }
    Ok(())
}
