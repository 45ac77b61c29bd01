//! Lines of the standard input, read by a thread of its own so that a terminal that says nothing holds nothing up.

use std::io::{self, BufRead as _, BufReader, Read};

use rolecast::Bytes;
use tokio::sync::mpsc;

use crate::terminal::failure::Failure;
use crate::terminal::human;

/// The lines of the standard input, without their ends; an empty line is an empty message.
pub(crate) struct Lines {
    blocks: mpsc::Receiver<Block>,
    current: std::vec::IntoIter<Bytes>,
    failed: Option<io::Error>,
}

/// Lines that were there together, and why no more follow.
type Block = (Vec<Bytes>, Option<io::Error>);

impl Lines {
    /// Starts to read lines of at most `bytes_max` bytes.
    pub(crate) fn of_stdin(bytes_max: usize) -> Self {
        // Few blocks wait, so that the input's writer is held back when the mesh is slower.
        let (send, blocks) = mpsc::channel(BLOCKS_MAX);
        std::thread::spawn(move || {
            let input = BufReader::with_capacity(BUFFER_BYTES, io::stdin().lock());
            read_blocks(input, bytes_max, &send);
        });
        Lines {
            blocks,
            current: Vec::new().into_iter(),
            failed: None,
        }
    }

    /// The next line; `None` after the last.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(line) = self.current.next() {
                return Ok(Some(line));
            }
            if let Some(error) = self.failed.take() {
                return Err(unreadable_input(&error));
            }
            let Some((lines, failed)) = self.blocks.recv().await else {
                return Ok(None);
            };
            self.current = lines.into_iter();
            self.failed = failed;
        }
    }
}

/// Says why there is nothing to send.
pub(crate) fn unreadable_input(error: &io::Error) -> Failure {
    Failure::failed(format!("the standard input cannot be read: {error}"))
}

/// Hands blocks on until the input ends or the receiver is dropped.
fn read_blocks(input: BufReader<impl Read>, bytes_max: usize, send: &mpsc::Sender<Block>) {
    let mut input = Input {
        reader: input,
        bytes_max,
        lines: 0,
    };
    loop {
        let (lines, end) = input.read_block();
        let (failed, ended) = match end {
            End::More => (None, false),
            End::OfInput => (None, true),
            End::Failed(error) => (Some(error), true),
        };
        if send.blocking_send((lines, failed)).is_err() || ended {
            return;
        }
    }
}

/// What is read line by line.
struct Input<R> {
    reader: BufReader<R>,
    /// The longest line that is taken.
    bytes_max: usize,
    /// How many lines were read.
    lines: u64,
}

/// How a block ended.
enum End {
    /// Nothing more was there at that moment.
    More,
    /// With the input.
    OfInput,
    /// With an error.
    Failed(io::Error),
}

impl<R: Read> Input<R> {
    /// Waits for one line, and takes what can be had with it without waiting.
    fn read_block(&mut self) -> (Vec<Bytes>, End) {
        let mut lines = Vec::new();
        loop {
            match self.read_line() {
                Ok(Some(line)) => lines.push(line),
                Ok(None) => return (lines, End::OfInput),
                Err(error) => return (lines, End::Failed(error)),
            }
            if lines.len() == BLOCK_LINES_MAX || !self.reader.buffer().contains(&b'\n') {
                return (lines, End::More);
            }
        }
    }

    /// One line without its end.
    fn read_line(&mut self) -> io::Result<Option<Bytes>> {
        let mut line = Vec::new();
        let most = (self.bytes_max + BYTE_ORDER_MARK.len() + LINE_END_BYTES) as u64;
        let reader = self.reader.by_ref();
        reader.take(most).read_until(b'\n', &mut line)?;
        if self.lines == 0 && line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
        }
        if line.is_empty() {
            return Ok(None);
        }
        self.lines += 1;
        if line.ends_with(b"\n") {
            line.pop();
            if line.ends_with(b"\r") {
                line.pop();
            }
        }
        if line.len() > self.bytes_max {
            return Err(io::Error::other(format!(
                "line {} has more than {} bytes, which is the most that a message can have; `rolecast send --file` sends a file of any length to every holder, but does not keep it",
                human::count(self.lines),
                human::count(self.bytes_max as u64)
            )));
        }
        Ok(Some(line.into()))
    }
}

/// U+FEFF in UTF-8, with which some editors begin a file.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// The longest end of a line.
const LINE_END_BYTES: usize = 2;
/// So much is read at once.
const BUFFER_BYTES: usize = 64 << 10;
/// So many blocks wait at most.
const BLOCKS_MAX: usize = 4;
/// So many lines are in a block at most.
const BLOCK_LINES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a text to its end: the lines of each block, and the error.
    fn blocks(text: impl AsRef<[u8]>, bytes_max: usize) -> (Vec<Vec<String>>, Option<String>) {
        let (send, mut receive) = mpsc::channel(16);
        read_blocks(BufReader::new(text.as_ref()), bytes_max, &send);
        drop(send);
        let mut blocks = Vec::new();
        let mut failed = None;
        while let Some((lines, error)) = receive.blocking_recv() {
            let lines = lines
                .iter()
                .map(|line| String::from_utf8_lossy(line).into_owned());
            blocks.push(lines.collect());
            failed = failed.or(error.map(|error| error.to_string()));
        }
        (blocks, failed)
    }

    #[test]
    fn lines_come_without_their_ends() {
        let (read, failed) = blocks("a\n\nb\r\nlast", 8);
        assert_eq!(read.concat(), ["a", "", "b", "last"]);
        assert_eq!(failed, None);
        assert_eq!(read[0].len(), 3, "whole lines come together");
    }

    #[test]
    fn long_lines_are_refused_after_those_before() {
        let (read, failed) = blocks("1234\n12345\nmore\n", 4);
        assert_eq!(read.concat(), ["1234"]);
        let failed = failed.unwrap();
        for part in ["line 2 has more than 4 bytes", "`rolecast send --file`"] {
            assert!(failed.contains(part), "{failed}");
        }
    }

    #[test]
    fn a_byte_order_mark_is_no_part_of_the_first_line() {
        for (text, lines) in [
            ("\u{feff}1234\r\n\u{feff}\n", &["1234", "\u{feff}"][..]),
            ("\u{feff}\n", &[""]),
            ("\u{feff}", &[]),
        ] {
            let (read, failed) = blocks(text, 4);
            assert_eq!(
                (read.concat(), failed),
                (lines.iter().map(|&line| line.to_owned()).collect(), None)
            );
        }
    }
}
