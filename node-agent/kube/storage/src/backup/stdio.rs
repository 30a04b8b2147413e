//! Connects the standard streams to a Unix socket.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;

const BUFFER_BYTES: usize = 256 << 10;

/// Copies in both directions, until the standard input or the socket ends.
pub fn connect(socket: &UnixStream) -> io::Result<()> {
    // A larger pipe saves context switches. The input may also be something else.
    let _ = rustix::pipe::fcntl_setpipe_size(io::stdin(), BUFFER_BYTES);

    let writer = socket.try_clone()?;
    std::thread::spawn(move || {
        forward(io::stdin(), &writer);
        writer.shutdown(Shutdown::Both)
    });

    let unbuffered_stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    forward(socket, unbuffered_stdout);
    Ok(())
}

/// Copies until either side ends. `io::copy` would use `splice`, which locks a pipe while it waits for the socket.
fn forward(mut source: impl Read, mut target: impl Write) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(count @ 1..) = source.read(&mut buffer) {
        if target.write_all(&buffer[..count]).is_err() {
            return;
        }
    }
}
