//! The encoding of plain `foca`'s packets. Its own codec would link an older postcard.

use std::io;

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) struct PostcardCodec;

impl<T: Serialize + DeserializeOwned> Codec<T> for PostcardCodec {
    type Error = io::Error;

    fn encode_header(&mut self, header: &Header<T>, buf: impl BufMut) -> io::Result<()> {
        put(header, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> io::Result<Header<T>> {
        take(buf)
    }

    fn encode_member(&mut self, member: &Member<T>, buf: impl BufMut) -> io::Result<()> {
        put(member, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> io::Result<Member<T>> {
        take(buf)
    }
}

fn put(value: &impl Serialize, mut buf: impl BufMut) -> io::Result<()> {
    let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
    if bytes.len() > buf.remaining_mut() {
        return Err(io::ErrorKind::WriteZero.into());
    }
    buf.put_slice(&bytes);
    Ok(())
}

/// `foca` passes contiguous buffers.
fn take<T: DeserializeOwned>(mut buf: impl Buf) -> io::Result<T> {
    let (value, rest) = postcard::take_from_bytes(buf.chunk()).map_err(io::Error::other)?;
    buf.advance(buf.remaining() - rest.len());
    Ok(value)
}
