//! Bounds the work of compiling a template, which fuel does not cover.
//!
//! MiniJinja's parser limits nested brackets and blocks, but it also recurses along chains of
//! operators and of `elif`. The largest published templates use less than a fifth of each limit.

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Error, ErrorKind};

const MAX_SOURCE_BYTES: usize = 1 << 20;
const MAX_TAG_TOKENS: usize = 1_024;
const MAX_ELIF_TAGS: usize = 512;

/// Follows each `*`. It changes no product, but keeps the compiler from evaluating one, which it
/// would do without fuel.
const OPAQUE_FACTOR: &str = " (1 if true else 1) *";

/// Checks the limits, and returns the source to compile.
pub(super) fn apply(source: &str, syntax: &SyntaxConfig) -> Result<String, Error> {
    check(source.len(), MAX_SOURCE_BYTES, "bytes")?;

    let mut output = String::with_capacity(source.len());
    let mut copied = 0;
    let mut tag_tokens = 0;
    let mut elif_tags = 0;
    let mut starts_argument = false;
    for token in tokenize(source, false, syntax.clone()) {
        let (token, span) = token?;
        match token {
            Token::BlockStart | Token::VariableStart => tag_tokens = 0,
            Token::Ident("elif") => elif_tags += 1,
            Token::Mul if !starts_argument => {
                let end = span.end_offset as usize;
                output.extend([&source[copied..end], OPAQUE_FACTOR]);
                copied = end;
            }
            _ => {}
        }
        starts_argument = matches!(token, Token::ParenOpen | Token::Comma);

        tag_tokens += 1;
        check(tag_tokens, MAX_TAG_TOKENS, "tokens in one tag")?;
        check(elif_tags, MAX_ELIF_TAGS, "`elif` tags")?;
    }

    output.push_str(&source[copied..]);
    Ok(output)
}

fn check(count: usize, max: usize, unit: &str) -> Result<(), Error> {
    if count > max {
        let message = format!("it has more than {max} {unit}; simplify it");
        return Err(Error::new(ErrorKind::SyntaxError, message));
    }
    Ok(())
}
