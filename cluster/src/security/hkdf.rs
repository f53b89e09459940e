//! HKDF-SHA256 (RFC 5869), which derives every key and keyed name from the cluster key.

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};

struct OutputLength(usize);

impl KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

/// Derives `N` bytes from `secret`. The parts of `info` are concatenated.
pub(super) fn derive<const N: usize>(salt: &[u8], secret: &[u8], info: &[&[u8]]) -> [u8; N] {
    let mut output = [0; N];
    Salt::new(HKDF_SHA256, salt)
        .extract(secret)
        .expand(info, OutputLength(N))
        .and_then(|material| material.fill(&mut output))
        .expect("HKDF-SHA256 should yield up to 8,160 bytes");
    output
}

#[cfg(test)]
mod tests {
    #[test]
    fn output_without_a_salt_matches_case_3_of_the_rfc() {
        let output = super::derive::<16>(&[], &[0x0b; 22], &[]);
        assert_eq!(hex::encode(output), "8da4e775a563c18f715f802a063c5a31");
    }
}
