//! Writes JSON objects and named server-sent events whose members may already be serialized.

use bytes::{BufMut, BytesMut};
use serde::Serialize;

use crate::chat::encode::json_writer::write_comma_separated;

/// Appends members to a JSON object, and closes the object when dropped.
pub(crate) struct ObjectWriter<'a> {
    out: &'a mut BytesMut,
    suffix: &'static [u8],
}

impl<'a> ObjectWriter<'a> {
    /// Opens an object with its first member.
    pub(crate) fn new(out: &'a mut BytesMut, key: &str, value: &str) -> Self {
        out.put_u8(b'{');
        write_json(out, key);
        out.put_u8(b':');
        write_json(out, value);
        Self { out, suffix: b"}" }
    }

    /// Opens an event whose data has the event's name as its `type`.
    pub(crate) fn event(out: &'a mut BytesMut, name: &str) -> Self {
        for part in ["event: ", name, "\ndata: "] {
            out.put_slice(part.as_bytes());
        }
        let mut object = Self::new(out, "type", name);
        object.suffix = b"}\n\n";
        object
    }

    pub(crate) fn field(self, key: &str, value: impl Serialize) -> Self {
        self.field_with(key, |out| write_json(out, value))
    }

    /// Adds a member whose value is already serialized.
    pub(crate) fn raw_field(self, key: &str, json: &[u8]) -> Self {
        self.field_with(key, |out| out.put_slice(json))
    }

    /// Adds an array whose elements are already serialized.
    pub(crate) fn raw_list(self, key: &str, elements: &[BytesMut]) -> Self {
        self.field_with(key, |out| {
            out.put_u8(b'[');
            write_comma_separated(out, elements, |out, json| out.put_slice(json));
            out.put_u8(b']');
        })
    }

    /// Adds a member whose value `write_value` serializes.
    pub(crate) fn field_with(self, key: &str, write_value: impl FnOnce(&mut BytesMut)) -> Self {
        self.out.put_u8(b',');
        write_json(self.out, key);
        self.out.put_u8(b':');
        write_value(self.out);
        self
    }
}

impl Drop for ObjectWriter<'_> {
    fn drop(&mut self) {
        self.out.put_slice(self.suffix);
    }
}

/// Serializes `value` on one line.
pub(crate) fn to_json(value: impl Serialize) -> BytesMut {
    let mut out = BytesMut::new();
    write_json(&mut out, value);
    out
}

fn write_json(out: &mut BytesMut, value: impl Serialize) {
    serde_json::to_writer(out.writer(), &value).expect("API types have only string keys");
}
