//! Parser for tool calls with one XML-style element per function and per parameter, such as
//! `<tool_call><function=NAME><parameter=KEY>VALUE</parameter></function></tool_call>`.
//!
//! Values are not escaped, so a closing tag inside one may be text. Unless the next tag of the
//! format follows directly, the input is held back until a later tag shows which it was.

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::parser::{
    MAX_NAME_BYTES, ToolCallSink, ToolParser, is_name_char,
};
use crate::chat::parse::tool_parsers::schema::JsonTypes;
use crate::chat::parse::tool_parsers::xml_arguments::{XmlArgumentWriter, is_mention};
use crate::metrics::fallback::Fallback;

/// A format's tags, starting with the two that can begin a call.
type XmlTags = &'static [&'static str; 6];

const FUNCTION: usize = 0;
pub(crate) const BLOCK: usize = 1;
const BLOCK_END: usize = 2;
const FUNCTION_END: usize = 3;
const PARAMETER: usize = 4;
const PARAMETER_END: usize = 5;

pub(crate) const QWEN: XmlTags = &[
    "<function=",
    "<tool_call>",
    "</tool_call>",
    "</function>",
    "<parameter=",
    "</parameter>",
];
pub(crate) const MINIMAX: XmlTags = &[
    "<invoke name=",
    "<minimax:tool_call>",
    "</minimax:tool_call>",
    "</invoke>",
    "<parameter name=",
    "</parameter>",
];
pub(crate) const MUSE: XmlTags = &[
    "<atem:invoke name=",
    "<atem:function_calls>",
    "</atem:function_calls>",
    "</atem:invoke>",
    "<atem:parameter name=",
    "</atem:parameter>",
];
pub(crate) const DEEPSEEK_V32: XmlTags = &[
    "<｜DSML｜invoke name=",
    "<｜DSML｜function_calls>",
    "</｜DSML｜function_calls>",
    "</｜DSML｜invoke>",
    "<｜DSML｜parameter name=",
    "</｜DSML｜parameter>",
];
pub(crate) const DEEPSEEK_V4: XmlTags = &[
    "<｜DSML｜invoke name=",
    "<｜DSML｜tool_calls>",
    "</｜DSML｜tool_calls>",
    "</｜DSML｜invoke>",
    "<｜DSML｜parameter name=",
    "</｜DSML｜parameter>",
];
pub(crate) const DEEPSEEK_V41: XmlTags = &[
    "<｜DSML｜ invoke name=",
    "<｜DSML｜ calls>",
    "</｜DSML｜ calls>",
    "</｜DSML｜ invoke>",
    "<｜DSML｜ parameter name=",
    "</｜DSML｜ parameter>",
];

#[derive(Debug)]
pub(crate) struct XmlParser {
    tags: XmlTags,
    state: ParserState,
    scanner: TagScanner,
    /// Input whose meaning is not yet known, including its tags.
    pending: String,
    /// The offset in `pending` after the tag that started the state.
    mark: usize,
    arguments: XmlArgumentWriter,
    /// A function may hold a JSON object in place of parameters.
    allows_json_body: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Text,
    BlockStart,
    Name,
    /// The call starts only if a tag follows, because prose may mention a function tag.
    AfterName,
    JsonBody,
    Key,
    Value,
    /// After an opening parameter tag inside a value.
    KeyInValue,
    /// `pending` starts with a closing tag that may have ended the value.
    AfterValue,
    AfterFunction,
}

impl ToolParser for XmlParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let found = self.scanner.push(c, &mut text);
        text.chars().for_each(|c| self.on_char(c, out));
        if let Some(tag) = found {
            self.on_tag(tag, out);
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut partial_tag = String::new();
        self.scanner.finish(&mut partial_tag);
        let truncated = out.calls.truncated;

        match self.state {
            ParserState::AfterValue if truncated && self.is_value_closed() => {
                self.arguments.end_value(out);
            }
            ParserState::Value | ParserState::KeyInValue | ParserState::AfterValue if truncated => {
                self.arguments.push_value(&self.pending, out);
                self.arguments.flush_truncated(out);
            }
            ParserState::AfterValue => self.end_unclosed_call(out),
            ParserState::Key | ParserState::JsonBody if truncated => {}
            ParserState::AfterFunction => {}
            _ => {
                self.pending.push_str(&partial_tag);
                self.flush_as_text(out);
            }
        }
    }
}

impl XmlParser {
    pub(crate) fn new(tags: XmlTags, arguments: XmlArgumentWriter) -> Self {
        Self {
            tags,
            state: ParserState::Text,
            scanner: TagScanner::new(&tags[..=BLOCK]),
            pending: String::new(),
            mark: 0,
            arguments,
            allows_json_body: false,
        }
    }

    pub(crate) fn with_json_bodies(self) -> Self {
        Self {
            allows_json_body: true,
            ..self
        }
    }

    /// Enters `state` and discards the pending input.
    fn transition(&mut self, state: ParserState) {
        self.pending.clear();
        self.hold("", state);
    }

    /// Enters `state` and adds `tag` to the pending input.
    fn hold(&mut self, tag: &str, state: ParserState) {
        self.state = state;
        self.pending.push_str(tag);
        self.mark = self.pending.len();
        self.scanner.set_tags(match state {
            ParserState::Text => &self.tags[..=BLOCK],
            _ => self.tags,
        });
    }

    fn on_char(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        match self.state {
            ParserState::Text => return out.push_text(c.encode_utf8(&mut [0; 4])),
            ParserState::Value => {
                return self.arguments.push_value(c.encode_utf8(&mut [0; 4]), out);
            }
            ParserState::JsonBody => return out.push_arguments(c.encode_utf8(&mut [0; 4])),
            _ => self.pending.push(c),
        }

        let ends_name = matches!(c, '>' | '\n');
        let breaks_name = c == '<' || self.pending.len() - self.mark > MAX_NAME_BYTES;
        match self.state {
            ParserState::BlockStart | ParserState::AfterFunction if !c.is_whitespace() => {
                self.flush_as_text(out);
            }
            ParserState::Name if ends_name => {
                self.arguments
                    .select_tool(unquote(&self.pending[self.mark..]));
                self.hold("", ParserState::AfterName);
            }
            ParserState::Key if ends_name => self.on_key(out),
            ParserState::Name | ParserState::Key if breaks_name => self.flush_as_text(out),
            ParserState::KeyInValue if c == '>' => self.on_key_in_value(out),
            ParserState::KeyInValue if ends_name || breaks_name => self.resume_value(out),
            ParserState::AfterName => self.after_name(c, out),
            ParserState::AfterValue if c == '>' && self.is_after_closing_tag() => {
                if let Some(key) = self.misspelled_key() {
                    out.record(Fallback::ToolCallRepaired);
                    self.arguments.end_value(out);
                    self.begin_value(&key, None, out);
                }
            }
            _ => {}
        }
    }

    fn on_tag(&mut self, tag: usize, out: &mut ToolCallSink<'_>) {
        let text = self.tags[tag];
        match (self.state, tag) {
            (ParserState::Text, BLOCK) => self.hold(text, ParserState::BlockStart),
            (ParserState::Text | ParserState::BlockStart, FUNCTION) => {
                self.hold(text, ParserState::Name);
            }
            (ParserState::AfterFunction, FUNCTION | BLOCK) => {
                self.transition(ParserState::Text);
                self.on_tag(tag, out);
            }
            (ParserState::AfterFunction, BLOCK_END) => self.transition(ParserState::Text),
            (ParserState::AfterFunction, FUNCTION_END) => {}
            (ParserState::AfterName, PARAMETER | FUNCTION_END | BLOCK_END)
                if self.is_blank() && self.arguments.begin_call(out) =>
            {
                self.between_values(tag, out);
            }
            (ParserState::JsonBody, _) if out.calls.unexpected.is_some() => {
                out.push_unexpected(text);
            }
            (ParserState::JsonBody, FUNCTION_END | BLOCK_END) => self.between_values(tag, out),
            (ParserState::Value, PARAMETER) => self.hold(text, ParserState::KeyInValue),
            (ParserState::Value, FUNCTION | BLOCK) => self.arguments.push_value(text, out),
            (ParserState::Value, _) => self.hold(text, ParserState::AfterValue),
            (ParserState::KeyInValue, _) => {
                self.resume_value(out);
                self.on_tag(tag, out);
            }
            (ParserState::AfterValue, _) => self.after_value(tag, out),
            (_, FUNCTION | BLOCK) => {
                self.flush_as_text(out);
                self.on_tag(tag, out);
            }
            _ => {
                self.pending.push_str(text);
                self.flush_as_text(out);
            }
        }
    }

    /// Handles a tag at a point where no value is open.
    fn between_values(&mut self, tag: usize, out: &mut ToolCallSink<'_>) {
        if tag == PARAMETER {
            self.pending.clear();
            return self.hold(self.tags[tag], ParserState::Key);
        }
        self.arguments.end_call(out);
        self.transition(ParserState::AfterFunction);
        self.on_tag(tag, out);
    }

    fn after_name(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let text = &self.pending[self.mark..];
        let may_be_tag = self.is_blank() || (text.trim_start().starts_with('<') && c != '>');
        if may_be_tag && text.len() <= MAX_NAME_BYTES {
            return;
        }
        if self.allows_json_body && text.trim_start() == "{" && self.arguments.begin_call(out) {
            out.push_arguments("{");
            return self.transition(ParserState::JsonBody);
        }
        match self.misspelled_key() {
            Some(key) if self.arguments.begin_call(out) => {
                out.record(Fallback::ToolCallRepaired);
                self.begin_value(&key, None, out);
            }
            _ => self.flush_as_text(out),
        }
    }

    fn after_value(&mut self, tag: usize, out: &mut ToolCallSink<'_>) {
        let text = self.tags[tag];
        let follows_markup = || {
            let mut tags = self.tags[BLOCK..=FUNCTION_END].iter();
            tags.any(|tag| self.pending.trim_end().ends_with(tag))
        };

        match tag {
            PARAMETER_END => self.on_second_closing_tag(out),
            _ if self.is_value_closed() => {
                self.arguments.end_value(out);
                self.between_values(tag, out);
            }
            PARAMETER => self.hold(text, ParserState::KeyInValue),
            FUNCTION if follows_markup() => {
                self.end_unclosed_call(out);
                self.on_tag(tag, out);
            }
            _ => self.pending.push_str(text),
        }
    }

    /// The pending closing tag was text, unless it stood exactly where the format puts one. Then
    /// this tag is a duplicate, or it closes a value whose opening tag is missing.
    fn on_second_closing_tag(&mut self, out: &mut ToolCallSink<'_>) {
        let tag = self.tags[PARAMETER_END];
        let was_markup = self.is_after_closing_tag()
            && (self.is_blank() || self.pending[self.mark..].starts_with('\n'))
            && self.arguments.expects_closing_tag();

        if !was_markup {
            self.arguments.push_value(&self.pending, out);
            self.pending.clear();
            self.hold(tag, ParserState::AfterValue);
        } else if self.is_blank() {
            out.record(Fallback::ToolCallRepaired);
        } else {
            self.pending.push_str(tag);
            self.flush_as_text(out);
        }
    }

    fn on_key(&mut self, out: &mut ToolCallSink<'_>) {
        let (key, types) = self.pending_key();
        if key.is_empty() || key.contains('"') {
            self.flush_as_text(out);
        } else {
            self.begin_value(&key, types, out);
        }
    }

    fn on_key_in_value(&mut self, out: &mut ToolCallSink<'_>) {
        let (key, types) = self.pending_key();
        let before = &self.pending[..self.mark - self.tags[PARAMETER].len()];
        let is_repeated = before.is_empty() && self.arguments.is_current_key(&key);
        if is_repeated && self.arguments.restart_value(out) {
            return self.transition(ParserState::Value);
        }

        let previous = before.chars().next_back().or(self.arguments.last_char());
        if !self.arguments.starts_argument(&key, previous) {
            return self.resume_value(out);
        }

        if let Some(stray_text) = before.strip_prefix(self.tags[PARAMETER_END]) {
            out.record(Fallback::ToolCallRepaired);
            self.arguments.end_value(out);
            out.push_text(stray_text);
        } else {
            // Another closing tag may stand in place of the parameter's.
            if !self.tags.contains(&before.trim_end()) {
                self.arguments.push_value(before, out);
            }
            self.arguments
                .end_unclosed_value(self.tags[PARAMETER_END], out);
        }
        self.begin_value(&key, types, out);
    }

    fn begin_value(&mut self, key: &str, types: Option<JsonTypes>, out: &mut ToolCallSink<'_>) {
        match types {
            Some(types) => self.arguments.begin_typed_value(key, types, out),
            None => self.arguments.begin_value(key, out),
        }
        self.transition(ParserState::Value);
    }

    /// Continues the value after an opening parameter tag that turned out to be text.
    fn resume_value(&mut self, out: &mut ToolCallSink<'_>) {
        let mut closing_tags = [BLOCK_END, FUNCTION_END, PARAMETER_END].into_iter();
        match closing_tags.find(|tag| self.pending.starts_with(self.tags[*tag])) {
            Some(tag) => {
                self.state = ParserState::AfterValue;
                self.mark = self.tags[tag].len();
            }
            None => {
                self.arguments.push_value(&self.pending, out);
                self.transition(ParserState::Value);
            }
        }
    }

    /// Ends the call at a pending closing tag, because no later tag closed the value.
    fn end_unclosed_call(&mut self, out: &mut ToolCallSink<'_>) {
        let is_after_closing_tag = self.is_after_closing_tag();
        let mut ends = [FUNCTION_END, BLOCK_END].into_iter();
        let end = ends.find_map(|tag| self.pending.rfind(self.tags[tag]));
        let end = end.filter(|_| !is_after_closing_tag).unwrap_or(0);
        let (value, rest) = self.pending.split_at(end);

        let closing_tags = [BLOCK, BLOCK_END, FUNCTION_END, PARAMETER_END].into_iter();
        let text = closing_tags.fold(rest.to_owned(), |text, tag| {
            text.replace(self.tags[tag], "")
        });
        let previous = value.chars().next_back().or(self.arguments.last_char());
        if is_mention(previous) && !text.trim().is_empty() {
            return self.flush_as_text(out);
        }

        out.record(Fallback::ToolCallRepaired);
        if !is_after_closing_tag {
            self.arguments.push_value(value, out);
            self.arguments
                .end_unclosed_value(self.tags[PARAMETER_END], out);
        }
        self.arguments.end_call(out);
        out.push_text(&text);
        self.transition(ParserState::Text);
    }

    /// Emits the pending input as content. An open call is malformed.
    fn flush_as_text(&mut self, out: &mut ToolCallSink<'_>) {
        self.arguments.abandon_call(out);
        out.push_text(&self.pending);
        self.transition(ParserState::Text);
    }

    /// Returns the key in the pending parameter tag, and the value's types if the tag states them,
    /// as DeepSeek's do.
    fn pending_key(&self) -> (String, Option<JsonTypes>) {
        let text = &self.pending[self.mark..];
        let (key, types) = match text.rsplit_once(" string=") {
            Some((key, flag)) if unquote(flag) == "true" => (key, Some(JsonTypes::STRING)),
            Some((key, flag)) if unquote(flag) == "false" => (key, Some(JsonTypes::UNKNOWN)),
            _ => (text, None),
        };
        (unquote(key).to_owned(), types)
    }

    /// Returns the key in a pending tag such as `<param name="KEY">`, if the call still lacks it.
    fn misspelled_key(&self) -> Option<String> {
        let text = &self.pending[self.mark..];
        let tag = (text.len() <= MAX_NAME_BYTES).then(|| text.trim_start())?;
        let mut words = unquote(tag.strip_suffix('>')?).rsplit(|c| !is_name_char(c));
        let key = words.next().filter(|_| !tag.contains(['\n', '/']))?;
        self.arguments.lacks(key).then(|| key.to_owned())
    }

    fn is_blank(&self) -> bool {
        self.pending[self.mark..].trim_start().is_empty()
    }

    fn is_after_closing_tag(&self) -> bool {
        self.pending.starts_with(self.tags[PARAMETER_END])
    }

    fn is_value_closed(&self) -> bool {
        self.is_after_closing_tag() && self.is_blank()
    }
}

/// Returns the name in the rest of a tag, such as `"NAME">`.
fn unquote(text: &str) -> &str {
    text.trim_end_matches('>').trim().trim_matches(['"', '\''])
}
