//! Parses the metadata and tensor table of little-endian GGUF files, versions 2 and 3.
//!
//! Counts and tensor ranges are checked against the file size, and malformed input never panics.
//! The format is specified at `https://github.com/ggml-org/ggml/blob/master/docs/gguf.md`.

use std::collections::HashMap;
use std::ops::Range;

use crate::model_files::tensor_type::TensorType;

/// Why a file is not valid GGUF. A leading string names the field, metadata key or tensor.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum GgufError {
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
    #[error("general.alignment is {0:?}, expected a power of two")]
    Alignment(Value),
    #[error("tensor {0:?} has {1} dimensions, 1 to {MAX_DIMENSIONS} are allowed")]
    Dimensions(String, u32),
    #[error("tensor {0:?} is too large for this machine")]
    TensorSize(String),
    #[error("tensor {0:?} has type {1}, which is not supported: use {names}", names = TensorType::NAMES)]
    TensorType(String, u32),
    #[error("tensor {0:?} has {1} columns, expected a positive multiple of {2}")]
    Columns(String, usize, usize),
    #[error("tensor {0:?} reaches past the end of the file: is the download complete?")]
    TensorTruncated(String),
}

/// Type, shape and location of a tensor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TensorInfo {
    /// Element type.
    pub kind: TensorType,
    /// Elements of one row.
    pub cols: usize,
    /// Row count: the product of all dimensions after the first.
    pub rows: usize,
    /// Byte range in the file.
    pub bytes: Range<usize>,
}

/// One metadata value.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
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
pub struct Gguf {
    /// Metadata by key.
    pub metadata: HashMap<String, Value>,
    /// Tensors by name.
    pub tensors: HashMap<String, TensorInfo>,
}

const MAGIC: &[u8; 4] = b"GGUF";
/// The format gives tensors at most four dimensions.
const MAX_DIMENSIONS: u32 = 4;
const MAX_NESTING: u32 = 2;
const DEFAULT_ALIGNMENT: usize = 32;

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

    fn tensor(&mut self) -> Result<(String, TensorInfo, u64), GgufError> {
        let name = self.text("a tensor's name")?;
        let dimensions = self.u32(&name)?;
        if dimensions == 0 || dimensions > MAX_DIMENSIONS {
            return Err(GgufError::Dimensions(name, dimensions));
        }
        let overflow = || GgufError::TensorSize(name.clone());
        let cols = usize::try_from(self.u64(&name)?).map_err(|_| overflow())?;
        let mut rows = 1usize;
        for _ in 1..dimensions {
            let dim = usize::try_from(self.u64(&name)?).map_err(|_| overflow())?;
            rows = rows.checked_mul(dim).ok_or_else(overflow)?;
        }

        let code = self.u32(&name)?;
        let kind =
            TensorType::from_gguf(code).ok_or_else(|| GgufError::TensorType(name.clone(), code))?;
        if cols == 0 || cols % kind.block_elements() != 0 {
            return Err(GgufError::Columns(name, cols, kind.block_elements()));
        }

        let len = kind
            .row_bytes(cols)
            .and_then(|row| row.checked_mul(rows))
            .ok_or_else(overflow)?;
        let offset = self.u64(&name)?;
        let info = TensorInfo {
            kind,
            cols,
            rows,
            bytes: 0..len,
        };
        Ok((name, info, offset))
    }
}

impl Gguf {
    /// Parses a complete file. Errors do not include the path.
    pub fn parse(bytes: &[u8]) -> Result<Self, GgufError> {
        let mut cursor = Cursor { bytes, position: 0 };
        if cursor.take(4, "the magic").ok() != Some(MAGIC) {
            return Err(GgufError::Magic);
        }

        let version = cursor.u32("the version")?;
        if !(2..=3).contains(&version) {
            return Err(GgufError::Version(version));
        }

        let tensor_count = cursor.count(24, "the number of tensors")?;
        let metadata_count = cursor.count(13, "the number of metadata entries")?;
        let mut metadata = HashMap::new();
        for _ in 0..metadata_count {
            let key = cursor.text("a metadata key")?;
            let kind = cursor.u32(&key)?;
            let value = cursor.value(kind, &key, 0)?;
            metadata.insert(key, value);
        }

        let mut entries = Vec::new();
        for _ in 0..tensor_count {
            entries.push(cursor.tensor()?);
        }

        let alignment = match metadata.get("general.alignment") {
            None => DEFAULT_ALIGNMENT,
            Some(&Value::Unsigned(n)) if n.is_power_of_two() && n <= 1 << 20 => n as usize,
            Some(other) => {
                return Err(GgufError::Alignment(other.clone()));
            }
        };
        let data_start = cursor.position.next_multiple_of(alignment);

        let mut tensors = HashMap::new();
        for (name, mut info, offset) in entries {
            let start = usize::try_from(offset)
                .ok()
                .and_then(|offset| data_start.checked_add(offset));
            let end = start
                .and_then(|start| start.checked_add(info.bytes.end))
                .filter(|&end| end <= bytes.len());
            let (Some(start), Some(end)) = (start, end) else {
                return Err(GgufError::TensorTruncated(name));
            };
            info.bytes = start..end;
            tensors.insert(name, info);
        }

        Ok(Self { metadata, tensors })
    }

    /// Returns `general.architecture`, or `(none)` if absent.
    pub fn architecture(&self) -> &str {
        self.text("general.architecture").unwrap_or("(none)")
    }

    /// Returns the value of `key` if it is an unsigned integer.
    pub fn unsigned(&self, key: &str) -> Option<u64> {
        match self.metadata.get(key)? {
            Value::Unsigned(n) => Some(*n),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a float or an unsigned integer.
    pub fn float(&self, key: &str) -> Option<f64> {
        match self.metadata.get(key)? {
            Value::Float(x) => Some(*x),
            Value::Unsigned(n) => Some(*n as f64),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a boolean.
    pub fn bool(&self, key: &str) -> Option<bool> {
        match self.metadata.get(key)? {
            Value::Bool(b) => Some(*b),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a string.
    pub fn text(&self, key: &str) -> Option<&str> {
        match self.metadata.get(key)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a string array.
    pub fn texts(&self, key: &str) -> Option<&[String]> {
        match self.metadata.get(key)? {
            Value::Texts(texts) => Some(texts),
            _ => None,
        }
    }

    /// Returns the value of `key` if it is a numeric array.
    pub fn numbers(&self, key: &str) -> Option<&[f64]> {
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
    fn out_of_bounds_tensor_is_rejected() {
        let mut bytes = header(1, 0);
        bytes.extend(1u64.to_le_bytes());
        bytes.push(b'x');
        bytes.extend(1u32.to_le_bytes());
        bytes.extend(64u64.to_le_bytes());
        bytes.extend(0u32.to_le_bytes());
        bytes.extend(0u64.to_le_bytes());
        assert!(
            Gguf::parse(&bytes)
                .unwrap_err()
                .to_string()
                .contains("past the end")
        );
        let data_start = bytes.len().next_multiple_of(32);
        bytes.resize(data_start + 256, 0);
        let gguf = Gguf::parse(&bytes).unwrap();
        assert_eq!(gguf.tensors["x"].bytes, data_start..data_start + 256);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _result = Gguf::parse(&bytes);
            let mut with_header = header(2, 3);
            with_header.extend(&bytes);
            let _result = Gguf::parse(&with_header);
        }

        #[test]
        fn corrupt_file_yields_no_out_of_bounds_tensor(
            position in 0usize..200, byte in any::<u8>(), cut in 0usize..300,
        ) {
            let mut bytes = header(1, 1);
            bytes.extend(3u64.to_le_bytes());
            bytes.extend(b"key");
            bytes.extend(9u32.to_le_bytes());
            bytes.extend(8u32.to_le_bytes());
            bytes.extend(1u64.to_le_bytes());
            bytes.extend(2u64.to_le_bytes());
            bytes.extend(b"ab");
            bytes.extend(1u64.to_le_bytes());
            bytes.push(b'x');
            bytes.extend(2u32.to_le_bytes());
            bytes.extend(32u64.to_le_bytes());
            bytes.extend(2u64.to_le_bytes());
            bytes.extend(3u32.to_le_bytes());
            bytes.extend(0u64.to_le_bytes());
            bytes.resize(bytes.len().next_multiple_of(32) + 40, 7);
            let len = bytes.len();
            bytes[position % len] = byte;
            bytes.truncate(len.saturating_sub(cut % len));
            if let Ok(gguf) = Gguf::parse(&bytes) {
                for info in gguf.tensors.values() {
                    prop_assert!(info.bytes.end <= bytes.len());
                }
            }
        }
    }
}
