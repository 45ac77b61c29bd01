//! Large payloads as they come: gathered to be shown, written into files, or counted and dropped.

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rolecast::{Bytes, Headers, LargeMessage, NodeId, PayloadReader, RoleName};
use tokio::fs;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Reads large payloads while other messages go on.
pub(crate) struct Larges {
    /// Where they are written, if anywhere.
    dir: Option<Arc<Path>>,
    reading: JoinSet<Read>,
    /// The kilobytes that payloads may take up until they are shown.
    room: Arc<Semaphore>,
}

/// A large payload that has been read to its end.
pub(crate) struct Read {
    pub(crate) role: RoleName,
    pub(crate) origin: NodeId,
    pub(crate) epoch: u64,
    pub(crate) seq: Option<u64>,
    pub(crate) headers: Headers,
    /// How many bytes came.
    pub(crate) bytes: u64,
    /// All of them, if they are complete and few enough to be shown.
    pub(crate) payload: Option<Bytes>,
    /// The file that has them, if they were to be kept.
    pub(crate) file: Option<PathBuf>,
    /// Why it is not complete, if so.
    pub(crate) problem: Option<String>,
    /// What it takes up as long as it is not shown.
    room: Option<OwnedSemaphorePermit>,
}

/// A large payload that is gathered to be shown.
pub(crate) struct Gathering {
    read: Read,
    reader: PayloadReader,
    /// What has come; nothing once that is too much to be shown.
    gathered: Option<Vec<u8>>,
}

/// A payload that can be shown in its place, or one that is too long for that or takes too long.
pub(crate) type Gathered = Result<Box<Read>, Box<Gathering>>;

/// A longer payload is counted instead of shown: the longest line that `rolecast send` takes has as many bytes.
const SHOWN_BYTES_MAX: u64 = 16 << 20;
/// So many payloads of that length may be gathered at once, and more that are shorter.
const SHOWN_AT_ONCE: usize = 16;
/// So long a sender's next messages wait for a payload.
const PLACE_PATIENCE: Duration = Duration::from_secs(10);

impl Larges {
    pub(crate) fn new(dir: Option<PathBuf>) -> Self {
        Larges {
            dir: dir.map(Arc::from),
            reading: JoinSet::new(),
            room: Arc::new(Semaphore::new(
                SHOWN_AT_ONCE * kilobytes(SHOWN_BYTES_MAX) as usize,
            )),
        }
    }

    /// Starts to read; one that is to be shown in its place is given back, to be gathered.
    pub(crate) fn read(
        &mut self,
        large: LargeMessage,
    ) -> Option<impl Future<Output = Gathered> + Send + use<>> {
        let mut read = Read::of(&large);
        if let Some(dir) = self.dir.clone() {
            self.reading.spawn(async move {
                let written = read.write(large, &dir).await;
                read.ended(written)
            });
            return None;
        }
        // A payload of unknown length may be as long as the most that is shown.
        let most = large.length().unwrap_or(SHOWN_BYTES_MAX);
        let room = Arc::clone(&self.room).try_acquire_many_owned(kilobytes(most));
        read.room = room.ok().filter(|_| most <= SHOWN_BYTES_MAX);
        let gathering = Gathering {
            gathered: read.room.is_some().then(Vec::new),
            read,
            reader: large.into_reader(),
        };
        if gathering.gathered.is_none() {
            self.go_on(gathering);
            return None;
        }
        Some(gathering.in_place())
    }

    /// Reads the rest of a payload that later messages have stopped waiting for.
    pub(crate) fn go_on(&mut self, gathering: Gathering) {
        self.reading.spawn(gathering.gather_rest());
    }

    /// The next one that has been read; waits for ever if none is being read.
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Read {
        match self.reading.join_next().await {
            Some(Ok(read)) => read,
            // A panic is shown by its task; there is nothing to tell of what was read.
            Some(Err(_)) | None => std::future::pending().await,
        }
    }
}

impl Gathering {
    /// Gathers it as long as its sender's next messages wait for it.
    async fn in_place(mut self) -> Gathered {
        let deadline = Instant::now() + PLACE_PATIENCE;
        while self.gathered.is_some() {
            match timeout_at(deadline, self.take_chunk()).await {
                Ok(Ok(true)) => {}
                Ok(ended) => return Ok(Box::new(self.ended(ended.map(drop)))),
                Err(_) => break,
            }
        }
        Err(Box::new(self))
    }

    async fn gather_rest(mut self) -> Read {
        loop {
            match self.take_chunk().await {
                Ok(true) => {}
                ended => return self.ended(ended.map(drop)),
            }
        }
    }

    /// Takes what comes next; says whether there was any. Cancel safe.
    async fn take_chunk(&mut self) -> io::Result<bool> {
        let Some(chunk) = self.reader.chunk().await? else {
            return Ok(false);
        };
        self.read.bytes += chunk.len() as u64;
        if self.read.bytes > SHOWN_BYTES_MAX {
            self.gathered = None;
            self.read.room = None;
        }
        if let Some(gathered) = &mut self.gathered {
            gathered.extend(&chunk);
        }
        Ok(true)
    }

    fn ended(mut self, ended: io::Result<()>) -> Read {
        let whole = self.gathered.filter(|_| ended.is_ok());
        self.read.payload = whole.map(Bytes::from);
        self.read.ended(ended)
    }
}

impl Read {
    fn of(large: &LargeMessage) -> Self {
        Read {
            role: large.role().clone(),
            origin: large.origin(),
            epoch: large.epoch().0,
            seq: large.seq().map(|seq| seq.0),
            headers: large.headers().clone(),
            bytes: 0,
            payload: None,
            file: None,
            problem: None,
            room: None,
        }
    }

    /// Whether all of it came and was dropped, because it is too much to be shown.
    pub(crate) fn is_dropped(&self) -> bool {
        self.problem.is_none() && self.file.is_none() && self.payload.is_none()
    }

    fn ended(mut self, ended: io::Result<()>) -> Self {
        self.problem = ended.err().map(|error| error.to_string());
        self
    }

    /// Writes it into a file, which has its name only once it is complete.
    async fn write(&mut self, large: LargeMessage, dir: &Path) -> io::Result<()> {
        let path = dir.join(self.file_name());
        // Another command may write the same payload into the same directory.
        let part = path.with_extension(format!("{}.part", std::process::id()));
        fs::create_dir_all(dir).await?;
        let written = self.write_part(large, &part).await;
        if let Err(error) = written {
            // What is left of it is of no use, and was reported.
            let _ = fs::remove_file(&part).await;
            return Err(error);
        }
        fs::rename(&part, &path).await?;
        self.file = Some(path);
        Ok(())
    }

    async fn write_part(&mut self, large: LargeMessage, part: &Path) -> io::Result<()> {
        let mut file = fs::File::create(part).await?;
        let mut reader = large.into_reader();
        while let Some(chunk) = reader.chunk().await? {
            file.write_all(&chunk).await?;
            self.bytes += chunk.len() as u64;
        }
        file.flush().await
    }

    /// A name that no other payload has, without anything in it that means something to a file system.
    fn file_name(&self) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        let role: String = self.role.as_str().chars().map(plain).collect();
        let seq = self.seq.unwrap_or(0);
        format!("{role}-{}-{}-{seq}", self.origin, self.epoch)
    }
}

/// What a payload of at most that length may take up.
fn kilobytes(bytes: u64) -> u32 {
    u32::try_from((bytes >> 10) + 1).unwrap_or(u32::MAX)
}
