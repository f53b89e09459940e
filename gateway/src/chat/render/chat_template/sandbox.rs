//! Bounds the stack and memory that a template's values can take.
//!
//! MiniJinja's fuel pays for instructions and strings, but a list costs only its slots. A template
//! could therefore build a value of exponential size, of any depth, or one that contains itself,
//! and abort the process by printing or dropping it. [`Program`] adds checks to the bytecode, so that:
//!
//! - every container is paid for at its expanded size and has at most [`MAX_DEPTH`] levels;
//! - no sequence is a lazy view of another, which would hide a chain of earlier values;
//! - no value holds a mutable object (a namespace or a loop), so there are no cycles.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use minijinja::machinery::{self, CodeGenerator, Instruction, Instructions};
use minijinja::value::{
    DynObject, Enumerator, Kwargs, Object, ObjectRepr, Rest, ValueKind, ValueOrKwargs,
};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, Value, filters};
use parking_lot::Mutex;

use super::source_limits;
use crate::chat::render::WorkBudget;

/// Leaves room above the 128 levels of a request's JSON.
const MAX_DEPTH: usize = 192;
/// The arguments of a call after `*list` is unpacked.
const MAX_ARGUMENTS: usize = 1_024;
/// `map` can apply itself, and recurses once for each argument.
const MAX_MAP_ARGUMENTS: usize = 16;
/// MiniJinja's rate.
const BYTES_PER_FUEL: usize = 64;
/// What a value costs besides its text.
const VALUE_BYTES: usize = 16;

/// The stack that the deepest permitted template needs in an unoptimized build, with a margin.
/// Threads that have less switch to a temporary stack.
pub const STACK_BYTES: usize = 8 << 20;

// These names are not identifiers, so a template cannot redefine them.
/// The context variable that holds the [`WorkBudget`].
const BUDGET: &str = "<budget>";
const ARGUMENTS: &str = "<arguments>";
const ASSIGN: &str = "<assign>";
const CHARGE: &str = "<charge>";
const COLLECT: &str = "<collect>";
const IS_LAZY: &str = "<lazy>";
const POLL: &str = "<poll>";
/// Makes MiniJinja look up a filter or test by name.
const NO_LOCAL_ID: u8 = !0;

self_cell::self_cell!(
    /// A compiled template.
    pub(super) struct Program {
        owner: String,
        #[covariant]
        dependent: Instructions,
    }
);

impl std::fmt::Debug for Program {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Program").finish_non_exhaustive()
    }
}

impl Program {
    pub(super) fn compile(environment: &Environment<'_>, source: &str) -> Result<Self, Error> {
        let source = source_limits::apply(source, environment.syntax())?;
        Self::try_new(source, |source| {
            with_stack(|| {
                let syntax_tree = machinery::parse(source, "", environment.syntax().clone())?;
                let mut generator = CodeGenerator::new("", source);
                generator.compile_stmt(&syntax_tree);
                Ok(instrument(&generator.finish().0))
            })
        })
    }

    pub(super) fn render(
        &self,
        environment: &Environment<'_>,
        variables: Value,
        budget: &WorkBudget,
    ) -> Result<String, Error> {
        let budget = Value::from_pairs([(BUDGET, Value::from_object(budget.clone()))]);
        let root = minijinja::value::merge_maps([variables, budget]);

        with_stack(|| {
            let mut text = String::with_capacity(1024);
            let output = &mut machinery::make_string_output(&mut text);
            let code = self.borrow_dependent();
            let blocks = BTreeMap::new();
            machinery::eval(environment, code, root, &blocks, output, AutoEscape::None)?;
            Ok(text)
        })
    }
}

fn with_stack<T>(work: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(STACK_BYTES, STACK_BYTES, work)
}

/// Adds the checks that a [`Program`] calls, and replaces the built-ins that would evade them.
pub(super) fn install(environment: &mut Environment<'_>) {
    environment.add_test(ARGUMENTS, |count: usize| {
        limit_arguments(count, MAX_ARGUMENTS)
    });
    environment.add_test(ASSIGN, assign);
    environment.add_test(CHARGE, charge);
    environment.add_test(IS_LAZY, is_lazy);
    environment.add_test(POLL, poll);
    environment.add_filter(COLLECT, collect);

    environment.add_function("namespace", namespace);
    environment.add_function("joiner", |separator: Option<&str>| {
        minijinja_contrib::globals::joiner(separator.map(Value::from))
    });
    environment.add_filter("map", map);
    environment.add_filter("reverse", |state: &State, value: &Value| {
        collect(state, filters::reverse(value)?)
    });

    // Jinja2 has none of these.
    environment.remove_global("debug");
    for name in ["chain", "lines", "split", "zip"] {
        environment.remove_filter(name);
    }
}

/// Lets a template run `fuel` instructions of its own. The checks add about a quarter.
pub(super) fn set_fuel(environment: &mut Environment<'_>, fuel: u64) {
    environment.set_fuel(Some(fuel.saturating_add(fuel / 4)));
}

/// Spends the fuel for `bytes` that are about to be allocated.
pub(super) fn charge_bytes(state: &State, bytes: usize) -> Result<(), Error> {
    state.consume_fuel(bytes.div_ceil(BYTES_PER_FUEL) as u64)
}

fn instrument<'source>(code: &Instructions<'source>) -> Instructions<'source> {
    let mut original: Vec<_> = (0..).map_while(|index| code.get(index).cloned()).collect();
    let targets = original.iter_mut().filter_map(jump_target);
    let targets: HashSet<usize> = targets.map(|target| *target as usize).collect();

    let redefines_range = |instruction| matches!(instruction, &Instruction::StoreLocal("range"));
    let has_builtin_range = !original.iter().any(redefines_range);

    let mut output = Vec::new();
    let mut starts = Vec::new();
    let mut jumps = Vec::new();
    let mut follows_scalar = false;
    for (index, mut instruction) in original.into_iter().enumerate() {
        starts.push(output.len() as u32);
        let has_scalar_operand = follows_scalar && !targets.contains(&index);
        follows_scalar =
            matches!(&instruction, Instruction::LoadConst(value) if value.as_object().is_none());

        let is_jump = jump_target(&mut instruction).is_some();
        if has_builtin_range && matches!(instruction, Instruction::CallFunction("range", _)) {
            // A range holds no values, and copying it would slow down a loop that ends early.
            output.push(instruction);
        } else {
            emit_checked(&mut output, instruction, has_scalar_operand);
        }
        if is_jump {
            jumps.push(output.len() - 1);
        }
    }
    starts.push(output.len() as u32);

    for index in jumps {
        if let Some(target) = jump_target(&mut output[index]) {
            *target = starts[*target as usize];
        }
    }

    let mut instrumented = Instructions::new(code.name(), code.source());
    for instruction in output {
        instrumented.add(instruction);
    }
    instrumented
}

fn jump_target<'a>(instruction: &'a mut Instruction<'_>) -> Option<&'a mut u32> {
    match instruction {
        Instruction::Iterate(target)
        | Instruction::Jump(target)
        | Instruction::JumpIfFalse(target)
        | Instruction::JumpIfFalseOrPop(target)
        | Instruction::JumpIfTrueOrPop(target)
        | Instruction::BuildMacro(_, target, _) => Some(target),
        _ => None,
    }
}

/// Appends `instruction` with its checks. Nothing follows an instruction that has a jump target.
fn emit_checked<'source>(
    output: &mut Vec<Instruction<'source>>,
    instruction: Instruction<'source>,
    has_scalar_operand: bool,
) {
    use Instruction::*;

    let test = |name| PerformTest(name, Some(1), NO_LOCAL_ID);
    let charge_top = || [DupTop, test(CHARGE), DiscardTop];
    let collect_top = |output: &mut Vec<_>, condition| {
        let end = output.len() as u32 + 4;
        let collect = ApplyFilter(COLLECT, Some(1), NO_LOCAL_ID);
        output.extend([DupTop, test(condition), JumpIfFalse(end), collect]);
    };

    if matches!(instruction, Iterate(_) | CallFunction(..) | CallObject(_)) {
        output.extend([PerformTest(POLL, Some(0), NO_LOCAL_ID), DiscardTop]);
    }

    match instruction {
        SetAttr(name) => {
            let assign = PerformTest(ASSIGN, Some(3), NO_LOCAL_ID);
            output.extend([LoadConst(name.into()), assign, DiscardTop]);
        }
        // Only the right operand is charged, so that appending in a loop stays cheap.
        Add if !has_scalar_operand => {
            output.extend(charge_top());
            output.push(Add);
            collect_top(output, IS_LAZY);
        }
        Slice => {
            output.push(Slice);
            collect_top(output, IS_LAZY);
        }
        // This leaves the number of arguments on the stack.
        UnpackLists(_) => output.extend([instruction, DupTop, test(ARGUMENTS), DiscardTop]),
        // A loop keeps the arguments of `changed`. The first argument is the loop itself.
        CallMethod("changed", Some(count)) => {
            output.push(BuildList(Some(usize::from(count) - 1)));
            output.extend(charge_top());
            output.push(CallMethod("changed", Some(2)));
        }
        // With unpacked arguments, the loop is in the list, and the check fails.
        CallMethod("changed", None) => {
            output.push(BuildList(None));
            output.extend(charge_top());
        }
        // These return a value that is already paid for.
        ApplyFilter("d" | "default" | "first" | "last", ..) => output.push(instruction),
        // These return no container.
        ApplyFilter("length" | "string" | "tojson" | "trim", ..) => output.push(instruction),
        ApplyFilter(..) | BuildList(Some(_)) | BuildMap(_) | BuildTuple(_) | CallFunction(..)
        | CallMethod(..) | CallObject(_) | Mul => {
            output.push(instruction);
            collect_top(output, CHARGE);
        }
        _ => output.push(instruction),
    }
}

fn limit_arguments(count: usize, limit: usize) -> Result<bool, Error> {
    if count > limit {
        let message = format!("a call has more than {limit} arguments");
        return Err(Error::new(ErrorKind::InvalidOperation, message));
    }
    Ok(true)
}

/// The only filter that calls filters by name. No test calls a filter or another test.
fn map(state: &mut State, value: Value, args: Rest<ValueOrKwargs>) -> Result<Vec<Value>, Error> {
    limit_arguments(args.len(), MAX_MAP_ARGUMENTS)?;
    filters::map(state, value, args)
}

/// Charges a container for its expanded size. Returns [`is_lazy`].
fn charge(state: &State, value: &Value) -> Result<bool, Error> {
    if value.as_object().is_none() || is_mutable(value) {
        return Ok(false);
    }
    charge_value(state, value)?;
    Ok(is_lazy(value))
}

/// Spends the fuel for a copy of `value` and of all that it contains.
pub(super) fn charge_value(state: &State, value: &Value) -> Result<(), Error> {
    let mut unpaid_bytes = 0;
    charge_nested(state, value, 0, &mut unpaid_bytes)?;
    charge_bytes(state, unpaid_bytes)
}

fn charge_nested(
    state: &State,
    value: &Value,
    depth: usize,
    unpaid_bytes: &mut usize,
) -> Result<(), Error> {
    *unpaid_bytes += VALUE_BYTES + value.as_bytes().map_or(0, <[u8]>::len);
    if *unpaid_bytes >= 64 * BYTES_PER_FUEL {
        charge_bytes(state, std::mem::take(unpaid_bytes))?;
    }

    let Some(object) = value.as_object() else {
        return Ok(());
    };
    require_immutable(value)?;
    if depth == MAX_DEPTH {
        let message = format!("a value has more than {MAX_DEPTH} levels of nesting");
        return Err(Error::new(ErrorKind::InvalidOperation, message));
    }

    let mut visit = |item: Value| charge_nested(state, &item, depth + 1, unpaid_bytes);
    if object.repr() == ObjectRepr::Map {
        let mut pairs = object.try_iter_pairs().into_iter().flatten();
        pairs.try_for_each(|(key, item)| visit(key).and_then(|()| visit(item)))
    } else {
        object.try_iter().into_iter().flatten().try_for_each(visit)
    }
}

fn is_lazy(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable)
        && value.downcast_object_ref::<Vec<Value>>().is_none()
        && value.downcast_object_ref::<Items>().is_none()
        && !value.is_tuple()
}

/// Copies the items of a lazy sequence.
fn collect(state: &State, value: Value) -> Result<Value, Error> {
    if !is_lazy(&value) {
        return Ok(value);
    }
    let length = value.len().or_else(|| Some(value.try_iter().ok()?.count()));
    charge_bytes(state, length.unwrap_or(0).saturating_mul(VALUE_BYTES))?;

    let items = value.try_iter()?.collect();
    Ok(Value::from_object(Items(items)))
}

/// A list that is already paid for. MiniJinja would charge again for a `Vec`.
#[derive(Debug)]
struct Items(Vec<Value>);

impl Object for Items {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.0.get(key.as_usize()?).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(self.0.len())
    }
}

fn is_mutable(value: &Value) -> bool {
    // MiniJinja does not export the type of `loop`.
    let is_loop = |object: &DynObject| object.type_name().ends_with("::Loop");
    value.downcast_object_ref::<Namespace>().is_some() || value.as_object().is_some_and(is_loop)
}

fn require_immutable(value: &Value) -> Result<(), Error> {
    if is_mutable(value) {
        let message = "a namespace or loop cannot be stored in another value";
        return Err(Error::new(ErrorKind::InvalidOperation, message));
    }
    Ok(())
}

/// Like Jinja2's namespace and unlike MiniJinja's, it cannot be iterated. Assignments therefore
/// need not be charged.
#[derive(Debug, Default)]
struct Namespace(Mutex<BTreeMap<Arc<str>, Value>>);

impl Object for Namespace {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.0.lock().get(key.as_str()?).cloned()
    }

    fn render(self: &Arc<Self>, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("<Namespace>")
    }
}

fn namespace(state: &State, defaults: Option<Value>, kwargs: Kwargs) -> Result<Value, Error> {
    let namespace = Value::from_object(Namespace::default());
    for attributes in defaults.into_iter().chain([kwargs.into()]) {
        for name in attributes.try_iter()? {
            let text = name.as_str().ok_or(ErrorKind::InvalidOperation)?;
            charge_bytes(state, BYTES_PER_FUEL + text.len())?;
            assign(attributes.get_item(&name)?, &namespace, text)?;
        }
    }
    Ok(namespace)
}

fn assign(value: Value, target: &Value, name: &str) -> Result<bool, Error> {
    require_immutable(&value)?;
    let Some(namespace) = target.downcast_object_ref::<Namespace>() else {
        let message = format!("can only assign to namespaces, not {}", target.kind());
        return Err(Error::new(ErrorKind::InvalidOperation, message));
    };
    namespace.0.lock().insert(name.into(), value);
    Ok(true)
}

impl Object for WorkBudget {}

/// Stops a rendering that nobody waits for. Fuel bounds its time only loosely, because comparing
/// two values costs the same at any size.
fn poll(state: &State) -> Result<bool, Error> {
    let budget = state.lookup(BUDGET).unwrap_or_default();
    let budget = budget.downcast_object_ref::<WorkBudget>();
    match budget.map(WorkBudget::check) {
        Some(Err(error)) => Err(Error::new(ErrorKind::InvalidOperation, error.to_string())),
        _ => Ok(true),
    }
}
