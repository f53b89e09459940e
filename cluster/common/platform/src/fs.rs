//! Reads the text files that users write, and writes files durably.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// Reads a text file in the encodings of [`decode_text`].
///
/// # Errors
/// Fails if the file is unreadable, or names its first line that is in another encoding.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let (text, is_malformed) = decode(&bytes);
    if !is_malformed {
        return Ok(text.into_owned());
    }

    let valid = text
        .chars()
        .take_while(|c| *c != char::REPLACEMENT_CHARACTER);
    let line = valid.filter(|c| *c == '\n').count() + 1;
    let message = format!("line {line} is not valid UTF-8; save the file in that encoding");
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Decodes UTF-8, or the encoding that a byte order mark names, and drops the mark. Malformed bytes
/// become U+FFFD, which suits formats that allow only ASCII outside their comments.
pub fn decode_text(bytes: &[u8]) -> Cow<'_, str> {
    decode(bytes).0
}

fn decode(bytes: &[u8]) -> (Cow<'_, str>, bool) {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    (text, is_malformed)
}

/// Replaces a file that has one writer. A crash leaves either the old or the new contents.
pub fn write_atomic(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let staged = path.with_extension("new");
    let mut file = File::create(&staged)?;
    file.write_all(contents.as_ref())?;
    file.sync_all()?;

    fs::rename(staged, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}
