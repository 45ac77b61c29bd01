//! The versions of TLS, and the log of failed handshakes.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use nix::sys::signal::Signal;
use rolecast_test_support::Process;

use super::{Served, output};
use crate::place::Place;

#[test]
fn https_takes_tls_1_2_and_1_3_and_logs_each_cause_of_failure_once() {
    let place = Place::new();
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    place.write("http.pem", &made.cert.pem());
    place.write("http.key", &made.signing_key.serialize_pem());
    let arguments = "node --json --listen 127.0.0.1:0 --secret-file mesh.secret --http 127.0.0.1:0 --http-cert http.pem --http-key http.key";
    let node = Process::start(place.command(&Vec::from_iter(arguments.split(' '))));
    let url = node.event("started")["http"].as_str().unwrap().to_owned();
    let mut served = Served { node, url };
    let authority = place.path("http.pem");
    let status = |options: &[&str]| {
        let quiet = ["-o", "/dev/null", "-w", "%{http_code}"];
        output(served.begin("healthz", &[&quiet, options].concat()))
    };
    let trusting =
        |options: &[&str]| status(&[&["--cacert", authority.to_str().unwrap()], options].concat());
    assert_eq!(trusting(&["--tlsv1.3"]), "200");
    assert_eq!(trusting(&["--tls-max", "1.2"]), "200");

    // A health check that only connects is no failure.
    drop(TcpStream::connect(served.address()).unwrap());
    for _ in 0..20 {
        let mut plain = TcpStream::connect(served.address()).unwrap();
        plain.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        drop(plain.read_to_end(&mut Vec::new()));
    }
    served.node.await_stderr("http:// in place of https://");
    let weak = ["--tls-max", "1.2", "--ciphers", "ECDHE-ECDSA-AES128-SHA"];
    assert_eq!(trusting(&weak), "000");
    served.node.await_stderr("the client needs TLS 1.2 or 1.3");
    assert_eq!(status(&[]), "000");
    served.node.await_stderr("does not trust the certificate");
    served.node.signal(Signal::SIGTERM);
    let log = served.node.finish().stderr;
    assert_eq!(log.matches("a TLS handshake").count(), 3, "{log}");
}
