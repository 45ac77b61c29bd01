//! How nodes find each other by names as machines have them: `rolecast` processes in network namespaces with host files of their own.
//!
//! Needs `ip`, and the right to make namespaces; says so and does nothing where that is missing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use rolecast_test_support::{PATIENCE, Process, skip, tool};

use crate::ROLECAST;
use crate::mesh::{Member, Mesh};

#[test]
fn a_machine_that_takes_its_own_name_for_loopback_is_found_under_it() {
    let Some(cable) = Cable::lay() else { return };
    let mesh = Mesh::new();
    // As Debian does it.
    cable.name_hosts(0, "127.0.0.1 localhost\n127.0.1.1 n0\n10.78.0.2 n1\n");
    cable.name_hosts(1, "127.0.0.1 localhost\n127.0.1.1 n1\n10.78.0.1 n0\n");
    let node = |end: usize, name: &str| {
        let name = format!("{name}:7400");
        let own = ["--listen", "0.0.0.0:7400", "--advertise", &name];
        let node = [&["node", "--seed", "n0:7400"][..], &own].concat();
        Member::from(cable.run(&mesh, end, &node))
    };
    let first = node(0, "n0");
    let second = node(1, "n1");
    assert_eq!(second.addr, "10.78.0.2:7400");
    second
        .process
        .wait_for_complaint("only this machine reaches");
    first.wait_until_joined(&second.id);

    // There is no other address to listen at, and its owner is told.
    let listen = ["node", "--listen", "n1:7401", "--seed", "n0:7400"];
    let deaf = cable.run(&mesh, 1, &listen);
    deaf.wait_for_complaint("only this machine reaches");
}

#[test]
fn localhost_is_found_at_localhost_whatever_it_stands_for() {
    let Some(cable) = Cable::lay() else { return };
    let mesh = Mesh::new();
    cable.name_hosts(0, "::1 localhost\n127.0.0.1 localhost\n");
    for (port, listen) in ["localhost", "127.0.0.1", "[::1]"].into_iter().enumerate() {
        let port = 7400 + port;
        let listen = format!("{listen}:{port}");
        let node = Member::from(cable.run(&mesh, 0, &["node", "--listen", &listen]));
        let seed = format!("localhost:{port}");
        let members = cable.run(&mesh, 0, &["members", "--seed", &seed]);
        members.wait_for_event("member", Some(&node.id));
    }
    // Most people write the address.
    let node = Member::from(cable.run(&mesh, 0, &["node", "--listen", "localhost:7410"]));
    let members = cable.run(&mesh, 0, &["members", "--seed", "127.0.0.1:7410"]);
    members.wait_for_event("member", Some(&node.id));
}

#[test]
fn sockets_for_ipv6_take_ipv4_whatever_the_system_prefers() {
    let Some(cable) = Cable::lay() else { return };
    let mesh = Mesh::new();
    let ipv6_only = "echo 1 >/proc/sys/net/ipv6/bindv6only";
    let set = cable.command(1, "sh").args(["-c", ipv6_only]).status();
    assert!(set.is_ok_and(|set| set.success()), "it can be set");
    let first = Member::from(cable.run(&mesh, 0, &["node", "--listen", "10.78.0.1:7400"]));
    let both = ["node", "--listen", "[::]:7400", "--seed", "10.78.0.1:7400"];
    let second = Member::from(cable.run(&mesh, 1, &both));
    assert_eq!(second.addr, "10.78.0.2:7400");
    first.wait_until_joined(&second.id);
}

#[test]
fn two_machines_and_a_cable_need_no_addresses() {
    let Some(cable) = Cable::lay() else { return };
    let mesh = Mesh::new();
    let seed = format!("[{}%eth0]:7400", cable.link_local(0));
    // By the name of the interface, as by `[::]`.
    let first = Member::from(cable.run(&mesh, 0, &["node", "--listen", &seed]));
    let second = ["node", "--listen", "[::]:7400", "--seed", &seed];
    let second = Member::from(cable.run(&mesh, 1, &second));
    first.wait_until_joined(&second.id);
    second.wait_until_joined(&first.id);
}

/// Two network namespaces with a cable between them; they are gone when this is dropped, whatever happened.
struct Cable {
    ends: [String; 2],
}

impl Cable {
    /// Says why not if that is not possible here.
    fn lay() -> Option<Self> {
        static CABLES: AtomicU32 = AtomicU32::new(0);
        let number = CABLES.fetch_add(1, Ordering::Relaxed);
        let name = format!("rolecast-names{}-{number}", std::process::id());
        let cable = Cable {
            ends: [0, 1].map(|end| format!("{name}-{end}")),
        };
        match cable.connect() {
            Ok(()) => Some(cable),
            Err(why) => {
                skip(&format!("network namespaces ({why})"));
                None
            }
        }
    }

    fn connect(&self) -> Result<(), String> {
        let [near, far] = &self.ends;
        tool("ip", &["netns", "add", near])?;
        tool("ip", &["netns", "add", far])?;
        let plug = ["link", "add", "eth0", "type", "veth"];
        let other = ["peer", "name", "eth0", "netns", far];
        tool("ip", &[&["-n", near][..], &plug, &other].concat())?;
        for (end, addr) in self.ends.iter().zip(["10.78.0.1/24", "10.78.0.2/24"]) {
            tool("ip", &["-n", end, "addr", "add", addr, "dev", "eth0"])?;
            tool("ip", &["-n", end, "link", "set", "lo", "up"])?;
            tool("ip", &["-n", end, "link", "set", "eth0", "up"])?;
        }
        Ok(())
    }

    /// Writes the hosts file of one end.
    fn name_hosts(&self, end: usize, hosts: &str) {
        let dir = self.files(end);
        fs::create_dir_all(&dir).expect("a user who may make namespaces may write there");
        fs::write(dir.join("hosts"), hosts).expect("a file can be written");
    }

    /// What `ip netns exec` puts in the place of the files in `/etc`.
    fn files(&self, end: usize) -> PathBuf {
        Path::new("/etc/netns").join(&self.ends[end])
    }

    /// The link-local address of one end, once it may be used.
    fn link_local(&self, end: usize) -> String {
        let deadline = std::time::Instant::now() + PATIENCE;
        loop {
            let shown = ["-n", &self.ends[end], "-6", "-o", "addr", "show", "eth0"];
            let shown = tool("ip", &shown).expect("addresses can be shown");
            let mut words = shown.split_whitespace();
            let addr = words.find_map(|word| word.strip_suffix("/64"));
            match addr.filter(|_| !shown.contains("tentative")) {
                Some(addr) => return addr.to_owned(),
                None => assert!(std::time::Instant::now() < deadline, "{shown}"),
            }
        }
    }

    fn command(&self, end: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.ends[end], program]);
        command
    }

    /// Starts a `rolecast` command at one end.
    fn run(&self, mesh: &Mesh, end: usize, arguments: &[&str]) -> Process {
        let secret = mesh.path("secret");
        let secret = secret.to_str().expect("temporary paths are text");
        let mut all = vec!["netns", "exec", &self.ends[end], ROLECAST];
        all.extend(arguments);
        all.extend(["--json", "--profile", "local", "--secret-file", secret]);
        crate::start("ip", &all)
    }
}

impl Drop for Cable {
    fn drop(&mut self) {
        for end in 0..2 {
            // They may never have been made.
            let _ = tool("ip", &["netns", "del", &self.ends[end]]);
            let _ = fs::remove_dir_all(self.files(end));
        }
    }
}
