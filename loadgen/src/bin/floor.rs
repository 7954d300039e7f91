//! `floor` measures the least work that a durable log must do, as a reference for a broker's throughput and CPU time.
//!
//! One server thread receives frames over loopback into an aligned buffer, checksums them, writes them once with
//! O_DIRECT and O_DSYNC to a pre-written file, and acknowledges each frame. The server parses nothing and keeps no
//! index. A client thread keeps a fixed number of frames in flight on each connection.
//!
//! This program must not use the engine: a slower engine would otherwise lower the reference too.

#![allow(clippy::disallowed_methods, reason = "the floor is independent of the engine and its Io")]

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use clap::builder::RangedU64ValueParser;

/// Alignment in bytes of the address, position and length of a direct write.
const BLOCK: usize = 4096;
/// Maximum size of one write, to the file or to a socket.
const BUFFER_BYTES: usize = 2 << 20;
/// Writes wrap around to the start of the file at this size.
const FILE_BYTES: usize = 256 << 20;
/// About the size of a Produce response for one partition.
const ACK_BYTES: usize = 48;
/// Both threads use blocking writes. To rule out a deadlock, all acknowledgements of a connection must fit into its
/// socket buffers.
const MAX_IN_FLIGHT: u64 = 256;

/// Measure the least cost of a durable log: receive, checksum, write once, acknowledge. Prints the result as JSON.
#[derive(Debug, Parser)]
#[command(name = "floor", version)]
struct Args {
    /// Existing directory on the disk under test, for a temporary file of 256 MiB
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Size of each request
    #[arg(long, value_name = "BYTES", default_value_t = 65536, value_parser = up_to(64 << 20))]
    frame_bytes: usize,
    /// Number of TCP connections
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = up_to(10_000))]
    connections: usize,
    /// Number of unacknowledged requests per connection
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = up_to(MAX_IN_FLIGHT))]
    in_flight: usize,
    /// Duration of the measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0)]
    duration: f64,
}

fn up_to(max: u64) -> RangedU64ValueParser<usize> {
    (1..=max).into()
}

fn main() -> Result<()> {
    let Args { dir, frame_bytes, connections, in_flight, duration } = Args::parse();
    let duration = Duration::try_from_secs_f64(duration).context("invalid --duration")?;
    let mut memory = vec![1; BUFFER_BYTES + BLOCK];
    let padding = memory.as_ptr().align_offset(BLOCK);
    let buffer = &mut memory[padding..][..BUFFER_BYTES];
    let file = prewritten_file(&dir, buffer).with_context(|| format!("cannot write a file in {}", dir.display()))?;
    let (clients, servers) = connect(connections).context("cannot connect over loopback")?;
    // The client runs until the process exits. If the client fails, its sockets close and the server reports an error.
    std::thread::spawn(move || send_frames(&clients, frame_bytes, in_flight));

    let (start, cpu_before) = (Instant::now(), system::thread_cpu_seconds()?);
    let frames = serve(&servers, &file, buffer, frame_bytes, duration)?;
    let (seconds, cpu) = (start.elapsed().as_secs_f64(), system::thread_cpu_seconds()? - cpu_before);
    ensure!(frames > 0, "no request was acknowledged; increase --duration");
    let bytes = (frames * frame_bytes) as f64;
    let report = serde_json::json!({
        "mb_per_s": bytes / 1e6 / seconds,
        "requests_per_s": frames as f64 / seconds,
        "cpu_s_per_gb": cpu / (bytes / 1e9),
        "cpu_us_per_request": cpu * 1e6 / frames as f64,
    });
    println!("{report}");
    Ok(())
}

/// Creates a file with all blocks written, so that later writes allocate nothing. The file is unlinked at once, so
/// that even a killed process leaves no data behind.
fn prewritten_file(dir: &Path, buffer: &[u8]) -> io::Result<File> {
    let path = dir.join(format!("floor-{}", std::process::id()));
    let file = File::options().write(true).create_new(true).custom_flags(libc::O_DIRECT | libc::O_DSYNC).open(&path)?;
    std::fs::remove_file(path)?;
    for position in (0..FILE_BYTES).step_by(buffer.len()) {
        file.write_all_at(buffer, position as u64)?;
    }
    Ok(file)
}

/// Returns the client ends and the server ends of `count` connections.
fn connect(count: usize) -> io::Result<(Vec<TcpStream>, Vec<TcpStream>)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let pair = |_| {
        let client = TcpStream::connect(listener.local_addr()?)?;
        let (server, _) = listener.accept()?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        Ok((client, server))
    };
    (0..count).map(pair).collect()
}

/// Sends `in_flight` frames on each connection, then one frame for each acknowledgement. Returns only on an error.
fn send_frames(streams: &[TcpStream], frame_bytes: usize, in_flight: usize) -> Result<()> {
    let mut buffer = vec![1; BUFFER_BYTES];
    let mut poller = system::Poller::new(streams)?;
    let mut received = vec![0; streams.len()];
    for stream in streams {
        send(stream, &buffer, frame_bytes * in_flight)?;
    }
    loop {
        for index in poller.readable()? {
            received[index] += receive(&streams[index], &mut buffer)?;
            send(&streams[index], &buffer, received[index] / ACK_BYTES * frame_bytes)?;
            received[index] %= ACK_BYTES;
        }
    }
}

/// Makes the bytes available on all connections durable with one write, acknowledges the complete frames, and repeats.
/// Returns the number of acknowledged frames.
fn serve(
    streams: &[TcpStream],
    file: &File,
    buffer: &mut [u8],
    frame_bytes: usize,
    duration: Duration,
) -> Result<usize> {
    let mut poller = system::Poller::new(streams)?;
    let mut received = vec![0; streams.len()];
    let (start, mut frames, mut position) = (Instant::now(), 0, 0);
    while start.elapsed() < duration {
        let mut used = 0;
        for index in poller.readable()? {
            let bytes = receive(&streams[index], &mut buffer[used..])?;
            received[index] += bytes;
            used += bytes;
            if used == buffer.len() {
                break;
            }
        }
        std::hint::black_box(crc32c::crc32c(&buffer[..used]));
        let size = used.next_multiple_of(BLOCK);
        if position + size > FILE_BYTES {
            position = 0;
        }
        file.write_all_at(&buffer[..size], position as u64).context("cannot write to the file")?;
        position += size;
        for (stream, bytes) in streams.iter().zip(&mut received) {
            send(stream, buffer, *bytes / frame_bytes * ACK_BYTES)?;
            frames += *bytes / frame_bytes;
            *bytes %= frame_bytes;
        }
    }
    Ok(frames)
}

/// Sends `bytes` bytes, repeating `filler` as often as necessary.
fn send(mut stream: &TcpStream, filler: &[u8], bytes: usize) -> io::Result<()> {
    (0..bytes).step_by(filler.len()).try_for_each(|sent| stream.write_all(&filler[..filler.len().min(bytes - sent)]))
}

fn receive(mut stream: &TcpStream, buffer: &mut [u8]) -> Result<usize> {
    let bytes = stream.read(buffer)?;
    ensure!(bytes > 0, "a connection closed during the measurement");
    Ok(bytes)
}

#[allow(unsafe_code, reason = "the standard library has neither epoll nor CPU clocks")]
mod system {
    use std::io;
    use std::net::TcpStream;
    use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

    fn check(result: i32) -> io::Result<i32> {
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
    }

    pub(super) fn thread_cpu_seconds() -> io::Result<f64> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is valid for writes.
        check(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) })?;
        Ok(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
    }

    /// A level-triggered epoll instance for a fixed list of streams.
    pub(super) struct Poller {
        epoll: OwnedFd,
        events: Vec<libc::epoll_event>,
    }

    impl Poller {
        pub(super) fn new(streams: &[TcpStream]) -> io::Result<Poller> {
            // SAFETY: a successful call returns a new descriptor, which has no other owner.
            let epoll = unsafe { OwnedFd::from_raw_fd(check(libc::epoll_create1(0))?) };
            let mut events = Vec::new();
            for (index, stream) in streams.iter().enumerate() {
                let mut event = libc::epoll_event { events: libc::EPOLLIN as u32, u64: index as u64 };
                // SAFETY: both descriptors are open, and `event` is valid during the call.
                check(unsafe {
                    libc::epoll_ctl(epoll.as_raw_fd(), libc::EPOLL_CTL_ADD, stream.as_raw_fd(), &mut event)
                })?;
                events.push(event);
            }
            Ok(Poller { epoll, events })
        }

        /// Waits for input and returns the indexes of the readable streams. The result is empty after a signal.
        pub(super) fn readable(&mut self) -> io::Result<impl Iterator<Item = usize>> {
            let (capacity, events) = (self.events.len() as i32, self.events.as_mut_ptr());
            // SAFETY: `events` is valid for writes of `capacity` entries.
            let count = match check(unsafe { libc::epoll_wait(self.epoll.as_raw_fd(), events, capacity, -1) }) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
                result => result?,
            };
            Ok(self.events[..count as usize].iter().map(|event| event.u64 as usize))
        }
    }
}
