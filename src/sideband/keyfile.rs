//! Reads the key file: 64 hexadecimal digits in a regular file that, on Unix, only its owner can read.
//!
//! Anything else is an error. The file is opened in non-blocking mode, so a FIFO or device cannot hang the caller. Checks
//! apply to the open descriptor rather than the path, which avoids a TOCTOU race. Symbolic links are followed, since secrets
//! are often mounted that way. Error messages never include the file's contents.

use super::session::Key;
use crate::error::{Error, Result};
use crate::system::{HOW_TO_MAKE_A_KEY as HOW, open_private};
use std::io::Read;
use std::path::Path;
use zeroize::Zeroizing;

/// Maximum file size, including whitespace around the digits.
const MOST: usize = 256;
/// One extra byte, to detect a longer file.
const ROOM: usize = MOST + 1;
const DIGITS: usize = 64;

/// Reads the key.
pub fn read(path: &Path) -> Result<Key> {
    let fail = |what: String| Error(format!("key file {}: {what}", path.display()));
    let file = open_private(path).map_err(fail)?;
    // Preallocated: a reallocation would leave a copy of the key that is never zeroized.
    let mut bytes = Zeroizing::new(Vec::with_capacity(ROOM));
    file.take(ROOM as u64)
        .read_to_end(&mut bytes)
        .map_err(|e| fail(e.to_string()))?;
    parse(&bytes).map_err(fail)
}

fn parse(bytes: &[u8]) -> std::result::Result<Key, String> {
    if bytes.len() > MOST {
        return Err(format!(
            "it has more than {MOST} bytes, but a key is {DIGITS} hexadecimal digits"
        ));
    }
    if bytes.starts_with(b"\xef\xbb\xbf") {
        return Err("it begins with a byte order mark (BOM): save it as plain ASCII".into());
    }
    let text = std::str::from_utf8(bytes)
        .map_err(|_| format!("it is not text, but a key is {DIGITS} hexadecimal digits; {HOW}"))?
        .trim_ascii();
    if text.is_empty() {
        return Err(format!("it is empty; {HOW}"));
    }
    let (count, lines) = (text.chars().count(), text.lines().count());
    if lines != 1 {
        return Err(format!(
            "it has {lines} lines, but a key is one line of {DIGITS} hexadecimal digits, without comments"
        ));
    }
    if let Some(at) = text.chars().position(|c| !c.is_ascii_hexdigit()) {
        return Err(format!(
            "character {} is not a hexadecimal digit (0-9, a-f, A-F), but a key is {DIGITS} hexadecimal digits; {HOW}",
            at + 1
        ));
    }
    if count != DIGITS {
        return Err(format!(
            "it has {count} hexadecimal digits, but a key has {DIGITS}; {HOW}"
        ));
    }
    let first = text.chars().next();
    if text.chars().all(|c| Some(c) == first) {
        return Err(format!(
            "all its digits are the same, which is not a secure key; {HOW}"
        ));
    }
    Key::from_hex(text).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::trusted;
    use std::os::unix::ffi::OsStringExt;
    use std::os::unix::fs::PermissionsExt;

    const DIGIT: &str = "0f1e2d3c4b5a69788796a5b4c3d2e1f00f1e2d3c4b5a69788796a5b4c3d2e1f0";

    /// Parses `bytes` and returns the key's digits or the error message.
    fn said(bytes: impl AsRef<[u8]>) -> String {
        parse(bytes.as_ref()).map_or_else(|e| e, |key| key.to_hex())
    }

    #[test]
    fn parses_valid_keys_and_explains_invalid_ones() {
        let spaces = " ".repeat(90);
        for read in [
            DIGIT.to_owned(),
            format!("{DIGIT}\n"),
            format!("{DIGIT}\r\n"),
            format!("  {DIGIT}\t\n\n"),
            DIGIT.to_uppercase(),
            format!("{spaces}{DIGIT}{spaces}"),
            format!("{DIGIT}{}", " ".repeat(MOST - DIGITS)),
        ] {
            assert_eq!(said(&read), DIGIT, "{read:?}");
        }
        for (bytes, says) in [
            ("".into(), "it is empty"),
            ("\n".into(), "it is empty"),
            (DIGIT[1..].to_owned(), "63 hexadecimal digits"),
            (format!("{DIGIT}0"), "65 hexadecimal digits"),
            (format!("\u{feff}{DIGIT}"), "byte order mark"),
            (format!("# key\n{DIGIT}"), "2 lines"),
            (format!("{DIGIT}\n{DIGIT}"), "2 lines"),
            (format!("{DIGIT} # key"), "character 65"),
            (format!("0x{DIGIT}"), "character 2"),
            (format!("{}é", &DIGIT[1..]), "character 64"),
            ("0".repeat(64), "the same"),
            (format!("{}{DIGIT}", " ".repeat(300)), "more than 256 bytes"),
        ] {
            let said = said(&bytes);
            assert!(said.contains(says), "{bytes:?}: {said}");
            assert!(!said.contains(&DIGIT[8..32]), "key leaked: {said}");
        }
        assert!(said([0xff; 64]).contains("not text"));
        assert!(said([b'0'; 1000]).contains("more than 256 bytes"));
    }

    #[test]
    fn opens_only_private_regular_files() {
        let folder = std::env::temp_dir().join(format!("tsugi-key-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("key");
        std::fs::write(&path, DIGIT).unwrap();
        for mode in [
            0o644, 0o640, 0o604, 0o660, 0o601, 0o610, 0o400, 0o600, 0o700,
        ] {
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            let read = read(&path);
            match mode & 0o077 {
                0 => assert!(read.is_ok(), "{mode:o}"),
                _ => {
                    let said = read.err().unwrap().to_string();
                    let expected = [&format!("{mode:04o}"), "chmod 600", "key"];
                    assert!(expected.iter().all(|e| said.contains(*e)), "{said}");
                }
            }
        }
        let link = folder.join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(read(&link).is_ok());
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        assert!(read(&link).is_err(), "the target's mode must be checked");
        let loose = folder.join("nothing");
        std::os::unix::fs::symlink(folder.join("nowhere"), &loose).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(folder.join("s")).unwrap();
        let fifo = std::ffi::CString::new(folder.join("f").into_os_string().into_vec()).unwrap();
        // SAFETY: the name is NUL-terminated.
        assert_eq!(unsafe { libc::mkfifo(fifo.as_ptr(), 0o600) }, 0);
        std::fs::write(folder.join("long"), DIGIT.to_owned() + &" ".repeat(1000)).unwrap();
        std::fs::set_permissions(folder.join("long"), PermissionsExt::from_mode(0o600)).unwrap();
        for (path, says) in [
            (folder.clone(), "directory"),
            ("/dev/null".into(), "device"),
            (folder.join("s"), "a socket"),
            (folder.join("f"), "a FIFO"), // has no writer
            (folder.join("long"), "more than 256 bytes"),
            (loose, "No such file"),
            (folder.join("nowhere"), "No such file"),
        ] {
            let said = read(&path).err().unwrap().to_string();
            assert!(said.contains(says), "{path:?}: {said}");
        }
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn rejects_a_file_owned_by_another_user() {
        let pairs = [(7, 7), (0, 7), (0, 0), (7, 0), (8, 7)];
        let said = pairs.map(|(owner, me)| trusted(owner, me));
        assert_eq!(said, [true, true, true, false, false]);
    }
}
