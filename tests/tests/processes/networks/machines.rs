//! Machines with networks of their own: Linux network namespaces, joined by switches.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use rolecast_test_support::{Process, skip, tool};

use crate::ROLECAST;
use crate::mesh::Mesh;

/// Some machines, which are gone when this is dropped, whatever happened.
#[derive(Debug)]
pub(crate) struct Machines {
    prefix: String,
    names: Vec<String>,
}

impl Machines {
    /// Machines of these names, each with nothing but loopback.
    ///
    /// `None` where there can be none, which is said on the standard error.
    #[must_use]
    pub(crate) fn start(names: &[&str]) -> Option<Self> {
        match Machines::make(names) {
            Ok(machines) => Some(machines),
            Err(why) => {
                skip(&format!("network namespaces ({why})"));
                None
            }
        }
    }

    fn make(names: &[&str]) -> Result<Self, String> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let made = MADE.fetch_add(1, Ordering::Relaxed);
        let mut machines = Machines {
            prefix: format!("rolecast{}-{made}", std::process::id()),
            names: Vec::new(),
        };
        for &name in names {
            tool("ip", &["netns", "add", &machines.space(name)])?;
            machines.names.push(name.to_owned());
            machines.try_ip(name, "link set lo up")?;
        }
        Ok(machines)
    }

    /// Makes a machine a switch, which joins whatever is plugged into it.
    pub(crate) fn switch(&self, name: &str) {
        self.ip(name, "link add name switch type bridge");
        self.ip(name, "link set switch up");
    }

    /// Joins a machine to a switch by a device with this address, such as `10.0.0.1/24`; the switch's port has the machine's name.
    pub(crate) fn plug(&self, name: &str, device: &str, addr: &str, switch: &str) {
        let there = self.space(name);
        let cable = format!("link add {name} type veth peer name {device} netns {there}");
        self.ip(switch, &cable);
        self.ip(switch, &format!("link set {name} master switch up"));
        self.ip(name, &format!("addr add {addr} dev {device}"));
        self.ip(name, &format!("link set {device} up"));
    }

    /// Makes a machine a router.
    pub(crate) fn forward(&self, name: &str) {
        let command = "echo 1 > /proc/sys/net/ipv4/ip_forward";
        let space = self.space(name);
        let done = tool("ip", &["netns", "exec", &space, "sh", "-c", command]);
        done.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Runs `ip` with these arguments for a machine.
    ///
    /// # Panics
    /// If it complains.
    pub(crate) fn ip(&self, name: &str, arguments: &str) {
        let done = self.try_ip(name, arguments);
        done.unwrap_or_else(|why| panic!("{why}"));
    }

    fn try_ip(&self, name: &str, arguments: &str) -> Result<(), String> {
        let space = self.space(name);
        let mut all = vec!["-n", &space];
        all.extend(arguments.split_whitespace());
        tool("ip", &all).map(drop)
    }

    /// Starts a `rolecast` command on a machine, which belongs to the mesh and listens and looks for it at these addresses.
    #[must_use]
    pub(crate) fn process(
        &self,
        name: &str,
        mesh: &Mesh,
        arguments: &[&str],
        listen: &str,
        seed: &str,
    ) -> Process {
        let secret = mesh.path("secret");
        let secret = secret.to_str().expect("temporary paths are text");
        let mut all = arguments.to_vec();
        all.extend(["--json", "--profile", "local", "--listen", listen]);
        all.extend(["--secret-file", secret, "--seed", seed]);
        self.program(name, Path::new(ROLECAST), &all)
    }

    /// Starts a program on a machine.
    #[must_use]
    pub(crate) fn program(&self, name: &str, program: &Path, arguments: &[&str]) -> Process {
        let space = self.space(name);
        let program = program.to_str().expect("paths of programs are text");
        let mut all = vec!["netns", "exec", &space, program];
        all.extend(arguments);
        crate::start("ip", &all)
    }

    fn space(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for name in &self.names {
            // A namespace that is left behind can be found by its prefix.
            let _ = tool("ip", &["netns", "del", &self.space(name)]);
        }
    }
}
