//! A QUIC endpoint with the settings and the cipher of Rolecast's transport.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Endpoint, EndpointConfig, MtuDiscoveryConfig, ServerConfig, TokioRuntime,
    TransportConfig, VarInt,
};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, cipher_suite::TLS13_AES_128_GCM_SHA256};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{RootCertStore, version};
use serde::{Deserialize, Serialize};

use crate::Error;

pub(crate) const SERVER_NAME: &str = "bare-quic";

/// The certificate and the key that the processes of one benchmark share, in DER.
#[derive(Serialize, Deserialize)]
pub(crate) struct Identity {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl Identity {
    pub(crate) fn generate() -> Result<Self, Error> {
        let made = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
        Ok(Identity {
            certificate: made.cert.der().to_vec(),
            key: made.signing_key.serialize_der(),
        })
    }

    /// An endpoint that dials and can be dialled.
    pub(crate) fn endpoint(&self) -> Result<Endpoint, Error> {
        let certificate = CertificateDer::from(self.certificate.clone());
        let key = PrivateKeyDer::try_from(self.key.clone())?;
        let transport = Arc::new(transport());
        let mut server =
            ServerConfig::with_crypto(Arc::new(server_crypto(certificate.clone(), key)?));
        server.transport_config(transport.clone());
        let mut client = ClientConfig::new(Arc::new(client_crypto(certificate)?));
        client.transport_config(transport);

        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        let state = quinn::udp::UdpSocketState::new((&socket).into())?;
        state
            .set_recv_buffer_size((&socket).into(), SOCKET_BUFFER)
            .and_then(|()| state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER))?;
        let mut config = EndpointConfig::default();
        config.max_udp_payload_size(PACKET_BYTES)?;
        let mut endpoint = Endpoint::new(config, Some(server), socket, Arc::new(TokioRuntime))?;
        endpoint.set_default_client_config(client);
        Ok(endpoint)
    }
}

fn server_crypto(
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
) -> Result<QuicServerConfig, Error> {
    let config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    Ok(QuicServerConfig::try_from(config)?)
}

fn client_crypto(certificate: CertificateDer<'static>) -> Result<QuicClientConfig, Error> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate)?;
    let config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(QuicClientConfig::try_from(config)?)
}

// As in the transport, whatever the version of rustls calls deprecated.
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![TLS13_AES_128_GCM_SHA256],
        ..ring::default_provider()
    })
}

/// The settings of Rolecast's transport for a peer on loopback.
fn transport() -> TransportConfig {
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(PACKET_BYTES);
    let mut config = TransportConfig::default();
    config
        .initial_mtu(PACKET_BYTES)
        .mtu_discovery_config(Some(mtu_discovery))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(u64::from(CONNECTION_WINDOW))
        .max_idle_timeout(Some(IDLE.try_into().expect("ten seconds are in range")))
        .keep_alive_interval(Some(KEEP_ALIVE));
    config
}

/// These are the transport's own.
const PACKET_BYTES: u16 = 8952;
const STREAM_WINDOW: u32 = 8 << 20;
const CONNECTION_WINDOW: u32 = 2 * STREAM_WINDOW + (1 << 20);
const SOCKET_BUFFER: usize = 4 << 20;
const IDLE: Duration = Duration::from_secs(10);
const KEEP_ALIVE: Duration = Duration::from_secs(3);
