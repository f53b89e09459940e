//! XXH3 constants, shared by the specialized block hash and the fused copy-and-checksum kernel.

/// `XXH_PRIME64_1`.
pub const PRIME_1: u64 = 0x9e37_79b1_85eb_ca87;
/// `XXH_PRIME64_2`.
pub const PRIME_2: u64 = 0xc2b2_ae3d_27d4_eb4f;
/// `XXH_PRIME64_3`.
pub const PRIME_3: u64 = 0x1656_67b1_9e37_79f9;
/// `XXH_PRIME64_4`.
pub const PRIME_4: u64 = 0x85eb_ca77_c2b2_ae63;
/// `XXH_PRIME64_5`.
pub const PRIME_5: u64 = 0x27d4_eb2f_1656_67c5;
/// Multiplier of the final avalanche step.
pub const AVALANCHE: u64 = 0x1656_6791_9e37_79f9;

/// The default secret, 192 bytes as little-endian words.
pub const SECRET: [u64; 24] = [
    0xbe4b_a423_396c_feb8,
    0x1cad_21f7_2c81_017c,
    0xdb97_9083_e96d_d4de,
    0x1f67_b3b7_a4a4_4072,
    0x78e5_c0cc_4ee6_79cb,
    0x2172_ffcc_7dd0_5a82,
    0x8e24_43f7_7446_08b8,
    0x4c26_3a81_e690_35e0,
    0xcb00_c391_bb52_283c,
    0xa32e_531b_8b65_d088,
    0x4ef9_0da2_9748_6471,
    0xd8ac_dea9_46ef_1938,
    0x3f34_9ce3_3f76_faa8,
    0x1d4f_0bc7_c7bb_dcf9,
    0x3159_b4cd_4be0_518a,
    0x6473_78d9_c97e_9fc8,
    0xc3eb_d334_83ac_c5ea,
    0xeb63_13fa_ffa0_81c5,
    0x49da_f0b7_51dd_0d17,
    0x9e68_d429_2655_16d3,
    0xfca1_477d_58be_162b,
    0xce31_d07a_d1b8_f88f,
    0x2804_1695_8f3a_cb45,
    0x7e40_4bbb_cafb_d7af,
];
