//! Decodes the routed experts in a server's last event, and checks that they cover the sequence.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use starling_protocol::routed_experts::RoutedExperts;

use super::types::ResponseError;

const MALFORMED: ResponseError = ResponseError::Malformed("routed experts in an unknown format");
const NPY_MAGIC: &[u8] = b"\x93NUMPY\x01\x00";
/// NumPy's names for the types of expert IDs, with their sizes.
const ID_TYPES: [(&str, usize); 3] = [("'|u1'", 1), ("'<u2'", 2), ("'<i4'", 4)];

/// Parses the base64 of vLLM's `.npy` file or of SGLang's 32-bit integers.
pub(crate) fn parse(field: &Value) -> Result<Option<Box<RoutedExperts>>, ResponseError> {
    let Some(text) = field.as_str() else {
        return Ok(None);
    };
    let data = BASE64_STANDARD.decode(text).map_err(|_| MALFORMED)?;

    let mut header_bytes = 0;
    let mut id_bytes = size_of::<i32>();
    if let Some(header) = read_npy_header(&data) {
        let id_type = ID_TYPES.iter().find(|(name, _)| header.contains(name));
        let is_row_major = header.contains("'fortran_order': False");
        id_bytes = id_type.filter(|_| is_row_major).ok_or(MALFORMED)?.1;
        header_bytes = NPY_MAGIC.len() + size_of::<u16>() + header.len();
    }

    Ok(Some(Box::new(RoutedExperts {
        data: data.into(),
        offset: 0,
        header_bytes,
        id_bytes,
    })))
}

/// Returns whether the array has `num_rows` rows. Without a header, only its size can be checked.
pub(crate) fn has_rows(experts: &RoutedExperts, num_rows: usize) -> bool {
    let size = experts.data.len();
    match read_npy_header(&experts.data) {
        Some(header) => header.contains(&format!("'shape': ({num_rows},")),
        None if size == 0 => num_rows == 0,
        None => size.is_multiple_of(num_rows * experts.id_bytes),
    }
}

fn read_npy_header(data: &[u8]) -> Option<&str> {
    let (length, rest) = data.strip_prefix(NPY_MAGIC)?.split_first_chunk()?;
    std::str::from_utf8(rest.get(..u16::from_le_bytes(*length).into())?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_of_another_length_is_detected() {
        let header = b"{'descr': '<u2', 'fortran_order': False, 'shape': (3, 1, 2), }\n";
        let npy = [NPY_MAGIC, &[header.len() as u8, 0], header, &[0; 12]].concat();

        for (data, id_bytes) in [(npy, 2), (vec![0; 12], 4)] {
            let parsed = parse(&BASE64_STANDARD.encode(data).into());
            let experts = parsed.expect("parses").expect("has rows");

            assert_eq!(experts.id_bytes, id_bytes);
            assert_eq!(experts.data.len() - experts.header_bytes, 12);
            let matches = [0, 2, 3, 4].map(|rows| has_rows(&experts, rows));
            assert_eq!(matches, [false, false, true, false]);
        }
    }
}
