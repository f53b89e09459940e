//! Golden vectors and properties of the block hashes.

use proptest::prelude::*;

use super::*;

fn seed(model: &str, adapter: Option<&str>, salt: Option<&str>) -> HashSeed {
    HashSeed::new(SeedParts {
        model,
        tokenizer_digest: "d0",
        adapter,
        salt,
    })
}

/// Changing these values breaks compatibility between nodes and requires a new wire version.
#[test]
fn hashes_match_golden_vectors() {
    let base = seed("m", None, None);
    let tokens: Vec<TokenId> = (0..32).collect();
    let hashes = block_hashes(base, &tokens, 16);
    let actual: Vec<String> = std::iter::once(format!("{:032x}", base.0))
        .chain([
            format!("{:032x}", base.scoped(Some("x"), None).0),
            format!("{:032x}", base.scoped(None, Some("x")).0),
        ])
        .chain(hashes.iter().map(BlockHash::to_string))
        .collect();
    assert_eq!(
        actual,
        [
            "f17231841cca8f3220f2194eb144c606",
            "4e1c1fba4fa5ff1eb5cbce237553c284",
            "a58308631b2f114c58b8aebf790a1b38",
            "97c4de9d000000018dfdc75365a8c628",
            "ce00200400000002ea34f04cacbb6327",
        ]
    );
}

#[test]
fn adapter_salt_and_model_change_the_first_hash() {
    let tokens = [1, 2, 3, 4];
    let first = |seed: HashSeed| block_hashes(seed, &tokens, 4)[0];
    let plain = seed("a", None, None);
    let first_hashes = [
        first(seed("a", Some("x"), None)),
        first(seed("a", None, Some("x"))),
        first(plain),
        first(seed("b", None, None)),
        first(plain.scoped(Some("x"), None)),
        first(plain.scoped(None, Some("x"))),
        first(plain.scoped(Some("x"), Some("x"))),
    ];

    for (i, a) in first_hashes.iter().enumerate() {
        for b in &first_hashes[i + 1..] {
            assert_ne!(a, b);
        }
    }

    assert_eq!(plain, plain.scoped(None, None));
    assert_ne!(
        plain,
        plain.scoped(Some(""), None),
        "an empty adapter name differs from no adapter"
    );
}

#[test]
fn heap_and_stack_paths_match_xxh3() {
    let tokens: Vec<TokenId> = (7..7 + MAX_STACK_TOKENS as u32 + 1).collect();
    let mut bytes = 5u128.to_le_bytes().to_vec();
    tokens
        .iter()
        .for_each(|token| bytes.extend_from_slice(&token.to_le_bytes()));
    assert_eq!(
        block_hash(HashSeed(5), None, &tokens),
        with_depth(XxHash3_128::oneshot(&bytes), 1)
    );
    let expected_block16 = with_depth(XxHash3_128::oneshot(&bytes[..16 + 64]), 1);
    assert_eq!(
        block_hash(HashSeed(5), None, &tokens[..16]),
        expected_block16
    );
    assert_eq!(
        block_hash(HashSeed(5), None, &tokens[..3]),
        with_depth(XxHash3_128::oneshot(&bytes[..16 + 12]), 1)
    );
}

proptest! {
    #[test]
    fn block16_matches_generic_xxh3(parent: u128, tokens in prop::array::uniform16(any::<u32>())) {
        let mut bytes = parent.to_le_bytes().to_vec();
        tokens.iter().for_each(|token| bytes.extend_from_slice(&token.to_le_bytes()));
        prop_assert_eq!(xxh3_16_tokens::hash(parent, &tokens), XxHash3_128::oneshot(&bytes));
    }

    #[test]
    fn equal_prefixes_have_equal_hashes_and_others_differ(
        shared in prop::collection::vec(0u32..50, 0..80),
        a in prop::collection::vec(0u32..50, 0..40),
        b in prop::collection::vec(0u32..50, 0..40),
        block in 1usize..9,
    ) {
        let join = |tail: &[u32]| [shared.as_slice(), tail].concat();
        let left = join(&a);
        let right = join(&b);
        let hashes = (block_hashes(HashSeed(1), &left, block), block_hashes(HashSeed(1), &right, block));
        let common = left.iter().zip(&right).take_while(|(x, y)| x == y).count() / block;
        prop_assert_eq!(hashes.0.len(), left.len() / block);
        for (depth, (x, y)) in hashes.0.iter().zip(&hashes.1).enumerate() {
            prop_assert_eq!(x == y, depth < common);
        }
    }

    #[test]
    fn incremental_hashing_matches_one_shot(
        tokens in prop::collection::vec(any::<u32>(), 0..100),
        cuts in prop::collection::vec(0usize..100, 0..8),
        block in 1usize..20,
    ) {
        let mut hasher = BlockHasher::new(HashSeed(9), block);
        let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(tokens.len())).collect();
        cuts.sort_unstable();
        for cut in cuts {
            hasher.extend(&tokens[..cut]);
        }
        hasher.extend(&tokens);
        prop_assert_eq!(hasher.hashes(), block_hashes(HashSeed(9), &tokens, block));
    }

    #[test]
    fn hashes_carry_their_depth(block in prop::sample::select(vec![1usize, 16, 80])) {
        let hashes = block_hashes(HashSeed(u128::MAX), &[7; 400], block);
        prop_assert!(hashes.iter().copied().map(depth).eq(1..=(400 / block) as u32));
    }
}
