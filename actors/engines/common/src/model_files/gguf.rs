//! Parses the metadata of little-endian GGUF files, versions 2 and 3.
//!
//! Counts are checked against the file size, and malformed input never panics. The tensor table
//! that follows the metadata is not read, so a file may use any quantization.
//! The format is specified at `https://github.com/ggml-org/ggml/blob/master/docs/gguf.md`.

use std::collections::HashMap;

/// Why a file is not valid GGUF. A leading string names the field or metadata key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GgufError {
    #[error("this is not a GGUF file: it does not start with \"GGUF\"")]
    Magic,
    #[error("GGUF version {0} is not supported; expected 2 or 3")]
    Version(u32),
    #[error("{0} at byte {1} reaches past the end of the file")]
    Truncated(String, usize),
    #[error("{0} is {1}, more than the {2} bytes left in the file can hold")]
    Count(String, u64, u64),
    #[error("{0} is not UTF-8")]
    NotUtf8(String),
    #[error("metadata {0:?} has unknown type {1}")]
    ValueType(String, u32),
    #[error("metadata {0:?} nests arrays deeper than {MAX_NESTING}")]
    Nesting(String),
}

/// One metadata value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    /// Any unsigned or non-negative integer.
    Unsigned(u64),
    /// A negative integer.
    Signed(i64),
    /// f32 or f64.
    Float(f64),
    /// True or false.
    Bool(bool),
    /// A UTF-8 string.
    Text(String),
    /// An array of strings.
    Texts(Vec<String>),
    /// An array of integers or floats.
    Numbers(Vec<f64>),
    /// The length of a nested array, whose contents are discarded.
    Skipped(u64),
}

/// The parsed header of a file.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Gguf {
    /// Metadata by key.
    pub(crate) metadata: HashMap<String, Value>,
}

const MAGIC: &[u8; 4] = b"GGUF";
const MAX_NESTING: u32 = 2;

/// A bounds-checked reader whose errors name the field being read.
struct Cursor<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> Cursor<'a> {
    fn take(&mut self, len: usize, field: &str) -> Result<&'a [u8], GgufError> {
        let start = self.position;
        let slice = self.bytes[start..]
            .get(..len)
            .ok_or_else(|| GgufError::Truncated(field.to_owned(), start))?;
        self.position += len;
        Ok(slice)
    }

    fn array<const N: usize>(&mut self, field: &str) -> Result<[u8; N], GgufError> {
        let mut out = [0; N];
        out.copy_from_slice(self.take(N, field)?);
        Ok(out)
    }

    fn u32(&mut self, field: &str) -> Result<u32, GgufError> {
        Ok(u32::from_le_bytes(self.array(field)?))
    }

    fn u64(&mut self, field: &str) -> Result<u64, GgufError> {
        Ok(u64::from_le_bytes(self.array(field)?))
    }

    /// Reads an item count and checks that the items can fit in the rest of the file.
    fn count(&mut self, min_item_bytes: usize, field: &str) -> Result<usize, GgufError> {
        let count = self.u64(field)?;
        let remaining = (self.bytes.len() - self.position) as u64;
        if count.saturating_mul(min_item_bytes as u64) > remaining {
            return Err(GgufError::Count(field.to_owned(), count, remaining));
        }
        Ok(count as usize)
    }

    fn text(&mut self, field: &str) -> Result<String, GgufError> {
        let len = self.count(1, field)?;
        let bytes = self.take(len, field)?;
        String::from_utf8(bytes.to_vec()).map_err(|_| GgufError::NotUtf8(field.to_owned()))
    }

    fn scalar(&mut self, kind: u32, key: &str) -> Result<Value, GgufError> {
        let signed = |n: i64| u64::try_from(n).map_or(Value::Signed(n), Value::Unsigned);
        Ok(match kind {
            0 => Value::Unsigned(u64::from(self.array::<1>(key)?[0])),
            1 => signed(i64::from(i8::from_le_bytes(self.array(key)?))),
            2 => Value::Unsigned(u64::from(u16::from_le_bytes(self.array(key)?))),
            3 => signed(i64::from(i16::from_le_bytes(self.array(key)?))),
            4 => Value::Unsigned(u64::from(self.u32(key)?)),
            5 => signed(i64::from(i32::from_le_bytes(self.array(key)?))),
            6 => Value::Float(f64::from(f32::from_le_bytes(self.array(key)?))),
            7 => Value::Bool(self.array::<1>(key)?[0] != 0),
            8 => Value::Text(self.text(key)?),
            10 => Value::Unsigned(self.u64(key)?),
            11 => signed(i64::from_le_bytes(self.array(key)?)),
            12 => Value::Float(f64::from_le_bytes(self.array(key)?)),
            other => return Err(GgufError::ValueType(key.to_owned(), other)),
        })
    }

    fn value(&mut self, kind: u32, key: &str, depth: u32) -> Result<Value, GgufError> {
        if kind != 9 {
            return self.scalar(kind, key);
        }
        if depth >= MAX_NESTING {
            return Err(GgufError::Nesting(key.to_owned()));
        }

        let kind = self.u32(key)?;
        let min_item_bytes = match kind {
            0 | 1 | 7 => 1,
            2 | 3 => 2,
            4..=6 => 4,
            9 => 12,
            _ => 8,
        };
        let count = self.count(min_item_bytes, key)?;

        if kind == 8 {
            let texts: Result<_, _> = (0..count).map(|_| self.text(key)).collect();
            return texts.map(Value::Texts);
        }

        let mut numbers = Vec::new();
        for _ in 0..count {
            match self.value(kind, key, depth + 1)? {
                Value::Unsigned(n) => numbers.push(n as f64),
                Value::Signed(n) => numbers.push(n as f64),
                Value::Float(x) => numbers.push(x),
                Value::Bool(b) => numbers.push(f64::from(u8::from(b))),
                _ => {}
            }
        }

        Ok(if numbers.len() == count {
            Value::Numbers(numbers)
        } else {
            Value::Skipped(count as u64)
        })
    }
}

impl Gguf {
    /// Parses the start of a file. Errors do not include the path.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, GgufError> {
        let mut cursor = Cursor { bytes, position: 0 };
        if cursor.take(4, "the magic").ok() != Some(MAGIC) {
            return Err(GgufError::Magic);
        }

        let version = cursor.u32("the version")?;
        if !(2..=3).contains(&version) {
            return Err(GgufError::Version(version));
        }

        cursor.count(24, "the number of tensors")?;
        let metadata_count = cursor.count(13, "the number of metadata entries")?;
        let mut metadata = HashMap::new();
        for _ in 0..metadata_count {
            let key = cursor.text("a metadata key")?;
            let kind = cursor.u32(&key)?;
            let value = cursor.value(kind, &key, 0)?;
            metadata.insert(key, value);
        }

        Ok(Self { metadata })
    }

    /// Returns `general.architecture`, or `(none)` if absent.
    pub(crate) fn architecture(&self) -> &str {
        self.text("general.architecture").unwrap_or("(none)")
    }

    /// Returns the value of `key` if it is an unsigned integer.
    pub(crate) fn unsigned(&self, key: &str) -> Option<u64> {
        match self.metadata.get(key)? {
            Value::Unsigned(n) => Some(*n),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a boolean.
    pub(crate) fn bool(&self, key: &str) -> Option<bool> {
        match self.metadata.get(key)? {
            Value::Bool(b) => Some(*b),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a string.
    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        match self.metadata.get(key)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a string array.
    pub(crate) fn texts(&self, key: &str) -> Option<&[String]> {
        match self.metadata.get(key)? {
            Value::Texts(texts) => Some(texts),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a numeric array.
    pub(crate) fn numbers(&self, key: &str) -> Option<&[f64]> {
        match self.metadata.get(key)? {
            Value::Numbers(numbers) => Some(numbers),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header(tensors: u64, metadata: u64) -> Vec<u8> {
        let mut bytes = b"GGUF\x03\0\0\0".to_vec();
        bytes.extend(tensors.to_le_bytes());
        bytes.extend(metadata.to_le_bytes());
        bytes
    }

    #[test]
    fn oversized_count_is_rejected_before_allocation() {
        let error = Gguf::parse(&header(u64::MAX, 0)).unwrap_err().to_string();
        assert!(error.contains("number of tensors"), "{error}");
        let error = Gguf::parse(&header(0, 1 << 40)).unwrap_err().to_string();
        assert!(error.contains("metadata entries"), "{error}");
    }

    #[test]
    fn wrong_magic_or_version_is_rejected() {
        assert!(
            Gguf::parse(b"PK\x03\x04")
                .unwrap_err()
                .to_string()
                .contains("not a GGUF file")
        );
        assert!(
            Gguf::parse(b"")
                .unwrap_err()
                .to_string()
                .contains("not a GGUF file")
        );
        assert!(
            Gguf::parse(b"GGUF\x01\0\0\0")
                .unwrap_err()
                .to_string()
                .contains("version 1")
        );
    }

    #[test]
    fn tensors_may_have_any_type() {
        let mut bytes = header(1, 0);
        bytes.extend(1u64.to_le_bytes());
        bytes.push(b'x');
        bytes.extend(1u32.to_le_bytes());
        bytes.extend(256u64.to_le_bytes());
        // The type code of IQ4_XS.
        bytes.extend(23u32.to_le_bytes());
        bytes.extend(0u64.to_le_bytes());
        Gguf::parse(&bytes).unwrap();
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _result = Gguf::parse(&bytes);
            let mut with_header = header(2, 3);
            with_header.extend(&bytes);
            let _result = Gguf::parse(&with_header);
        }
    }
}
