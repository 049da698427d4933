//! Links a schema with its references and the built-in files.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap, HashSet},
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
};

use prost_reflect::{DescriptorPool, FileDescriptor, prost_types::FileDescriptorProto};

use super::{
    ROOT,
    adapt::{self, Imports},
    builtin,
    cost::Cost,
    descriptor,
    indexes::Moves,
    text,
};
use crate::{
    source::{Dependencies, without_bom},
    work::checkpoint,
};

/// Field numbers in `descriptor.proto`.
const DEPENDENCY: i32 = 3;
const UNINTERPRETED_OPTION: i32 = 999;

pub(super) struct Linked {
    pub(super) file: FileDescriptor,
    pub(super) imports: Imports,
    pub(super) moves: Moves,
    pub(super) lacks_options: bool,
}

struct Failure {
    file: String,
    /// The place in the file's descriptor, or empty.
    path: Vec<i32>,
    reason: String,
    is_of_option: bool,
}

impl Failure {
    fn new(file: &str, reason: String) -> Self {
        Self { file: file.to_owned(), path: Vec::new(), reason, is_of_option: false }
    }

    /// prost-reflect would search all source locations for each error and each option, so it gets none, and the one error that
    /// is reported has its file parsed again.
    fn describe(self, texts: &HashMap<&str, &str>, cost: &mut Cost) -> String {
        cost.restart();
        let place = texts.get(&*self.file).and_then(|text| {
            if self.path.is_empty() {
                return None;
            }
            let all = text::parse(text, cost).ok()?.source_code_info?.location;
            let around = all.iter().filter(|it| self.path.starts_with(&it.path));
            around.max_by_key(|it| it.path.len()).map(|it| format!("{}:{}: ", it.span[0] + 1, it.span[1] + 1))
        });
        let reason = format!("{}{:.500}", place.unwrap_or_default(), self.reason);
        match (&*self.file, reason.starts_with(|it: char| it.is_ascii_digit())) {
            (ROOT, true) => format!("line {reason}"),
            (ROOT, false) => reason,
            (file, true) => format!("{file:.200}:{reason}"),
            (file, false) => format!("{file:.200}: {reason}"),
        }
    }
}

pub(super) fn link(text: &str, dependencies: &Dependencies, cost: &mut Cost) -> Result<Linked, String> {
    // The schema's own references come last, and win over those of its references.
    let referenced =
        dependencies.iter().map(|(reference, source)| (&*reference.name, without_bom(&source.text)));
    let texts: HashMap<_, _> = referenced.chain([(ROOT, text)]).collect();
    let mut attempt = |lacks_options| {
        cost.restart();
        let mut linker = Linker {
            texts: &texts,
            cost,
            lacks_options,
            pool: DescriptorPool::new(),
            exports: HashMap::new(),
        };
        let (imports, moves) = linker.add(ROOT, Input::Text(text.into()))?;
        let file = linker.pool.get_file_by_name(ROOT).expect("the file was added");
        Ok(Linked { file, imports, moves, lacks_options })
    };
    let linked = attempt(false).or_else(|it: Failure| if it.is_of_option { attempt(true) } else { Err(it) });
    linked.map_err(|it| it.describe(&texts, cost))
}

enum Input<'a> {
    Standard(FileDescriptor),
    Text(Cow<'a, str>),
}

type Names = BTreeSet<Rc<str>>;

struct Linker<'a> {
    texts: &'a HashMap<&'a str, &'a str>,
    cost: &'a mut Cost,
    lacks_options: bool,
    pool: DescriptorPool,
    /// The files that importing a file makes visible. Empty while that file's own imports are being added.
    exports: HashMap<String, Names>,
}

impl<'a> Linker<'a> {
    fn find(&self, name: &str) -> Option<Input<'a>> {
        let text =
            || self.texts.get(name).map(|it| Cow::from(*it)).or_else(|| builtin::text(name).map(Cow::from));
        DescriptorPool::global()
            .get_file_by_name(name)
            .map(Input::Standard)
            .or_else(|| text().map(Input::Text))
    }

    /// The descriptor, and its encoding if it came as one.
    fn read(&mut self, input: Input<'_>) -> Result<(FileDescriptorProto, Option<Vec<u8>>), String> {
        Ok(match input {
            Input::Standard(file) => (file.file_descriptor_proto().clone(), None),
            Input::Text(text) => match descriptor::bytes_of(&text) {
                Some(bytes) => (descriptor::decode(&bytes, self.cost)?, Some(bytes)),
                None => (text::parse(&text, self.cost)?, None),
            },
        })
    }

    fn add(&mut self, name: &str, input: Input<'_>) -> Result<(Imports, Moves), Failure> {
        let fail = |reason| Failure::new(name, reason);
        checkpoint();
        let (mut file, encoded) = self.read(input).map_err(fail)?;
        file.name = Some(name.to_owned());
        file.source_code_info = None;
        if self.lacks_options {
            adapt::drop_custom_options(&mut file);
        }
        let size = self.cost.hold(&mut file).map_err(fail)?;
        let imports = Imports::take(&mut file);
        let visible = self.add_imports(name, &imports)?;
        checkpoint();
        self.cost.link(&mut file, size).map_err(fail)?;
        let options = self.cost.interpret_options(&mut file, encoded.as_deref());
        options.map_err(|it| Failure { is_of_option: true, ..fail(it) })?;
        let moves =
            if name == ROOT && encoded.is_none() { Moves::arrange(&mut file) } else { Moves::default() };
        self.show(&visible, &mut file);
        adapt::merge_reserved_ranges(&mut file);
        adapt::allow_similar_names(&mut file, encoded.is_some()).map_err(fail)?;
        checkpoint();
        let added = catch_unwind(AssertUnwindSafe(|| match encoded {
            Some(original) => {
                let adapted = descriptor::with_options(&file, &original);
                drop(file);
                self.pool.decode_file_descriptor_proto(&adapted[..])
            }
            None => self.pool.add_file_descriptor_proto(file),
        }));
        let inconsistent =
            |_| Failure { is_of_option: true, ..fail("the descriptor is inconsistent".to_owned()) };
        added.map_err(inconsistent)?.map_err(|error| {
            let path = moves.source_path(error.path().unwrap_or_default());
            Failure { is_of_option: path.contains(&UNINTERPRETED_OPTION), path, ..fail(error.to_string()) }
        })?;
        Ok((imports, moves))
    }

    /// Returns the files whose types the file `name` may use.
    fn add_imports(&mut self, name: &str, imports: &Imports) -> Result<Names, Failure> {
        self.exports.insert(name.to_owned(), Names::new());
        let public: HashSet<&i32> = imports.public.iter().collect();
        let mut listed = HashSet::new();
        let mut visible = Names::new();
        let mut exported = Names::from([name.into()]);
        for (import, at) in imports.names.iter().zip(0..) {
            let fail = |reason: &str| Failure {
                path: vec![DEPENDENCY, at],
                ..Failure::new(name, format!("import '{import:.200}' {reason}"))
            };
            if !listed.insert(import) {
                return Err(fail("was listed twice"));
            }
            if !self.exports.contains_key(import) {
                let missing = || fail("not found: register it, and add a reference with this name");
                self.add(import, self.find(import).ok_or_else(missing)?)?;
            }
            let files = Some(&self.exports[import]).filter(|it| !it.is_empty());
            for file in files.ok_or_else(|| fail("is part of a cycle"))? {
                let is_new = visible.insert(Rc::clone(file));
                self.cost.import(file, is_new).map_err(|it| Failure::new(name, it))?;
                exported.extend(public.contains(&at).then(|| Rc::clone(file)));
            }
        }
        self.exports.insert(name.to_owned(), exported);
        Ok(visible)
    }

    /// Lets `file` use the types of the `visible` files, and no others.
    fn show(&self, visible: &Names, file: &mut FileDescriptorProto) {
        let files: Vec<_> = visible.iter().filter_map(|name| self.pool.get_file_by_name(name)).collect();
        let packages: HashSet<&str> =
            files.iter().flat_map(|file| adapt::scopes(file.package_name())).collect();
        file.dependency = visible.iter().map(|it| it.to_string()).collect();
        adapt::make_names_absolute(file, &|name| {
            packages.contains(name)
                || self
                    .pool
                    .get_message_by_name(name)
                    .is_some_and(|it| visible.contains(it.parent_file().name()))
        });
    }
}
