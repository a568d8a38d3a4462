//! Reads the kernel's counters of a TCP socket, which neither `socket2` nor `rustix` offers.
#![allow(unsafe_code)] // calls getsockopt

use std::os::fd::{AsFd, AsRawFd as _};

/// Returns `TCP_INFO` (tcp(7)). Fields that the kernel does not know are 0, and so are all of them after an error.
pub(super) fn read(socket: impl AsFd) -> libc::tcp_info {
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the struct has only integers, so any bytes are valid. The kernel writes at most `length` bytes.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let fd = socket.as_fd().as_raw_fd();
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length);
        info
    }
}
