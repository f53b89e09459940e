//! Structure-aware mutation of JSON bodies, because most byte mutations only break the syntax.

use std::collections::BTreeMap;

use libfuzzer_sys::fuzzer_mutate;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::{Header, split_input};

/// Edits one node of a document, often by grafting a field of an example.
pub struct JsonMutator {
    /// Each field name in the examples, with its values.
    fields: Vec<(String, Vec<Value>)>,
}

impl JsonMutator {
    /// Collects the fields of `examples`, at any depth.
    pub fn new(examples: &[Value]) -> Self {
        let mut fields = BTreeMap::<_, Vec<_>>::new();
        let mut pending: Vec<_> = examples.iter().collect();
        while let Some(node) = pending.pop() {
            pending.extend(node.as_array().into_iter().flatten());
            for (name, value) in node.as_object().into_iter().flatten() {
                fields.entry(name.clone()).or_default().push(value.clone());
                pending.push(value);
            }
        }

        let fields = fields.into_iter().collect();
        Self { fields }
    }

    /// Mutates the input `data[..size]`, and returns its new size.
    pub fn mutate(&self, data: &mut [u8], size: usize, max_size: usize, seed: u32) -> usize {
        let mut rng = SmallRng::seed_from_u64(seed.into());
        let (mut header, body) = split_input(&data[..size]);
        let Ok(mut document) = serde_json::from_slice::<Value>(body) else {
            return fuzzer_mutate(data, size, max_size);
        };

        match rng.random_range(0..10) {
            0 => return fuzzer_mutate(data, size, max_size),
            1 => header[rng.random_range(0..size_of::<Header>())] = rng.random(),
            _ => self.edit(&mut document, &mut rng),
        }

        let input = [&header, document.to_string().as_bytes()].concat();
        let size = input.len().min(max_size);
        data[..size].copy_from_slice(&input[..size]);
        size
    }

    fn edit(&self, node: &mut Value, rng: &mut SmallRng) {
        let (name, values) = self.fields.choose(rng).expect("examples have fields");
        let graft = values.choose(rng).expect("a field has a value");

        match (node, rng.random_range(0..20)) {
            (node, 0) => *node = graft.clone(),
            (Value::Object(fields), 1..6) => drop(fields.insert(name.clone(), graft.clone())),
            (Value::Object(fields), action) if !fields.is_empty() => {
                let index = rng.random_range(0..fields.len());
                let name = fields.keys().nth(index).cloned().unwrap_or_default();
                match action {
                    6 => drop(fields.shift_remove(&name)),
                    7..10 => fields[&name] = self.example(&name, rng).unwrap_or(graft).clone(),
                    _ => self.edit(&mut fields[&name], rng),
                }
            }
            (Value::Array(items), action) if !items.is_empty() => {
                let index = rng.random_range(0..items.len());
                match action {
                    1..3 => drop(items.remove(index)),
                    3..6 => items.insert(rng.random_range(0..=items.len()), items[index].clone()),
                    _ => self.edit(&mut items[index], rng),
                }
            }
            (Value::String(text), 1..16) => *text = mutate_text(text),
            (Value::Bool(flag), 1..16) => *flag = !*flag,
            (Value::Number(number), 1..10) => *number = rng.random_range(-1..24).into(),
            (node, _) => *node = boundary_value(rng),
        }
    }

    fn example(&self, name: &str, rng: &mut SmallRng) -> Option<&Value> {
        let (_, values) = self.fields.iter().find(|(known, _)| known == name)?;
        values.choose(rng)
    }
}

fn mutate_text(text: &str) -> String {
    let max_size = 2 * text.len() + 16;
    let mut bytes = text.as_bytes().to_vec();
    bytes.resize(max_size, 0);

    let size = fuzzer_mutate(&mut bytes, text.len(), max_size);
    String::from_utf8_lossy(&bytes[..size]).into_owned()
}

fn boundary_value(rng: &mut SmallRng) -> Value {
    let shift = rng.random_range(0..64);
    match rng.random_range(0..6) {
        0 => json!(u64::MAX >> (shift & !7)),
        1 => json!(1u64 << shift),
        2 => json!(i64::MIN >> shift),
        3 => json!([0.5, -0.0, 1e-46, 1e39, f64::MAX, f64::MIN].choose(rng)),
        _ => json!([null, true, false, "", [], {}])[rng.random_range(0..6usize)].take(),
    }
}
