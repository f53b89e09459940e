//! Finds the parts of a JSON Schema that a value must match at once.
//!
//! A grammar is a union of alternatives. A compiler that cannot intersect grammars follows one
//! keyword of such a schema, and ignores the others.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde_json::Value;

use super::schema::{TYPES, constants, required, resolve, types};

pub(super) const APPLICATORS: [&str; 4] = ["allOf", "anyOf", "oneOf", "$ref"];
const ANNOTATIONS: [&str; 4] = ["$defs", "title", "description", "default"];

/// Returns the keyword of `schema`, a part of `root`, that only an intersection or a difference of
/// grammars could enforce.
pub fn find_keyword<'a>(root: &Value, schema: &'a Value) -> Option<&'a str> {
    let keywords = schema.as_object()?;
    let mut assertions = keywords
        .iter()
        .filter(|(name, _)| *name != "type" && !ANNOTATIONS.contains(&name.as_str()));

    let mut applicators = APPLICATORS.into_iter();
    if let Some(applicator) = applicators.find(|name| keywords.contains_key(*name)) {
        let is_intersection = assertions.count() > 1 || schema["allOf"].get(1).is_some();
        if is_intersection || (applicator == "oneOf" && !Union::new(root, schema).is_disjoint()) {
            return Some(applicator);
        }
    } else if let Some(values) = constants(schema) {
        let is_violated = |(name, rule): &(&String, &Value)| match name.as_str() {
            "const" => false,
            "enum" if !keywords.contains_key("const") => false,
            name => !values.iter().all(|value| satisfies(value, name, rule)),
        };
        if let Some((name, _)) = assertions.find(is_violated) {
            return Some(name);
        }
    } else {
        let has_both = keywords.contains_key("pattern") && keywords.contains_key("format");
        return has_both.then_some("format");
    }

    let is_narrowed =
        keywords.contains_key("type") && !Union::new(root, schema).is_within(&types(schema));
    is_narrowed.then_some("type")
}

/// Requires the tags of each `oneOf` whose members only optional tags distinguish.
///
/// Pydantic makes a discriminator optional if it has a default. Output without it could match
/// several members, and Pydantic itself would reject it.
pub fn require_tags(root: &mut Value) {
    let mut missing = MissingTags::new();
    let mut pending = vec![&*root];
    while let Some(schema) = pending.pop() {
        for (keyword, value) in schema.as_object().into_iter().flatten() {
            match (keyword.as_str(), value) {
                ("const" | "enum" | "default" | "examples", _) => {}
                ("properties", Value::Object(schemas)) => pending.extend(schemas.values()),
                (_, Value::Array(schemas)) => pending.extend(schemas),
                _ => pending.push(value),
            }
        }

        if schema["oneOf"].is_array() {
            for (object, tag) in Union::new(root, schema).find_optional_tags() {
                let tags = missing.entry(std::ptr::from_ref(object)).or_default();
                tags.insert(tag.to_owned());
            }
        }
    }

    if !missing.is_empty() {
        add_required(root, &mut missing);
    }
}

/// Property names, by the address of their object's schema.
type MissingTags = HashMap<*const Value, BTreeSet<String>>;

fn add_required(schema: &mut Value, missing: &mut MissingTags) {
    // A new keyword may move the subschemas, so they are found by their addresses before that.
    match schema {
        Value::Array(items) => items.iter_mut().for_each(|it| add_required(it, missing)),
        Value::Object(members) => members
            .values_mut()
            .for_each(|it| add_required(it, missing)),
        _ => return,
    }

    if let Some(tags) = missing.remove(&std::ptr::from_ref(&*schema)) {
        let mut names = schema["required"].as_array().cloned().unwrap_or_default();
        names.extend(tags.into_iter().map(Value::from));
        schema["required"] = names.into();
    }
}

/// Returns whether a constant is known to satisfy a keyword.
fn satisfies(value: &Value, keyword: &str, rule: &Value) -> bool {
    let length = value.as_str().map(|text| text.chars().count() as u64);
    match keyword {
        "enum" => rule.as_array().is_some_and(|values| values.contains(value)),
        "minLength" => length.is_none() || length >= rule.as_u64(),
        "maxLength" => length <= rule.as_u64(),
        "minimum" => !value.is_number() || value.as_f64() >= rule.as_f64(),
        "maximum" => value.as_f64() <= rule.as_f64(),
        _ => false,
    }
}

/// The alternatives that a schema leads to through references and unions.
struct Union<'a> {
    members: Vec<&'a Value>,
    /// Whether two paths lead to the same subschema.
    has_repeats: bool,
}

impl<'a> Union<'a> {
    fn new(root: &'a Value, schema: &'a Value) -> Self {
        let mut union = Self {
            members: Vec::new(),
            has_repeats: false,
        };
        let mut seen = HashSet::new();
        let mut pending = vec![schema];

        while let Some(next) = pending.pop() {
            let target = next["$ref"].as_str().and_then(|path| resolve(root, path));
            let variants = APPLICATORS.iter().find_map(|name| next[name].as_array());
            if !seen.insert(std::ptr::from_ref(next)) {
                union.has_repeats = true;
            } else if target.is_some() || variants.is_some() {
                pending.extend(variants.into_iter().flatten().chain(target));
            } else {
                union.members.push(next);
            }
        }
        union
    }

    /// Returns whether a grammar for the members produces only values of the `allowed` types.
    fn is_within(&self, allowed: &[&str]) -> bool {
        let is_allowed = |name: &str| {
            allowed.contains(&name) || (name == "integer" && allowed.contains(&"number"))
        };
        self.members.iter().all(|member| match constants(member) {
            Some(values) => values.iter().map(type_of).all(is_allowed),
            None => types(member).into_iter().all(is_allowed),
        })
    }

    /// Returns whether the types, constants or property names show that no value matches two members.
    fn is_disjoint(&self) -> bool {
        let is_disjoint_within = |name: &str| {
            let members = self.members.iter().copied();
            let rivals: Vec<_> = members.filter(|member| admits(member, name)).collect();
            rivals.len() < 2
                || have_distinct_constants(rivals.iter().copied())
                || (name == "object" && are_distinct_objects(&rivals))
        };
        !self.has_repeats && TYPES.into_iter().all(is_disjoint_within)
    }

    /// Returns the properties that the objects among the members must require to be disjoint.
    fn find_optional_tags(&self) -> Vec<(&'a Value, &'a str)> {
        let members = self.members.iter().copied();
        let objects: Vec<_> = members.filter(|member| admits(member, "object")).collect();
        if are_distinct_objects(&objects) {
            return Vec::new();
        }

        let mut tags = find_tags(&objects, |_, _| true).unwrap_or_default();
        tags.retain(|(object, name)| !is_required(object, name));
        tags
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.as_f64().is_some_and(|it| it.fract() == 0.0) => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns whether a value of the type `name` may match `schema`.
fn admits(schema: &Value, name: &str) -> bool {
    if let Some(values) = constants(schema) {
        return values.iter().any(|value| type_of(value) == name);
    }
    let includes = |declared: &str| declared == name || (declared == "number" && name == "integer");
    schema.get("type").is_none() || types(schema).into_iter().any(includes)
}

fn have_distinct_constants<'a>(mut schemas: impl Iterator<Item = &'a Value>) -> bool {
    let mut seen = HashSet::new();
    schemas.all(|schema| {
        constants(schema).is_some_and(|values| values.iter().all(|value| seen.insert(value)))
    })
}

fn are_distinct_objects(objects: &[&Value]) -> bool {
    find_tags(objects, is_required).is_some() || have_own_properties(objects)
}

fn is_required(object: &Value, name: &str) -> bool {
    let mut names = object["required"].as_array().into_iter().flatten();
    names.any(|required| required == name)
}

/// Returns each object's tags, if they distinguish all objects. A tag is an eligible property whose
/// constants divide the objects into groups. In a nested union, further tags divide a group.
fn find_tags<'a>(
    objects: &[&'a Value],
    is_eligible: fn(&Value, &str) -> bool,
) -> Option<Vec<(&'a Value, &'a str)>> {
    let mut tags = Vec::new();
    let mut pending = vec![objects.to_vec()];

    while let Some(group) = pending.pop() {
        let [first, _, ..] = group[..] else {
            continue;
        };

        let mut subgroups = None;
        for name in first["properties"].as_object()?.keys() {
            if let Some(parts) = divide(&group, name)
                && group.iter().all(|object| is_eligible(object, name))
            {
                tags.extend(group.iter().map(|object| (*object, name.as_str())));
                subgroups.get_or_insert(parts);
            }
        }
        pending.extend(subgroups?);
    }
    Some(tags)
}

/// Groups the objects by the constants of a property, if that gives several groups that share none.
fn divide<'a>(objects: &[&'a Value], name: &str) -> Option<Vec<Vec<&'a Value>>> {
    let mut groups = HashMap::<&[Value], Vec<_>>::new();
    for &object in objects {
        let values = constants(&object["properties"][name])?;
        groups.entry(values).or_default().push(object);
    }

    let tags = groups.values().map(|group| &group[0]["properties"][name]);
    let is_divided = groups.len() > 1 && have_distinct_constants(tags);
    is_divided.then(|| groups.into_values().collect())
}

/// Returns whether each object requires a property that the others forbid.
fn have_own_properties(objects: &[&Value]) -> bool {
    let mut declarations = HashMap::<&str, usize>::new();
    for object in objects {
        for (name, _) in object["properties"].as_object().into_iter().flatten() {
            *declarations.entry(name).or_default() += 1;
        }
    }

    objects.iter().all(|object| {
        let is_own = |name: &str| {
            object["properties"].get(name).is_some() && declarations.get(name) == Some(&1)
        };
        object["additionalProperties"] == false
            && object.get("patternProperties").is_none()
            && required(object).into_iter().any(is_own)
    })
}
