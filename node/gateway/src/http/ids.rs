//! The ids by which clients name requests, jobs, tickets and streams.

/// Returns a random id, so that a client with limited rights cannot guess it, and a late reply cannot match another request.
pub(crate) fn next_id() -> u64 {
    let bytes = ring::rand::generate(&ring::rand::SystemRandom::new());
    let bytes = bytes.expect("an operating system without entropy can run no TLS");
    // 53 bits are exact in JSON. All ids have the same length, so that a simulation repeats exactly.
    u64::from_le_bytes(bytes.expose()) >> 11 | 1 << 52
}
