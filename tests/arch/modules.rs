//! Parses the module tree of a crate and resolves paths through re-exports. Test-only code is
//! skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree, Visibility};

/// The segments of a Rust path. The crate root is the empty path.
pub(crate) type Segments = Vec<String>;

/// Maximum number of re-exports followed to resolve one path. Glob imports may be cyclic.
const MAX_REEXPORT_DEPTH: usize = 8;

struct Import {
    path: Segments,
    /// The name brought into scope, or `*`.
    name: String,
    is_reexport: bool,
}

#[derive(Default)]
pub(crate) struct Module {
    pub(crate) file: PathBuf,
    /// Path of the outermost module in `file`.
    pub(crate) file_module: Segments,
    definitions: BTreeSet<String>,
    imports: Vec<Import>,
    code_paths: BTreeSet<Segments>,
}

impl Module {
    /// Returns the paths that this module depends on. A re-export counts only if the module itself
    /// uses the name.
    pub(crate) fn references(&self) -> impl Iterator<Item = &Segments> {
        self.imports
            .iter()
            .filter(|import| {
                !import.is_reexport || self.code_paths.iter().any(|path| path[0] == import.name)
            })
            .map(|import| &import.path)
            .chain(self.code_paths.iter().filter(|path| path.len() > 1))
    }

    fn add_imports(&mut self, tree: &UseTree, prefix: &[String], is_reexport: bool) {
        let leaf = match tree {
            UseTree::Path(path) => {
                return self.add_imports(&path.tree, &child(prefix, &path.ident), is_reexport);
            }
            UseTree::Group(group) => {
                return group
                    .items
                    .iter()
                    .for_each(|tree| self.add_imports(tree, prefix, is_reexport));
            }
            UseTree::Name(name) => name.ident.to_string(),
            UseTree::Rename(rename) => rename.ident.to_string(),
            UseTree::Glob(_) => "*".to_owned(),
        };

        let path = if leaf == "self" {
            prefix.to_vec()
        } else {
            child(prefix, &leaf)
        };
        let name = match tree {
            UseTree::Rename(rename) => rename.rename.to_string(),
            _ => path.last().cloned().unwrap_or_default(),
        };

        self.imports.push(Import {
            path,
            name,
            is_reexport,
        });
    }

    /// Collects paths from macro arguments, which `syn` leaves unparsed.
    fn scan_tokens(&mut self, tokens: TokenStream) {
        let mut paths: Vec<Segments> = Vec::new();
        let mut separator = String::new();
        for token in tokens {
            match token {
                TokenTree::Ident(ident) => {
                    match paths.last_mut() {
                        Some(path) if separator == "::" => path.push(ident.to_string()),
                        _ => paths.push(vec![ident.to_string()]),
                    }
                    separator.clear();
                }
                TokenTree::Punct(punct) => separator.push(punct.as_char()),
                TokenTree::Group(group) => self.scan_tokens(group.stream()),
                TokenTree::Literal(_) => {}
            }
        }
        self.code_paths.extend(paths);
    }
}

impl Visit<'_> for Module {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        if !is_test_only(&item.attrs) {
            self.add_imports(&item.tree, &[], !matches!(item.vis, Visibility::Inherited));
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.code_paths.insert(
            path.segments
                .iter()
                .map(|segment| segment.ident.to_string())
                .collect(),
        );
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, invocation: &syn::Macro) {
        self.visit_path(&invocation.path);
        self.scan_tokens(invocation.tokens.clone());
    }

    // `pub(in path)` is not a dependency.
    fn visit_visibility(&mut self, _: &Visibility) {}
}

#[derive(Default)]
pub(crate) struct ModuleTree {
    pub(crate) modules: BTreeMap<Segments, Module>,
}

impl ModuleTree {
    /// Parses the crate whose `lib.rs` or `main.rs` is `root`.
    pub(crate) fn parse(root: &Path) -> Self {
        let mut tree = Self::default();
        tree.add_file(&[], root, root.parent().expect("source directory"));
        tree
    }

    fn add_file(&mut self, path: &[String], file: &Path, directory: &Path) {
        let text =
            fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let syntax =
            syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.add_module(path, file, path, directory, &syntax.items);
    }

    fn add_module(
        &mut self,
        path: &[String],
        file: &Path,
        file_module: &[String],
        directory: &Path,
        items: &[Item],
    ) {
        let mut module = Module {
            file: file.to_owned(),
            file_module: file_module.to_vec(),
            ..Module::default()
        };

        for item in items {
            let Item::Mod(declaration) = item else {
                module
                    .definitions
                    .extend(defined_name(item).map(ToString::to_string));
                module.visit_item(item);
                continue;
            };
            if is_test_only(&declaration.attrs) {
                continue;
            }

            let path = child(path, &declaration.ident);
            let directory = directory.join(declaration.ident.to_string());
            match &declaration.content {
                Some((_, items)) => self.add_module(&path, file, file_module, &directory, items),
                None if directory.join("mod.rs").exists() => {
                    self.add_file(&path, &directory.join("mod.rs"), &directory)
                }
                None => self.add_file(&path, &directory.with_extension("rs"), &directory),
            }
        }

        self.modules.insert(path.to_vec(), module);
    }

    /// Returns the module that defines `path` as written in `scope`, or `None` if it belongs to
    /// another crate.
    pub(crate) fn resolve(&self, scope: &[String], path: &[String]) -> Option<&Module> {
        self.walk(scope, path, 0, false)
    }

    /// Resolves `path` from `scope`, one segment at a time. `is_local` is set once a segment has
    /// named a module of this crate. An unknown name, such as one that a macro defines, is then
    /// attributed to that module.
    fn walk(
        &self,
        scope: &[String],
        path: &[String],
        depth: usize,
        is_local: bool,
    ) -> Option<&Module> {
        let module = self
            .modules
            .get(scope)
            .filter(|_| depth <= MAX_REEXPORT_DEPTH)?;
        let Some((name, rest)) = path.split_first() else {
            return Some(module);
        };

        let next = match name.as_str() {
            "*" => return Some(module),
            "crate" => Vec::new(),
            "self" => scope.to_vec(),
            "super" => scope.split_last()?.1.to_vec(),
            _ => child(scope, name),
        };

        if self.modules.contains_key(&next) {
            return self.walk(&next, rest, depth, true);
        }
        if module.definitions.contains(name) {
            return Some(module);
        }
        if !is_local {
            return None;
        }

        let follow = |prefix: &[String], suffix: &[String]| {
            self.walk(scope, &[prefix, suffix].concat(), depth + 1, false)
        };
        let origin = match module.imports.iter().find(|import| import.name == *name) {
            Some(import) => follow(&import.path, rest),
            None => module
                .imports
                .iter()
                .filter(|import| import.name == "*")
                .filter_map(|glob| follow(&glob.path[..glob.path.len() - 1], path))
                .find(|origin| origin.definitions.contains(name)),
        };
        origin.or(Some(module))
    }
}

fn child(parent: &[String], name: &impl ToString) -> Segments {
    [parent, &[name.to_string()]].concat()
}

pub(super) fn is_test_only(attributes: &[Attribute]) -> bool {
    attributes
        .iter()
        .filter_map(|attribute| attribute.meta.require_list().ok())
        .any(|list| {
            let condition = list.tokens.to_string().replace(' ', "");
            list.path.is_ident("cfg") && (condition == "test" || condition.starts_with("all(test,"))
        })
}

fn defined_name(item: &Item) -> Option<&syn::Ident> {
    match item {
        Item::Const(item) => Some(&item.ident),
        Item::Enum(item) => Some(&item.ident),
        Item::Fn(item) => Some(&item.sig.ident),
        Item::Macro(item) => item.ident.as_ref(),
        Item::Static(item) => Some(&item.ident),
        Item::Struct(item) => Some(&item.ident),
        Item::Trait(item) => Some(&item.ident),
        Item::Type(item) => Some(&item.ident),
        Item::Union(item) => Some(&item.ident),
        _ => None,
    }
}
