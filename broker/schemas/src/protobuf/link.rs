//! Links a schema with its references and the built-in files, into a pool of prost-reflect.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap, HashSet},
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
};

use prost_reflect::{DescriptorPool, FileDescriptor, prost_types::FileDescriptorProto};

use super::{
    ROOT_FILE,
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
    /// How the messages were reordered, into the order in which records count them.
    pub(super) moves: Moves,
    /// Whether the schema could be linked only without its custom options.
    pub(super) lacks_custom_options: bool,
}

/// Links the schema `text`. If an option may have made that fail, links it again without custom options.
pub(super) fn link(text: &str, dependencies: &Dependencies, cost: &mut Cost) -> Result<Linked, String> {
    // The schema's own references come last, and win over those of its references.
    let referenced =
        dependencies.iter().map(|(reference, source)| (&*reference.name, without_bom(&source.text)));
    let texts: Texts<'_> = referenced.chain([(ROOT_FILE, text)]).collect();

    let mut linked = Linker::new(&texts, cost, CustomOptions::Interpret).link(text);
    if linked.as_ref().is_err_and(|failure| failure.may_be_of_option) {
        linked = Linker::new(&texts, cost, CustomOptions::Drop).link(text);
    }
    linked.map_err(|failure| failure.describe(&texts, cost))
}

/// The text of the schema and of each reference, by file name.
type Texts<'a> = HashMap<&'a str, &'a str>;
type FileNames = BTreeSet<Rc<str>>;

#[derive(Clone, Copy, PartialEq)]
enum CustomOptions {
    Interpret,
    Drop,
}

enum Input<'a> {
    /// A file in `google/protobuf`, which the library has built in.
    Standard(FileDescriptor),
    /// Source text, or a descriptor in base64.
    Text(Cow<'a, str>),
}

struct Linker<'a> {
    texts: &'a Texts<'a>,
    /// Counts the libraries' memory and steps in advance, and fails at the limits.
    cost: &'a mut Cost,
    custom_options: CustomOptions,
    pool: DescriptorPool,
    /// For each file, the files that importing it makes visible. The set is empty while its own imports are being added.
    exports: HashMap<String, FileNames>,
}

impl<'a> Linker<'a> {
    fn new(texts: &'a Texts<'a>, cost: &'a mut Cost, custom_options: CustomOptions) -> Self {
        cost.restart();
        Self { texts, cost, custom_options, pool: DescriptorPool::new(), exports: HashMap::new() }
    }

    fn link(mut self, text: &str) -> Result<Linked, Failure> {
        let (imports, moves) = self.add_file(ROOT_FILE, Input::Text(text.into()))?;

        let file = self.pool.get_file_by_name(ROOT_FILE).expect("the file was added");
        Ok(Linked { file, imports, moves, lacks_custom_options: self.custom_options == CustomOptions::Drop })
    }

    /// Adds a file to the pool, after the files that it imports.
    fn add_file(&mut self, name: &str, input: Input<'_>) -> Result<(Imports, Moves), Failure> {
        let fail = |reason: String| Failure::new(name, reason);

        checkpoint();
        let (mut file, encoded) = self.read(input).map_err(fail)?;
        file.name = Some(name.to_owned());
        file.source_code_info = None;
        if self.custom_options == CustomOptions::Drop {
            adapt::drop_custom_options(&mut file);
        }
        let size = self.cost.count_file(&mut file).map_err(fail)?;

        let imports = Imports::take(&mut file);
        let visible = self.add_imports(name, &imports)?;

        checkpoint();
        self.cost.count_linking(&mut file, size).map_err(fail)?;
        self.cost
            .count_options(&mut file, encoded.as_deref())
            .map_err(|reason| Failure::of_option(name, reason))?;

        let is_encoded = encoded.is_some();
        let moves =
            if name == ROOT_FILE && !is_encoded { Moves::sort_messages(&mut file) } else { Moves::default() };
        self.restrict_to(&visible, &mut file);
        adapt::merge_reserved_ranges(&mut file);
        adapt::allow_similar_names(&mut file, is_encoded).map_err(fail)?;

        checkpoint();
        self.add_to_pool(name, file, encoded, &moves)?;
        Ok((imports, moves))
    }

    /// Returns the descriptor of a file, and its encoding if it came as one.
    fn read(&mut self, input: Input<'_>) -> Result<(FileDescriptorProto, Option<Vec<u8>>), String> {
        match input {
            Input::Standard(file) => Ok((file.file_descriptor_proto().clone(), None)),
            Input::Text(text) => match descriptor::from_base64(&text) {
                Some(bytes) => Ok((descriptor::decode(&bytes, self.cost)?, Some(bytes))),
                None => Ok((text::parse(&text, self.cost)?, None)),
            },
        }
    }

    /// Adds the imports of the file `name` to the pool, and returns the files whose types it may use.
    ///
    /// Those are the `exports` of its imports. A file exports itself, and the exports of its public imports. If `a` imports
    /// `b`, which imports `c` publicly and `d` plainly, then `a` may use `b` and `c`.
    fn add_imports(&mut self, name: &str, imports: &Imports) -> Result<FileNames, Failure> {
        self.exports.insert(name.to_owned(), FileNames::new());

        let public: HashSet<&i32> = imports.public.iter().collect();
        let mut listed = HashSet::new();
        let mut visible = FileNames::new();
        let mut exported = FileNames::from([name.into()]);
        for (import, index) in imports.names.iter().zip(0..) {
            let fail = |reason: &str| Failure {
                path: vec![DEPENDENCY, index],
                ..Failure::new(name, format!("import '{import:.200}' {reason}"))
            };

            if !listed.insert(import) {
                return Err(fail("was listed twice"));
            }
            if !self.exports.contains_key(import) {
                let Some(input) = self.find(import) else {
                    return Err(fail("not found: register it, and add a reference with this name"));
                };
                self.add_file(import, input)?;
            }

            let exports_of_import = &self.exports[import];
            if exports_of_import.is_empty() {
                return Err(fail("is part of a cycle"));
            }
            for file in exports_of_import {
                let is_new = visible.insert(Rc::clone(file));
                self.cost.count_import(file, is_new).map_err(|reason| Failure::new(name, reason))?;
                if public.contains(&index) {
                    exported.insert(Rc::clone(file));
                }
            }
        }

        self.exports.insert(name.to_owned(), exported);
        Ok(visible)
    }

    /// Looks for an import among the library's files, then among the references, and then among the built-in files.
    fn find(&self, name: &str) -> Option<Input<'a>> {
        if let Some(file) = DescriptorPool::global().get_file_by_name(name) {
            return Some(Input::Standard(file));
        }
        if let Some(&referenced) = self.texts.get(name) {
            return Some(Input::Text(Cow::Borrowed(referenced)));
        }
        Some(Input::Text(Cow::Owned(builtin::text(name)?)))
    }

    /// Lets `file` use the types of the `visible` files, and no others.
    fn restrict_to(&self, visible: &FileNames, file: &mut FileDescriptorProto) {
        file.dependency = visible.iter().map(|name| name.to_string()).collect();

        let imported: Vec<_> = visible.iter().filter_map(|name| self.pool.get_file_by_name(name)).collect();
        let packages: HashSet<&str> =
            imported.iter().flat_map(|file| adapt::enclosing_scopes(file.package_name())).collect();
        let is_visible_message = |name: &str| {
            self.pool
                .get_message_by_name(name)
                .is_some_and(|message| visible.contains(message.parent_file().name()))
        };
        adapt::make_names_absolute(file, &|name| packages.contains(name) || is_visible_message(name));
    }

    /// Passes an adapted file to the library. If the file came `encoded`, its options are taken from there.
    fn add_to_pool(
        &mut self,
        name: &str,
        file: FileDescriptorProto,
        encoded: Option<Vec<u8>>,
        moves: &Moves,
    ) -> Result<(), Failure> {
        // The library panics on some invalid descriptors.
        let added = catch_unwind(AssertUnwindSafe(|| match encoded {
            Some(original) => {
                let adapted = descriptor::with_options(&file, &original);
                drop(file);
                self.pool.decode_file_descriptor_proto(&adapted[..])
            }
            None => self.pool.add_file_descriptor_proto(file),
        }));

        match added {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                let path = moves.source_path(error.path().unwrap_or_default());
                let may_be_of_option = path.contains(&UNINTERPRETED_OPTION);
                Err(Failure { file: name.to_owned(), path, reason: error.to_string(), may_be_of_option })
            }
            Err(_) => Err(Failure::of_option(name, "the descriptor is inconsistent".to_owned())),
        }
    }
}

/// Why a file could not be linked.
struct Failure {
    file: String,
    /// The place in the file's descriptor. Empty if it is not known.
    path: Vec<i32>,
    reason: String,
    /// Whether the file might be linked without its custom options.
    may_be_of_option: bool,
}

impl Failure {
    fn new(file: &str, reason: String) -> Self {
        Self { file: file.to_owned(), path: Vec::new(), reason, may_be_of_option: false }
    }

    fn of_option(file: &str, reason: String) -> Self {
        Self { may_be_of_option: true, ..Self::new(file, reason) }
    }

    /// Formats the failure with its file, line and column, as far as they are known.
    fn describe(self, texts: &Texts<'_>, cost: &mut Cost) -> String {
        cost.restart();
        let place = self.line_and_column(texts, cost).unwrap_or_default();
        let reason = format!("{place}{:.500}", self.reason);

        // The reason of a syntax error begins with its place already.
        let has_place = reason.starts_with(|first: char| first.is_ascii_digit());
        if self.file != ROOT_FILE {
            let space = if has_place { "" } else { " " };
            format!("{:.200}:{space}{reason}", self.file)
        } else if has_place {
            format!("line {reason}")
        } else {
            reason
        }
    }

    /// Parses the file again, to find `path` in its text. Returns `LINE:COLUMN: `.
    ///
    /// prost-reflect is given no source locations, because it would search all of them for each error and each option.
    fn line_and_column(&self, texts: &Texts<'_>, cost: &mut Cost) -> Option<String> {
        if self.path.is_empty() {
            return None;
        }

        let source = texts.get(self.file.as_str())?;
        let locations = text::parse(source, cost).ok()?.source_code_info?.location;
        let enclosing = locations.iter().filter(|location| self.path.starts_with(&location.path));
        let innermost = enclosing.max_by_key(|location| location.path.len())?;
        Some(format!("{}:{}: ", innermost.span[0] + 1, innermost.span[1] + 1))
    }
}
