//! Windows does not fork, and a new process inherits no socket of ours, so the fork guards have nothing to do.

use std::fs::File;
use std::path::Path;

/// A socket raises its next event only after a read that would block.
pub const SHORT_READ_REARMS: bool = false;

pub const HOW_TO_MAKE_A_KEY: &str = "generate one with: \
    python -c \"import secrets; open('FILE', 'w').write(secrets.token_hex(32))\"";

#[derive(Debug, Clone, Copy)]
pub struct Process;

impl Process {
    pub fn this() -> Self {
        Self
    }

    pub fn is_this(self) -> bool {
        true
    }
}

pub fn guard() -> std::io::Result<()> {
    Ok(())
}

pub struct Owned<S>(pub S);

impl<S> Owned<S> {
    pub fn new(socket: S) -> Self {
        Self(socket)
    }
}

/// Opens a regular file. Its access control list is not checked.
pub fn open_private(path: &Path) -> Result<File, String> {
    if path.is_dir() {
        return Err("it is a directory, not a regular file".into());
    }

    let file = File::open(path).map_err(|e| e.to_string())?;
    if !file.metadata().is_ok_and(|meta| meta.is_file()) {
        return Err("it is a device, not a regular file".into());
    }
    Ok(file)
}
