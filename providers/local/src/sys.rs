//! Wrappers for the few unsafe system calls, each with its safety argument.

use std::os::fd::{BorrowedFd, RawFd};
use std::{fs, io};

use rustix::process::Signal;
use rustix::thread::UnshareFlags;

/// The signal that asks systemd as PID 1 to power off cleanly: `SIGRTMIN+3` in glibc's numbering.
pub(crate) fn poweroff_signal() -> Signal {
    const SIGRTMIN: i32 = 34;
    #[expect(
        unsafe_code,
        reason = "a real-time signal that the C library leaves to programs; it is only sent to others"
    )]
    unsafe {
        Signal::from_raw_unchecked(SIGRTMIN + 3)
    }
}

/// Moves the calling process, which must be single-threaded, into new namespaces.
pub(crate) fn unshare(flags: UnshareFlags) -> io::Result<()> {
    assert!(!flags.contains(UnshareFlags::FILES), "the file descriptor table must stay shared");
    #[expect(unsafe_code, reason = "only `FILES` is dangerous, and no caller passes it")]
    unsafe {
        rustix::thread::unshare_unsafe(flags)?;
    }
    Ok(())
}

/// Marks every descriptor except the standard three as close-on-exec, including inherited ones.
pub(crate) fn set_cloexec_on_all_descriptors() -> io::Result<()> {
    for entry in fs::read_dir("/proc/self/fd")? {
        let Ok(fd) = entry?.file_name().to_string_lossy().parse::<RawFd>() else { continue };
        if fd <= 2 {
            continue;
        }
        #[expect(unsafe_code, reason = "borrowed for one call; a descriptor closed meanwhile gives EBADF")]
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        match rustix::io::ioctl_fioclex(fd) {
            Ok(()) | Err(rustix::io::Errno::BADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
