//! Checks all lines of an input file, and orders them so that shared prefixes are computed once. I/O-free.
//!
//! A prompt's prefixes are compared at lengths that are powers of two. Lines with the same prefix
//! follow the first one that has it, and unrelated lines keep the order of the file.

use std::collections::HashMap;
use std::hash::Hasher;
use std::ops::ControlFlow;

use twox_hash::{XxHash3_64, XxHash3_128};

use super::lines::Line;
use super::request::Request;
use crate::batch::{Endpoint, InputError, LineSet};

/// The most lines, and the most inputs of embeddings, as in OpenAI's API.
pub(crate) const MAX_LINES: usize = 50_000;
const MAX_REPORTED_ERRORS: usize = 100;

/// The shortest prefix that is compared. The JSON around a first message takes about half as much.
const MIN_PREFIX_BYTES: usize = 64;
/// The longest is then 512 KiB.
const NUM_PREFIXES: usize = 14;

/// The lines that are held in memory together take about this much. Each group reads the file again.
const GROUP_BYTES: usize = 16 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PlannedLine {
    /// For each prefix, the index of the first line that has it.
    first_lines: [u16; NUM_PREFIXES],
    index: u32,
    num_bytes: usize,
}

/// A valid input file.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) model: String,
    /// In the order in which they run.
    lines: Vec<PlannedLine>,
}

impl Plan {
    pub(crate) fn num_lines(&self) -> u32 {
        self.lines.len() as u32
    }

    /// Returns the indexes of the lines that are not `done`, in order, in groups that fit in memory.
    pub(crate) fn groups(&self, done: &LineSet) -> Vec<Vec<u32>> {
        let mut groups = Vec::<Vec<u32>>::new();
        let mut num_bytes = 0;
        for line in self.lines.iter().filter(|line| !done.contains(line.index)) {
            num_bytes += line.num_bytes;
            match groups.last_mut() {
                Some(group) if num_bytes <= GROUP_BYTES => group.push(line.index),
                _ => {
                    groups.push(vec![line.index]);
                    num_bytes = line.num_bytes;
                }
            }
        }
        groups
    }
}

#[derive(Debug)]
pub(crate) struct Planner {
    endpoint: Endpoint,
    /// With the number of the first line that names it.
    model: Option<(String, u32)>,
    /// The number of the line of each `custom_id`, by its hash.
    custom_ids: HashMap<u128, u32>,
    /// The index of the first line with each prefix, by its hash.
    prefixes: HashMap<u64, u16>,
    num_embedding_inputs: usize,
    lines: Vec<PlannedLine>,
    errors: Vec<InputError>,
}

impl Planner {
    pub(crate) fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            model: None,
            custom_ids: HashMap::new(),
            prefixes: HashMap::new(),
            num_embedding_inputs: 0,
            lines: Vec::new(),
            errors: Vec::new(),
        }
    }

    /// Breaks once further lines cannot change the verdict.
    pub(crate) fn visit(&mut self, line: Line<'_>) -> ControlFlow<()> {
        let Err(error) = self.add(line) else {
            return ControlFlow::Continue(());
        };

        let is_over_limit = error.code == TOO_MANY;
        self.errors.push(InputError {
            line: Some(line.number),
            ..error
        });
        match is_over_limit || self.errors.len() >= MAX_REPORTED_ERRORS {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }

    pub(crate) fn finish(mut self) -> Result<Plan, Vec<InputError>> {
        if !self.errors.is_empty() {
            return Err(self.errors);
        }
        let message = "the file has no request; write one on each line";
        let empty = || vec![InputError::new("empty_file", None, message)];
        let (model, _) = self.model.ok_or_else(empty)?;

        self.lines.sort_unstable();
        Ok(Plan {
            model,
            lines: self.lines,
        })
    }

    fn add(&mut self, line: Line<'_>) -> Result<(), InputError> {
        if line.index as usize >= MAX_LINES {
            return Err(too_many("requests"));
        }
        let request = Request::parse(line, self.endpoint)?;

        let id_hash = XxHash3_128::oneshot(request.custom_id.as_bytes());
        let first = *self.custom_ids.entry(id_hash).or_insert(line.number);
        if first != line.number {
            let message = format!("`custom_id` is that of line {first}; give each request its own");
            return Err(InputError::new(
                "duplicate_custom_id",
                Some("custom_id"),
                message,
            ));
        }

        let (model, first) =
            (self.model).get_or_insert_with(|| (request.model.clone(), line.number));
        if *model != request.model {
            let message = format!(
                "`body.model` differs from that of line {first}; use one batch for each model"
            );
            return Err(InputError::new(
                "mismatched_model",
                Some("body.model"),
                message,
            ));
        }

        if self.endpoint == Endpoint::Embeddings {
            self.num_embedding_inputs += request.num_embedding_inputs();
            if self.num_embedding_inputs > MAX_LINES {
                return Err(too_many("inputs to embed"));
            }
        }

        let first_lines = self.find_first_lines(&request, line.index as u16);
        self.lines.push(PlannedLine {
            first_lines,
            index: line.index,
            num_bytes: line.text.map_or(0, str::len),
        });
        Ok(())
    }

    fn find_first_lines(&mut self, request: &Request<'_>, index: u16) -> [u16; NUM_PREFIXES] {
        let mut first_lines = [index; NUM_PREFIXES];
        let mut hasher = XxHash3_64::new();
        let mut num_hashed = 0;
        let mut depth = 0;

        for mut part in request.prompt_parts().map(str::as_bytes) {
            while depth < NUM_PREFIXES
                && let Some((head, rest)) =
                    part.split_at_checked((MIN_PREFIX_BYTES << depth) - num_hashed)
            {
                hasher.write(head);
                first_lines[depth] = *self.prefixes.entry(hasher.finish()).or_insert(index);
                num_hashed += head.len();
                depth += 1;
                part = rest;
            }
            hasher.write(part);
            num_hashed += part.len();
        }
        first_lines
    }
}

const TOO_MANY: &str = "too_many_tasks";

fn too_many(what: &str) -> InputError {
    let message =
        format!("the file has more than {MAX_LINES} {what}; split it into several batches");
    InputError::new(TOO_MANY, None, message)
}
