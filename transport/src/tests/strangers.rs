//! Peers that are not of the mesh, or no longer.

use std::net::UdpSocket;
use std::time::Duration;

use bytes::Bytes;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime};

use super::harness::{Node, config, linked, mesh};
use crate::event::{DialError, RefusalReason, StreamKind, TransportEvent};
use crate::version::{RELEASE, Version};
use crate::{Limits, MeshSecret, NodeKey, Transport, Trust, TrustError, tls};

fn refused(event: &TransportEvent) -> Option<RefusalReason> {
    match event {
        TransportEvent::Refused { why, .. } => Some(why.clone()),
        _ => None,
    }
}

fn failed(event: &TransportEvent) -> Option<DialError> {
    match event {
        TransportEvent::DialFailed { why, .. } => Some(why.clone()),
        _ => None,
    }
}

#[tokio::test]
async fn another_secret_is_refused_at_both_ends() {
    let secret = MeshSecret::generate();
    let mut stranger = Node::with_trust(Trust::from_secret(&secret, &NodeKey::generate()));
    let mut member = Node::start();
    stranger.dial(&member);
    let why = stranger.until(failed).await;
    assert_eq!(why, DialError::AnotherMesh);
    let why = member.until(refused).await;
    assert!(
        matches!(&why, RefusalReason::RefusedByPeer(why) if why.contains("another mesh")),
        "{why}"
    );
    assert_eq!(member.counts().refused, 1);
    assert_eq!(stranger.counts().dials_failed, 1);
}

fn speaking(version: Version, alpn: Vec<Vec<u8>>) -> Node {
    let config = config(mesh(&NodeKey::generate()), 1);
    Node::of(Transport::bind_speaking(config, version, alpn).unwrap())
}

fn names_releases(other: &str, reader: &str) -> String {
    format!(
        "it speaks another protocol version (it runs release {other}, and this node release {reader}): run the same release on all nodes"
    )
}

#[tokio::test]
async fn nodes_of_different_protocols_name_both_releases() {
    let later = Version {
        protocol: "rolecast/9",
        release: "0.9.1",
    };
    let mut other = speaking(later, later.alpn());
    let mut own = Node::start();
    let at_own = names_releases("0.9.1", RELEASE);
    let at_other = names_releases(RELEASE, "0.9.1");
    own.dial(&other);
    assert_eq!(own.until(failed).await.to_string(), at_own);
    assert_eq!(other.until(refused).await.to_string(), at_other);
    other.dial(&own);
    assert_eq!(other.until(failed).await.to_string(), at_other);
    assert_eq!(own.until(refused).await.to_string(), at_own);
    assert_eq!(own.counts().links_up, 0);
}

#[tokio::test]
async fn a_node_that_tells_no_release_is_named_by_its_protocol() {
    for (protocol, releases) in [("rolecast/4", "0.1.1 to 0.1.5"), ("rolecast/3", "0.1.0")] {
        let version = Version {
            protocol,
            release: "",
        };
        let mut old = speaking(version, vec![protocol.into()]);
        let mut own = Node::start();
        let expected = names_releases(releases, RELEASE);
        own.dial(&old);
        assert_eq!(own.until(failed).await.to_string(), expected);
        old.dial(&own);
        assert_eq!(own.until(refused).await.to_string(), expected);
        let at_old = old.until(failed).await.to_string();
        let both = format!("it runs release {RELEASE}, and this node release {releases}");
        assert!(at_old.contains(&both), "{at_old}");
        assert_eq!(own.counts().links_up, 0);
    }
}

#[tokio::test]
async fn rubbish_packets_do_nothing() {
    let (mut a, to_b, mut b, _to_a) = linked().await;
    let vandal = UdpSocket::bind("127.0.0.1:0").unwrap();
    for length in 0..2000usize {
        let packet: Vec<u8> = (0..length).map(|index| (index * length) as u8).collect();
        vandal.send_to(&packet, b.addr()).unwrap();
    }
    to_b.send_frame(
        StreamKind::Data,
        Bytes::new(),
        Bytes::from_static(b"unharmed"),
    );
    assert_eq!(b.frame(StreamKind::Data).await, "unharmed");
    assert_eq!(b.counts().refused, 0);
    assert_eq!(a.counts().links_down, 0);
}

#[tokio::test]
async fn too_many_handshakes_are_turned_away() {
    let mut config = config(mesh(&NodeKey::generate()), 1);
    config.limits = Limits {
        handshakes_max: 0,
        ..Limits::default()
    };
    let mut a = Node::start();
    let busy = Node::with_config(config);
    a.dial(&busy);
    let why = a.until(failed).await;
    assert!(
        matches!(&why, DialError::Closed(why) if why.contains("refused to accept")),
        "{why}"
    );
}

/// An operator's own certificate authority.
struct OwnCa {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate that it signed.
struct Signed {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

impl OwnCa {
    fn new(name: &str) -> Self {
        OwnCa::with(name, |_| {})
    }

    fn with(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let pem = params.self_signed(&key).unwrap().pem();
        OwnCa {
            pem,
            issuer: Issuer::new(params, key),
        }
    }

    fn sign(&self, change: impl FnOnce(&mut CertificateParams)) -> Signed {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["host.example".to_owned()]).unwrap();
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        change(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Signed { certificate, key }
    }

    fn trust(&self, signed: &Signed) -> Result<Trust, TrustError> {
        let key = signed.key.serialize_pem();
        Trust::from_pem(&self.pem, &signed.certificate.pem(), &key)
    }

    /// Unchecked trust, as of a node whose certificate expired after it started.
    fn unchecked(&self, signed: &Signed) -> Trust {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_slice(self.pem.as_bytes());
        roots.add(ca.unwrap()).unwrap();
        let key = PrivatePkcs8KeyDer::from(signed.key.serialize_der());
        Trust::assemble(&[signed.certificate.der().clone()], key.into(), roots).unwrap()
    }
}

fn expired(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2021, 1, 1);
}

#[tokio::test]
async fn certificates_of_an_own_ca_work() {
    let ca = OwnCa::new("own");
    let start = || Node::with_trust(ca.trust(&ca.sign(|_| {})).unwrap());
    let mut a = start();
    let mut b = start();
    a.dial(&b);
    assert_eq!(a.link_up().await.peer(), b.id());
    assert_eq!(b.link_up().await.peer(), a.id());
}

#[test]
fn a_visitors_token_is_valid_at_every_node_of_an_own_ca() {
    let ca = OwnCa::new("own");
    let other = OwnCa::new("own");
    let node = |ca: &OwnCa| ca.trust(&ca.sign(|_| {})).unwrap();
    let names = crate::VisitorToken::parse_names(["news"]).unwrap();
    let token = node(&ca).issue_visitor_token(names, None, std::time::Duration::from_secs(60));
    let text = token.unwrap().to_string();
    assert!(node(&ca).check_visitor_token(&text).is_ok());
    assert!(node(&other).check_visitor_token(&text).is_err());
}

#[tokio::test]
async fn an_expired_certificate_is_refused_by_the_acceptor() {
    let ca = OwnCa::new("own");
    let mut old = Node::with_trust(ca.unchecked(&ca.sign(expired)));
    let mut member = Node::with_trust(ca.trust(&ca.sign(|_| {})).unwrap());
    old.dial(&member);
    let why = old.until(failed).await;
    assert!(
        matches!(&why, DialError::RefusedByPeer(why) if why.contains("expired")),
        "{why}"
    );
    let why = member.until(refused).await;
    assert!(
        matches!(&why, RefusalReason::Certificate(why) if why.contains("expired")),
        "{why}"
    );
}

#[tokio::test]
async fn an_expired_certificate_is_refused_by_the_dialler() {
    let ca = OwnCa::new("own");
    let mut old = Node::with_trust(ca.unchecked(&ca.sign(expired)));
    let mut member = Node::with_trust(ca.trust(&ca.sign(|_| {})).unwrap());
    member.dial(&old);
    let why = member.until(failed).await;
    assert!(
        matches!(&why, DialError::CertificateRefused(why) if why.contains("expired")),
        "{why}"
    );
    let why = old.until(refused).await;
    assert!(
        matches!(&why, RefusalReason::RefusedByPeer(why) if why.contains("expired")),
        "{why}"
    );
}

#[test]
fn an_invalid_authority_vouches_for_no_node() {
    let good = OwnCa::new("good");
    type Change = fn(&mut CertificateParams);
    let bad: [(Change, &str); 4] = [
        (expired, "it has expired"),
        (
            |params| params.not_before = date_time_ymd(4000, 1, 1),
            "not valid yet",
        ),
        (|params| params.is_ca = IsCa::NoCa, "it is not that of a CA"),
        (
            |params| params.is_ca = IsCa::ExplicitNoCa,
            "it is not that of a CA",
        ),
    ];
    for (change, expected) in bad {
        let ca = OwnCa::with("bad", change);
        let signed = ca.sign(|_| {});
        let bundle = good.pem.clone() + &ca.pem;
        let trust = |ca: &str, signed: &Signed| {
            let key = signed.key.serialize_pem();
            Trust::from_pem(ca, &signed.certificate.pem(), &key)
        };
        for file in [&ca.pem, &bundle] {
            match trust(file, &signed) {
                Err(TrustError::NotTrusted(why)) => assert!(why.contains(expected), "{why}"),
                other => panic!("{other:?}"),
            }
        }
        let beside = trust(&bundle, &good.sign(|_| {}));
        // The good one, and the one with which the node vouches for its own processes.
        assert_eq!(
            beside.map(|trust| trust.material().roots.len()).ok(),
            Some(2)
        );
    }
    let silent = CertificateDer::from_pem_slice(VERSION_1.as_bytes()).unwrap();
    assert_eq!(tls::check_authority(&silent, UnixTime::now()), Ok(()));
}

#[tokio::test]
async fn an_authority_of_the_same_name_is_another_one() {
    let former = OwnCa::new("own");
    let ca = OwnCa::new("own");
    let mut old = Node::with_trust(former.trust(&former.sign(|_| {})).unwrap());
    let mut member = Node::with_trust(ca.trust(&ca.sign(|_| {})).unwrap());
    old.dial(&member);
    let why = old.until(failed).await;
    assert_eq!(why, DialError::AnotherMesh);
    let why = member.until(refused).await;
    assert!(
        matches!(&why, RefusalReason::RefusedByPeer(why) if why.contains("another mesh")),
        "{why}"
    );
}

#[test]
fn a_mesh_with_a_secret_needs_no_clock() {
    let trust = mesh(&NodeKey::generate());
    for seconds in [0, 1 << 36] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        assert_eq!(tls::check_own_chain(&trust, now), Ok(()));
    }
}

#[test]
fn files_that_peers_would_refuse_are_refused_at_the_start() {
    let ca = OwnCa::new("own");
    let other = OwnCa::new("other");
    let good = ca.sign(|_| {});
    let cert = good.certificate.pem();
    let key = good.key.serialize_pem();
    assert!(Trust::from_pem(&ca.pem, &cert, &key).is_ok());

    let not_trusted = |signed: &Signed| match ca.trust(signed) {
        Err(TrustError::NotTrusted(why)) => why,
        other => panic!("{other:?}"),
    };
    not_trusted(&ca.sign(expired));
    assert!(not_trusted(&other.sign(|_| {})).contains("no CA in the CA file signed it"));
    assert!(
        not_trusted(&OwnCa::new("own").sign(|_| {})).contains("no CA in the CA file signed it")
    );
    not_trusted(&ca.sign(|params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    }));
    let authority = ca.sign(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
    assert!(not_trusted(&authority).contains("that of a CA"));
    let strange = KeyPair::generate().unwrap().serialize_pem();
    let mismatch = Trust::from_pem(&ca.pem, &cert, &strange).unwrap_err();
    assert_eq!(mismatch, TrustError::KeyMismatch);
    let missing = |ca: &str, cert: &str, key: &str| Trust::from_pem(ca, cert, key).unwrap_err();
    assert_eq!(missing("", &cert, &key), TrustError::NoCa);
    assert_eq!(missing(&ca.pem, "", &key), TrustError::NoCertificate);
    assert_eq!(missing(&ca.pem, &cert, ""), TrustError::NoKey);
    let unusable = |cert: &str, key: &str| match missing(&ca.pem, cert, key) {
        TrustError::Unusable { why, .. } => why,
        other => panic!("{other:?}"),
    };
    for damage in [
        |pem: &str| pem.replacen('M', "!", 1),
        |pem: &str| pem[..pem.len() / 2].to_owned(),
    ] {
        assert!(unusable(&damage(&cert), &key).contains("damaged"));
        assert!(unusable(&cert, &damage(&key)).contains("damaged"));
    }
    assert!(unusable(VERSION_1, &key).contains("-extfile"));
    let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
    assert!(unusable(&cert, &encrypted).contains("passphrase"));
}

/// What `openssl x509 -req` makes of a request if nothing else is said.
const VERSION_1: &str = "-----BEGIN CERTIFICATE-----
MIG+MHICAQEwBQYDK2VwMAwxCjAIBgNVBAMMATEwHhcNMjYxMjIyMDM0NDAzWhcN
MzYxMjE5MDM0NDAzWjAMMQowCAYDVQQDDAExMCowBQYDK2VwAyEAnqV8WQ/Uj8If
TXPg13Gq27tnARa2tVyhF/YrpUYXOa4wBQYDK2VwA0EAnwsKgE4Qo1UDRO2UocW+
XTNFRKpu0hJ8z8ESKH6++rnhCvhWC6wtMSqGru9vkLY8m7SHK//0zXnShV0zMK90
BA==
-----END CERTIFICATE-----";

#[tokio::test]
async fn an_attached_process_is_refused_when_its_certificate_has_ended_and_gets_in_with_a_renewed_one()
 {
    let authority = crate::Authority::derive(&MeshSecret::from_bytes([42; 32]));
    let key = NodeKey::generate();
    let now = std::time::SystemTime::now();
    let hour = std::time::Duration::from_secs(3_600);
    let (id, ended) = authority.admit(key.public_key(), now - hour, &rolecast_membership::May::ALL);
    let trust = Trust::from_admission(&ended, &key).unwrap();
    let mut attached = Node::with_trust(trust.clone());
    let mut member = Node::start();
    assert_eq!(attached.id(), id);
    member.dial(&attached);
    member.until(failed).await;

    let of_another_mesh = crate::Authority::derive(&MeshSecret::generate());
    assert!(
        trust
            .renew(
                &of_another_mesh
                    .admit(key.public_key(), now + hour, &rolecast_membership::May::ALL)
                    .1
            )
            .is_err()
    );
    assert!(
        trust
            .renew(
                &authority
                    .admit(
                        NodeKey::generate().public_key(),
                        now + hour,
                        &rolecast_membership::May::ALL
                    )
                    .1
            )
            .is_err()
    );
    trust
        .renew(
            &authority
                .admit(key.public_key(), now + hour, &rolecast_membership::May::ALL)
                .1,
        )
        .unwrap();
    attached.dial(&member);
    attached.link_up().await;
    member.link_up().await;
}
