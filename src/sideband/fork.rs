//! Fork safety: a forked child inherits none of the agent's sockets.
//!
//! A forked child (a DataLoader worker, multiprocessing) inherits every descriptor but not the agent's thread. It would keep
//! the port bound after the parent exits and hold unread connections open. Every agent socket is therefore wrapped in
//! [`Owned`], and a `pthread_atfork` handler replaces each with /dev/null in the child.
//!
//! The handler cannot take a lock, which the agent's thread might have held at the fork, so descriptors are tracked in an
//! atomic bitset. They are replaced rather than closed, so that dropping an owner in the child cannot close an unrelated,
//! reused descriptor. All descriptors are also close-on-exec.

use std::os::fd::{AsRawFd, IntoRawFd, RawFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

/// Descriptors at or above this number are not replaced in a child. This is Linux's default per-process maximum.
const MOST: usize = 1 << 20;

/// Bitset of the descriptors owned by this process's agents. Untouched pages use no memory.
static OWNED: [AtomicU64; MOST / 64] = [const { AtomicU64::new(0) }; MOST / 64];
/// The descriptor of /dev/null, which replaces owned descriptors in a child.
static EMPTY: AtomicI32 = AtomicI32::new(-1);
/// Fork depth since the library was loaded: a child's count is its parent's plus one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Identifies the process that created an object, as distinct from its forked children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process(u64);

impl Process {
    pub fn this() -> Self {
        Self(FORKS.load(Ordering::Relaxed))
    }

    /// Returns false in a child forked after this value was created.
    pub fn is_this(self) -> bool {
        self == Self::this()
    }
}

/// Installs the fork handler, once per process.
pub fn guard() -> std::io::Result<()> {
    static INSTALLED: OnceLock<i32> = OnceLock::new();
    let failure = *INSTALLED.get_or_init(|| {
        match std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open("/dev/null")
        {
            Ok(empty) => EMPTY.store(empty.into_raw_fd(), Ordering::Release),
            Err(e) => return e.raw_os_error().unwrap_or(libc::EIO),
        }
        // SAFETY: the handler is a function of this library, which is never unloaded (Python unloads no module).
        unsafe { libc::pthread_atfork(None, None, Some(in_child)) }
    });
    match failure {
        0 => Ok(()),
        error => Err(std::io::Error::from_raw_os_error(error)),
    }
}

/// Runs in the child before `fork` returns. Uses only atomics, dup2 and fcntl, which neither lock nor allocate.
extern "C" fn in_child() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    let empty = EMPTY.load(Ordering::Acquire);
    for (word, bits) in OWNED.iter().enumerate() {
        let mut owned = bits.swap(0, Ordering::Relaxed);
        while owned != 0 {
            let fd = word * 64 + owned.trailing_zeros() as usize;
            // SAFETY: a bit is set after its socket is opened and cleared before it is closed, so `fd` is an agent's socket
            // and not a reused number. Its owner continues to own the replacement.
            // The child has one thread, so nothing can exec between the two calls.
            unsafe {
                libc::dup2(empty, fd as RawFd);
                libc::fcntl(fd as RawFd, libc::F_SETFD, libc::FD_CLOEXEC);
            }
            owned &= owned - 1;
        }
    }
}

/// A descriptor that forked children do not inherit. On drop, a socket is shut down before it is closed. That ends the
/// connection and frees the port even if a child, forked between opening the socket and setting its bit, still holds a copy.
pub struct Owned<S: AsRawFd>(pub S);

impl<S: AsRawFd> Owned<S> {
    pub fn new(descriptor: S) -> Self {
        let fd = descriptor.as_raw_fd() as usize;
        if let Some(bits) = OWNED.get(fd / 64) {
            bits.fetch_or(1 << (fd % 64), Ordering::Relaxed);
        }
        Self(descriptor)
    }
}

impl<S: AsRawFd> Drop for Owned<S> {
    fn drop(&mut self) {
        let fd = self.0.as_raw_fd();
        // SAFETY: the descriptor stays open until `self.0` is dropped, after this call. Non-sockets are unaffected.
        unsafe { libc::shutdown(fd, libc::SHUT_RDWR) };
        if let Some(bits) = OWNED.get(fd as usize / 64) {
            bits.fetch_and(!(1 << (fd as usize % 64)), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    /// Forks and returns a bitmask from the child: bit i is set if `fds[i]` is still a socket, and the next bit is
    /// `made.is_this()`. All must be close-on-exec. The child of a multithreaded process may only make async-signal-safe calls.
    fn in_a_child(fds: &[RawFd], made: Process) -> i32 {
        // SAFETY: the child only makes system calls and exits without running destructors or exit handlers.
        unsafe {
            let child = libc::fork();
            if child == 0 {
                let mut said = i32::from(made.is_this()) << fds.len();
                for (n, fd) in fds.iter().enumerate() {
                    let mut about: libc::stat = std::mem::zeroed();
                    let known = libc::fstat(*fd, &mut about) == 0;
                    said |= i32::from(known && about.st_mode & libc::S_IFMT == libc::S_IFSOCK) << n;
                    if libc::fcntl(*fd, libc::F_GETFD) != libc::FD_CLOEXEC {
                        libc::abort();
                    }
                }
                libc::_exit(said);
            }
            let mut status = 0;
            assert_eq!(libc::waitpid(child, &mut status, 0), child);
            assert!(libc::WIFEXITED(status));
            libc::WEXITSTATUS(status)
        }
    }

    #[test]
    fn only_the_child_loses_owned_descriptors() {
        guard().unwrap();
        guard().unwrap();
        let made = Process::this();
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let (other, _end) = UnixStream::pair().unwrap();
        // SAFETY: takes ownership of a new descriptor, which falls in another word of the bitset.
        let far = unsafe {
            let fd = libc::fcntl(other.as_raw_fd(), libc::F_DUPFD_CLOEXEC, 200);
            <UnixStream as std::os::fd::FromRawFd>::from_raw_fd(fd)
        };
        let owned = [Owned::new(theirs), Owned::new(far)];
        let fds = [
            owned[0].0.as_raw_fd(),
            owned[1].0.as_raw_fd(),
            other.as_raw_fd(),
        ];
        assert_eq!(
            in_a_child(&fds, made),
            0b0100,
            "only the third is not owned"
        );
        assert!(made.is_this());
        (&owned[0].0).write_all(b"x").unwrap();
        ours.read_exact(&mut [0]).unwrap();

        // After it is closed, the number can be reused.
        drop(owned);
        // SAFETY: the number is free; this takes ownership of the new descriptor.
        let next = unsafe {
            let fd = libc::fcntl(other.as_raw_fd(), libc::F_DUPFD_CLOEXEC, fds[1]);
            <UnixStream as std::os::fd::FromRawFd>::from_raw_fd(fd)
        };
        assert_eq!(in_a_child(&[next.as_raw_fd()], made), 0b01);
    }

    #[test]
    fn dropping_the_owner_ends_a_duplicated_connection() {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let _copy = theirs.try_clone().unwrap();
        drop(Owned::new(theirs));
        assert_eq!(ours.read(&mut [0]).unwrap(), 0);
    }
}
