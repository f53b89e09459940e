//! Finds import cycles between the files and between the folders of a crate.

use std::collections::{BTreeMap, BTreeSet};

use super::modules::ModuleTree;

/// Maximum number of files in an import cycle.
const MAX_FILES_IN_CYCLE: usize = 5;

type Nodes<'a> = BTreeSet<&'a [String]>;
type Graph<'a> = BTreeMap<&'a [String], Nodes<'a>>;

/// Describes each forbidden cycle with its edges.
///
/// A cycle is forbidden if it has more than [`MAX_FILES_IN_CYCLE`] files, joins two sibling
/// folders, or joins a top-level folder and a top-level file.
pub(crate) fn forbidden_cycles(tree: &ModuleTree) -> Vec<String> {
    let mut files = Graph::new();
    let mut siblings = Graph::new();
    let mut folders = Nodes::new();
    for (scope, module) in &tree.modules {
        let from = &module.file_module;
        folders.extend((1..from.len()).map(|length| &from[..length]));
        for dependency in module
            .references()
            .filter_map(|path| tree.resolve(scope, path))
        {
            let to = &dependency.file_module;
            if from != to {
                files.entry(from).or_default().insert(to);
            }
            if let Some(fork) = from.iter().zip(to).position(|(left, right)| left != right) {
                siblings
                    .entry(&from[..=fork])
                    .or_default()
                    .insert(&to[..=fork]);
            }
        }
    }

    let mut violations = Vec::new();
    for cycle in cyclic_components(&files) {
        if cycle.len() > MAX_FILES_IN_CYCLE {
            violations.push(format!("file cycle: {}", describe(&files, &cycle)));
        }
    }
    for cycle in cyclic_components(&siblings) {
        let is_top_level = cycle.iter().all(|path| path.len() == 1);
        let max_folders = if is_top_level { 0 } else { 1 };
        if cycle.intersection(&folders).count() > max_folders {
            violations.push(format!("folder cycle: {}", describe(&siblings, &cycle)));
        }
    }
    violations
}

/// Returns the strongly connected components with more than one node, using the transitive closure.
fn cyclic_components<'a>(graph: &Graph<'a>) -> BTreeSet<Nodes<'a>> {
    let closure: Graph = graph
        .keys()
        .map(|&node| (node, reachable(graph, node)))
        .collect();
    closure
        .iter()
        .map(|(node, successors)| {
            let leads_back =
                |other: &&[String]| closure.get(other).is_some_and(|nodes| nodes.contains(node));
            successors
                .iter()
                .copied()
                .filter(leads_back)
                .collect::<Nodes>()
        })
        .filter(|component| component.len() > 1)
        .collect()
}

fn reachable<'a>(graph: &Graph<'a>, start: &'a [String]) -> Nodes<'a> {
    let mut visited = Nodes::new();
    let mut stack = vec![start];
    while let Some(node) = stack.pop() {
        if visited.insert(node) {
            stack.extend(graph.get(node).into_iter().flatten());
        }
    }
    visited
}

fn describe<'a>(graph: &Graph<'a>, cycle: &Nodes<'a>) -> String {
    let name = |path: &[String]| {
        if path.is_empty() {
            "crate".to_owned()
        } else {
            path.join("::")
        }
    };
    let mut edges = Vec::new();
    for from in cycle {
        edges.extend(
            graph[from]
                .intersection(cycle)
                .map(|to| format!("{} -> {}", name(from), name(to))),
        );
    }
    edges.join(", ")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn cycles_in(files: &[(&str, &str)]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, source) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, source).unwrap();
        }
        forbidden_cycles(&ModuleTree::parse(&directory.path().join("lib.rs")))
    }

    /// Checks a crate in which folder `a` imports from file `b`, and `b` contains `source`.
    fn cycles_with(source: &str) -> Vec<String> {
        cycles_in(&[
            (
                "lib.rs",
                "mod a; mod b; pub use a::{inner::{A as Renamed}}; pub use a::inner::*;",
            ),
            ("a/mod.rs", "pub mod inner;"),
            ("a/inner.rs", "use crate::b::B; pub struct A(B);"),
            ("b.rs", &format!("pub struct B; {source}")),
        ])
    }

    #[test]
    fn detects_a_folder_cycle_through_each_kind_of_reference() {
        for source in [
            "use crate::{a::{inner::{self, A}}};",
            "use crate::Renamed;",
            "use super::A;",
            "pub use crate::Renamed; fn f(_: Renamed) {}",
            "fn f(_: Vec<crate::a::inner::A>) {}",
            "fn f() { vec![(1, crate::Renamed::new())]; }",
            "mod inline { use super::super::a::inner::*; }",
        ] {
            assert_eq!(
                cycles_with(source),
                ["folder cycle: a -> b, b -> a"],
                "{source}"
            );
        }
    }

    #[test]
    fn ignores_tests_docs_other_crates_and_pure_reexports() {
        for source in [
            "#[cfg(test)] mod tests { use crate::Renamed; }",
            "#[cfg(test)] use crate::Renamed;",
            "/** [`crate::Renamed`] */ fn f() {}",
            "use other::a::inner::A;",
            "pub use crate::Renamed;",
        ] {
            assert!(cycles_with(source).is_empty(), "{source}");
        }
    }

    #[test]
    fn allows_a_cycle_of_five_files_but_not_six() {
        let ring = |last| {
            cycles_in(&[
                ("lib.rs", "mod a; mod b; mod c; mod d; mod e; mod f;"),
                ("a.rs", "use crate::b;"),
                ("b.rs", "use crate::c;"),
                ("c.rs", "use crate::d;"),
                ("d.rs", "use crate::e;"),
                ("e.rs", "use crate::f;"),
                ("f.rs", last),
            ])
        };
        assert!(ring("use crate::b;").is_empty());
        assert_eq!(
            ring("use crate::a;"),
            ["file cycle: a -> b, b -> c, c -> d, d -> e, e -> f, f -> a"]
        );
    }
}
