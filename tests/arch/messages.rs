//! Finds messages that cite a file of the repository. A user who installed the wheel has none of
//! them.

use std::fs;
use std::path::Path;

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, Meta};

use super::modules::is_test_only;

const FOLDERS: [&str; 6] = [
    "docs/",
    "deploy/",
    "examples/",
    "scripts/",
    "bench/",
    "tests/",
];

/// Returns the first word of `text` that is a Markdown file or a path in the repository.
pub(crate) fn find_repository_path(text: &str) -> Option<&str> {
    let is_in_path = |c: char| c.is_alphanumeric() || "/._-".contains(c);
    let mut words = text.split(|c| !is_in_path(c));
    words.find(|word| {
        let is_page = word.trim_end_matches('.').ends_with(".md") && !word.starts_with(['.', '/']);
        is_page || FOLDERS.iter().any(|folder| word.starts_with(folder))
    })
}

/// Returns the strings of a Rust file outside its tests and its doc comments.
pub(crate) fn rust_strings(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).expect("failed to read a source file");
    // Parsing is slow, and most files cite no path at all.
    if find_repository_path(&text).is_none() {
        return Vec::new();
    }

    let mut strings = Strings::default();
    strings.visit_file(&syn::parse_file(&text).expect("invalid Rust"));
    strings.0
}

/// Returns the lines of a Python file outside its comments and docstrings.
pub(crate) fn python_code(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).expect("failed to read a source file");
    let code = text.split(r#"""""#).step_by(2).flat_map(str::lines);
    code.filter(|line| !line.trim_start().starts_with('#'))
        .map(str::to_owned)
        .collect()
}

#[derive(Default)]
struct Strings(Vec<String>);

impl Strings {
    /// Collects strings from the arguments of a macro or an attribute, which `syn` leaves unparsed.
    fn scan_tokens(&mut self, tokens: TokenStream) {
        for token in tokens {
            match token {
                TokenTree::Group(group) => self.scan_tokens(group.stream()),
                TokenTree::Literal(literal) => self.0.push(literal.to_string()),
                TokenTree::Ident(_) | TokenTree::Punct(_) => {}
            }
        }
    }
}

impl Visit<'_> for Strings {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Mod(module) if is_test_only(&module.attrs) => {}
            _ => visit::visit_item(self, item),
        }
    }

    fn visit_attribute(&mut self, attribute: &Attribute) {
        // A doc comment is a name and a value.
        if let Meta::List(list) = &attribute.meta {
            self.scan_tokens(list.tokens.clone());
        }
    }

    fn visit_macro(&mut self, invocation: &syn::Macro) {
        self.scan_tokens(invocation.tokens.clone());
    }

    fn visit_lit_str(&mut self, literal: &syn::LitStr) {
        self.0.push(literal.value());
    }
}

#[test]
fn repository_paths_are_distinguished_from_urls_and_routes() {
    for (text, expected) in [
        ("failed (see docs/gpu.md#rdma)", Some("docs/gpu.md")),
        ("read CHANGELOG.md.", Some("CHANGELOG.md.")),
        ("load deploy/alerts.yaml", Some("deploy/alerts.yaml")),
        ("see https://example.com/docs/intro.md", None),
        ("POST /v1/chat/completions", None),
    ] {
        assert_eq!(find_repository_path(text), expected, "{text}");
    }
}
