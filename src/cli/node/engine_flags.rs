//! Summarizes a managed engine's flags for `starling nodes`, without revealing a secret.

use std::collections::BTreeMap;

use starling_protocol::model::hash_fields;

/// With these limits the flags take a few KiB of the node's discovery record.
const MAX_FLAGS: usize = 64;
const MAX_NAME_BYTES: usize = 64;
const MAX_NUMBER_BYTES: usize = 12;

/// Maps each flag of `command` to `yes`, a number, or a 16-bit digest of any other values.
pub(super) fn summarize(command: impl IntoIterator<Item = String>) -> BTreeMap<String, String> {
    let mut flags: Vec<(String, Vec<String>)> = Vec::new();
    for word in command {
        let name = word.trim_start_matches('-');
        let is_flag = name.len() < word.len() && name.starts_with(char::is_alphabetic);
        let flag = is_flag.then(|| name.splitn(2, '='));
        match (flag, flags.last_mut()) {
            (Some(mut parts), _) => {
                let name = parts.next().unwrap_or_default().replace('_', "-");
                flags.push((name, parts.map(str::to_owned).collect()));
            }
            (None, Some((_, values))) => values.push(word.clone()),
            (None, None) => {}
        }
    }

    let is_number = |text: &str| text.len() <= MAX_NUMBER_BYTES && text.parse::<f64>().is_ok();
    let describe = |values: Vec<String>| match &*values {
        [] => "yes".to_owned(),
        [value] if is_number(value) => value.clone(),
        _ => format!("#{:04x}", hash_fields(&values) as u16),
    };
    flags
        .into_iter()
        .filter(|(name, _)| name.len() <= MAX_NAME_BYTES)
        .take(MAX_FLAGS)
        .map(|(name, values)| (name, describe(values)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_are_shown_in_the_clear() {
        let command =
            "vllm serve a/b --max_num_seqs=8 --hf-token secret --eager --dtype half -tp 2";
        let flags = summarize(command.split(' ').map(str::to_owned));

        assert_eq!(flags["max-num-seqs"], "8");
        assert_eq!(flags["eager"], "yes");
        assert_eq!(flags["tp"], "2");
        assert_ne!(flags["hf-token"], flags["dtype"]);
        assert!(!format!("{flags:?}").contains("secret"));
    }
}
