//! Linux and macOS.

pub use crate::fork::{Owned, Process, guard};
use std::fs::{File, FileType, OpenOptions};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// After a short read, more data raises a new event.
pub const SHORT_READ_REARMS: bool = true;

pub const HOW_TO_MAKE_A_KEY: &str = "generate one with: (umask 077; openssl rand -hex 32 > FILE)";

/// Opens the file and validates its type, owner and mode.
pub fn open_private(path: &Path) -> Result<File, String> {
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(path)
        .map_err(|e| match e.raw_os_error() {
            Some(libc::ENXIO) => "it is a socket or a device, not a regular file".to_owned(),
            _ => e.to_string(),
        })?;
    let meta = file.metadata().map_err(|e| e.to_string())?;
    if !meta.is_file() {
        let kind = kind(meta.file_type());
        return Err(format!("it is a {kind}, not a regular file"));
    }
    // SAFETY: geteuid has no arguments and cannot fail.
    let me = unsafe { libc::geteuid() };
    if !trusted(meta.uid(), me) {
        return Err(format!(
            "it belongs to user {}, who could change it; it must belong to this process's user, {me}, or to root",
            meta.uid()
        ));
    }
    let mode = meta.mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(format!(
            "its mode is {mode:04o}, but only its owner may have access; run chmod 600 on it"
        ));
    }
    Ok(file)
}

/// Returns whether the owner is the current user or root.
pub fn trusted(owner: u32, me: u32) -> bool {
    owner == me || owner == 0
}

fn kind(file: FileType) -> &'static str {
    if file.is_dir() {
        "directory"
    } else if file.is_fifo() {
        "FIFO"
    } else if file.is_char_device() || file.is_block_device() {
        "device"
    } else {
        "special file"
    }
}
