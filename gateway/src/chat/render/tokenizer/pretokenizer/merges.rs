//! BPE merges over token IDs, for the words that miss the word cache.

use std::collections::{HashMap, HashSet};

use foldhash::quality::RandomState;
use serde::Deserialize;
use starling_ids::TokenId;
use tokenizers::Model as _;
use tokenizers::models::bpe::BPE;

use crate::chat::parse::detokenize::token_table::byte_to_char;

/// Longer words fall back to `tokenizers`, because the merge loop is O(n²). With a lower limit,
/// prompts could fill the word cache of `tokenizers`, which takes up to 80 MB per thread.
const MAX_WORD_BYTES: usize = 255;

/// Lower ranks merge first.
#[derive(Debug, Clone, Copy)]
struct Merge {
    rank: u32,
    token: TokenId,
}

const NO_MERGE: Merge = Merge {
    rank: u32::MAX,
    token: 0,
};

/// The merge rules of a byte-level BPE model.
#[derive(Debug)]
pub(super) struct MergeTable {
    byte_tokens: [Option<TokenId>; 256],
    merges: HashMap<(TokenId, TokenId), Merge, RandomState>,
}

impl MergeTable {
    /// Returns `None` if the model has a `continuing_subword_prefix` or `end_of_word_suffix`, or if
    /// two tokens share an ID.
    pub(super) fn new(bpe: &BPE) -> Option<Self> {
        #[derive(Deserialize)]
        struct SerializedModel {
            merges: Vec<(String, String)>,
        }

        let affixes = [&bpe.continuing_subword_prefix, &bpe.end_of_word_suffix];
        if affixes.into_iter().flatten().any(|affix| !affix.is_empty()) {
            return None;
        }
        let ids: HashSet<TokenId> = bpe.get_vocab().into_values().collect();
        if ids.len() != bpe.get_vocab_size() {
            return None;
        }
        // `tokenizers` exposes its merges only through serialization, in rank order.
        let model: SerializedModel = serde_json::from_slice(&serde_json::to_vec(bpe).ok()?).ok()?;
        let to_entry = |(rank, (left, right)): (u32, (String, String))| {
            let pair = (bpe.token_to_id(&left)?, bpe.token_to_id(&right)?);
            let token = bpe.token_to_id(&(left + &right))?;
            Some((pair, Merge { rank, token }))
        };
        let byte_token = |byte| bpe.token_to_id(&byte_to_char(byte as u8).to_string());
        let merges = (0..).zip(model.merges).map(to_entry);
        Some(Self {
            byte_tokens: std::array::from_fn(byte_token),
            merges: merges.collect::<Option<_>>()?,
        })
    }

    /// Appends the tokens of `word` to `ids`. Returns false and appends nothing if the word is
    /// empty, too long, or has a byte that is not in the vocabulary.
    pub(super) fn try_encode(&self, word: &str, ids: &mut Vec<TokenId>) -> bool {
        let mut len = word.len();
        if !(1..=MAX_WORD_BYTES).contains(&len) {
            return false;
        }

        let mut tokens = [0; MAX_WORD_BYTES];
        for (token, byte) in tokens.iter_mut().zip(word.bytes()) {
            let Some(id) = self.byte_tokens[usize::from(byte)] else {
                return false;
            };
            *token = id;
        }

        // `merges[i]` joins `tokens[i]` and `tokens[i + 1]`.
        let mut merges = [NO_MERGE; MAX_WORD_BYTES];
        for (merge, pair) in merges.iter_mut().zip(tokens[..len].windows(2)) {
            *merge = self.find_merge(pair[0], pair[1]);
        }

        while let Some(index) = (0..len - 1).min_by_key(|index| merges[*index].rank)
            && merges[index].rank != NO_MERGE.rank
        {
            tokens[index] = merges[index].token;
            tokens.copy_within(index + 2..len, index + 1);
            merges.copy_within(index + 2..len, index + 1);
            len -= 1;
            for left in index.saturating_sub(1)..(index + 1).min(len - 1) {
                merges[left] = self.find_merge(tokens[left], tokens[left + 1]);
            }
        }

        ids.extend_from_slice(&tokens[..len]);
        true
    }

    fn find_merge(&self, left: TokenId, right: TokenId) -> Merge {
        self.merges.get(&(left, right)).copied().unwrap_or(NO_MERGE)
    }
}
