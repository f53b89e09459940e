//! Finds code that singles out a kind of server.
//!
//! Other code could distinguish the servers only by the name of a module or of a kind.

use std::fs;
use std::path::Path;

use proc_macro2::{TokenStream, TokenTree};
use starling_backend_remote::{GENERIC_SERVER, SERVERS};

pub(crate) const SERVERS_FOLDER: &str = "actors/engines/servers/src";

/// Describes each identifier in `file` that contains the name of a server, and each string that
/// equals one. A server's own folder may name it, and so may comments, messages and tests.
pub(crate) fn find_foreign_names(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).expect("failed to read a source file");
    let product = text
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    let normalized = normalize(product);

    let mut found = Vec::new();
    // The generic server is named after the API that the gateway serves too.
    for kind in SERVERS.iter().filter(|kind| **kind != GENERIC_SERVER) {
        let module = kind.name().replace('.', "_");
        let folder = format!("{SERVERS_FOLDER}/{module}/");
        if file.to_string_lossy().contains(&folder) {
            continue;
        }

        let name = normalize(kind.name());
        // Tokenizing is slow, and most files name no server at all.
        if !normalized.contains(&name) {
            continue;
        }

        // The crate's root has to declare the folder.
        let product = product.replace(&format!("\nmod {module};"), "");
        let mut words = Vec::new();
        collect_words(product.parse().expect("invalid Rust"), &mut words);
        let is_named = |word: &&String| match word.strip_prefix('"') {
            Some(_) => normalize(word) == name,
            None => normalize(word).contains(&name),
        };
        let named = words.iter().filter(is_named);
        found.extend(named.map(|word| format!("{} has {word}", file.display())));
    }
    found
}

/// Collects the identifiers, and the strings with their quotes.
fn collect_words(tokens: TokenStream, words: &mut Vec<String>) {
    for token in tokens {
        match token {
            TokenTree::Group(group) => collect_words(group.stream(), words),
            TokenTree::Ident(ident) => words.push(ident.to_string()),
            TokenTree::Literal(literal) => {
                words.extend(Some(literal.to_string()).filter(|text| text.starts_with('"')));
            }
            TokenTree::Punct(_) => {}
        }
    }
}

fn normalize(word: &str) -> String {
    word.to_lowercase().replace(['_', '.', '"'], "")
}
