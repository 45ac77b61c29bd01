//! A mesh under test: a secret of its own, and processes and nodes that share it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use rolecast::{MeshSecret, Node, Profile};
use rolecast_test_support::Process;
use serde_json::Value;
use tempfile::TempDir;

/// A mesh on loopback, to which processes and nodes of this process belong.
#[derive(Debug)]
pub(crate) struct Mesh {
    dir: TempDir,
    secret: MeshSecret,
    seed: Option<String>,
}

/// A `rolecast` process that is a node of a mesh.
#[derive(Debug)]
pub(crate) struct Member {
    /// The process.
    pub(crate) process: Process,
    /// Its node's id, in full.
    pub(crate) id: String,
    /// Where its node listens.
    pub(crate) addr: String,
}

impl Default for Mesh {
    fn default() -> Self {
        Mesh::new()
    }
}

impl Mesh {
    /// A mesh without nodes; the first one that is started is the seed of the others.
    #[must_use]
    pub(crate) fn new() -> Self {
        let mesh = Mesh {
            dir: tempfile::tempdir().expect("there is room for a directory"),
            secret: MeshSecret::generate(),
            seed: None,
        };
        let file = mesh.secret_file();
        fs::write(&file, mesh.secret.to_string()).expect("a file can be written");
        fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("it is ours");
        mesh
    }

    /// A directory for whatever a test keeps.
    #[must_use]
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The mesh's secret.
    #[must_use]
    pub(crate) fn secret(&self) -> &MeshSecret {
        &self.secret
    }

    /// Makes this address the seed of the nodes that are started from here on.
    pub(crate) fn use_seed(&mut self, addr: &str) {
        self.seed = Some(addr.to_owned());
    }

    /// Makes the next node that is started the seed of the others.
    pub(crate) fn forget_seed(&mut self) {
        self.seed = None;
    }

    /// Starts a process that joins this mesh: a subcommand with its own arguments, and `--profile local` if they name none.
    #[must_use]
    pub(crate) fn process(&self, arguments: &[&str]) -> Process {
        self.process_at(arguments, "127.0.0.1:0")
    }

    /// As [`Mesh::process`], listening at a certain address.
    #[must_use]
    pub(crate) fn process_at(&self, arguments: &[&str], listen: &str) -> Process {
        let secret = self.secret_file();
        let secret = secret.to_str().expect("temporary paths are text");
        let mut all = arguments.to_vec();
        all.extend(["--json", "--listen", listen]);
        if !all.contains(&"--profile") {
            all.extend(["--profile", "local"]);
        }
        all.extend(["--secret-file", secret]);
        if let Some(seed) = &self.seed {
            all.extend(["--seed", seed]);
        }
        crate::start(crate::ROLECAST, &all)
    }

    /// Starts a process that is a node of this mesh (`node` or `listen`), and waits until it says where it is.
    pub(crate) fn member(&mut self, arguments: &[&str]) -> Member {
        let member = Member::from(self.process(arguments));
        self.seed.get_or_insert_with(|| member.addr.clone());
        member
    }

    /// Starts a node of this mesh within the test's own process.
    pub(crate) async fn node(&mut self) -> Node {
        let node = Node::builder()
            .secret(&self.secret)
            .profile(Profile::Local)
            .listen("127.0.0.1:0")
            .seeds(self.seed.clone())
            .start()
            .await
            .expect("a node can be started on loopback");
        self.seed.get_or_insert_with(|| node.addr().to_string());
        node
    }

    fn secret_file(&self) -> PathBuf {
        self.path("secret")
    }
}

impl From<Process> for Member {
    /// Waits until the process says which node it is.
    fn from(process: Process) -> Self {
        let started = process.wait_for_event("started", None);
        let text = |key: &str| started[key].as_str().expect("it says so").to_owned();
        Member {
            id: text("node"),
            addr: text("addr"),
            process,
        }
    }
}

impl Member {
    /// Waits until this node has seen another one join.
    pub(crate) fn wait_until_joined(&self, other: &str) {
        self.process.wait_for("another node joins", |objects| {
            let joined = |object: &Value| {
                (object["event"] == "joined" || object["event"] == "restarted")
                    && object["node"] == other
            };
            objects.iter().any(joined).then_some(())
        });
    }

    /// The multicasts of one node that arrived here, in the order in which they came: number and payload.
    #[must_use]
    pub(crate) fn multicasts_of(&self, origin: &str) -> Vec<(u64, String)> {
        let objects = self.process.objects();
        let multicasts = objects.iter().filter(|object| {
            object["event"] == "message"
                && object["kind"] == "multicast"
                && object["origin"] == origin
        });
        multicasts
            .map(|object| {
                let seq = object["seq"].as_u64().expect("a multicast has a number");
                let payload = object["payload"].as_str().expect("these are texts");
                (seq, payload.to_owned())
            })
            .collect()
    }
}
