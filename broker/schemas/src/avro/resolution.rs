//! Checks compatibility by Avro's rules of schema resolution.
//!
//! The rules must hold for all data, so every union branch and every enum symbol of the writer must resolve.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    mem,
};

use super::{Avro, Field, Name, Symbols, Type, TypeId, unqualified};
use crate::{
    Problem,
    compatibility::{MAX_PROBLEMS, child_path},
    limits::Steps,
};

const STEPS_PER_PAIR: usize = 10;
/// A problem lists at most this many missing symbols.
const MAX_SHOWN_SYMBOLS: usize = 10;

impl Avro {
    pub(crate) fn problems_reading(&self, writer: &Self) -> Vec<Problem> {
        let mut resolution = Resolution {
            reader: self,
            writer,
            pending: VecDeque::new(),
            seen: HashSet::new(),
            steps: Steps::for_schemas(),
            problems: Vec::new(),
        };

        resolution.enqueue(self.root, writer.root, String::new());
        while let Some(pair) = resolution.pending.pop_front()
            && resolution.problems.len() < MAX_PROBLEMS
        {
            resolution.resolve(pair.reader, pair.writer, &pair.path);
            if resolution.steps.are_used_up() {
                return vec![Problem::too_complex()];
            }
        }

        resolution.problems.truncate(MAX_PROBLEMS);
        resolution.problems
    }
}

struct Resolution<'a> {
    reader: &'a Avro,
    writer: &'a Avro,
    /// The pairs to resolve. A queue takes the place of recursion, because chains of types can be long.
    pending: VecDeque<Pair>,
    /// The reader's and the writer's type of each pair that was ever enqueued.
    seen: HashSet<(TypeId, TypeId)>,
    /// The work that the comparison may still do.
    steps: Steps,
    problems: Vec<Problem>,
}

/// A type of the reader that must read a type of the writer.
struct Pair {
    reader: TypeId,
    writer: TypeId,
    path: String,
}

impl Resolution<'_> {
    fn enqueue(&mut self, reader: TypeId, writer: TypeId, path: String) {
        if self.steps.take(STEPS_PER_PAIR) && self.seen.insert((reader, writer)) {
            self.pending.push_back(Pair { reader, writer, path });
        }
    }

    /// Checks one pair, and enqueues the pairs that are nested in it.
    fn resolve(&mut self, reader_id: TypeId, writer_id: TypeId, path: &str) {
        let reader = &self.reader.types[reader_id];
        let writer = &self.writer.types[writer_id];
        self.check_name(reader, writer, path);

        match (reader, writer) {
            (_, Type::Union(branches)) => {
                for branch in branches {
                    self.enqueue(reader_id, *branch, path.to_owned());
                }
            }
            (Type::Union(branches), _) => match self.reading_branch(branches, writer) {
                Some(branch) => self.enqueue(branch, writer_id, path.to_owned()),
                None => {
                    let reason = format!("the reader's union has no branch for {}", writer.name());
                    let remedy = "keep that branch in the reader's union";
                    self.problems.push(Problem::new(path, "MISSING_UNION_BRANCH", reason, remedy));
                }
            },
            (Type::Array(read), Type::Array(written)) => {
                self.enqueue(*read, *written, child_path(path, "items"))
            }
            (Type::Map(read), Type::Map(written)) => {
                self.enqueue(*read, *written, child_path(path, "values"))
            }
            (Type::Record(_, read), Type::Record(_, written)) => self.resolve_fields(read, written, path),
            (Type::Enum(_, read), Type::Enum(_, written)) => self.check_symbols(read, written, path),
            _ => self.problems.extend(type_problem(reader, writer, path)),
        }
    }

    fn check_name(&mut self, reader: &Type, writer: &Type, path: &str) {
        let (Some(reader_name), Some(writer_name)) = (reader.named(), writer.named()) else { return };

        if is_same_kind(reader, writer)
            && self.steps.take(reader_name.aliases.len())
            && !names_match(reader_name, writer_name)
        {
            let reason = format!(
                "the reader's type is named {}, and the writer's {}",
                reader_name.full, writer_name.full
            );
            let remedy = "keep the name, or list the writer's name in 'aliases'";
            self.problems.push(Problem::new(path, "NAME_MISMATCH", reason, remedy));
        }
    }

    fn check_symbols(&mut self, reader: &Symbols, writer: &Symbols, path: &str) {
        self.steps.take(writer.names.len());
        if reader.has_default {
            return;
        }

        let missing = writer.names.iter().filter(|symbol| !reader.indexes.contains_key(*symbol));
        let missing: Vec<_> = missing.take(MAX_SHOWN_SYMBOLS).map(String::as_str).collect();
        if !missing.is_empty() {
            let reason = format!("the reader lacks {}", missing.join(", "));
            let remedy = "keep the symbols, or give the reader's enum a default";
            self.problems.push(Problem::new(path, "MISSING_ENUM_SYMBOLS", reason, remedy));
        }
    }

    fn resolve_fields(&mut self, reader: &[Field], writer: &[Field], path: &str) {
        self.steps.take(writer.len());
        let written_types: HashMap<_, _> = writer.iter().map(|field| (&field.name, field.type_id)).collect();

        for field in reader {
            self.steps.take(1 + field.aliases.len());

            // Libraries differ in whether the name or an alias wins, so each match must resolve.
            let mut is_written = false;
            for name in [&field.name].into_iter().chain(&field.aliases) {
                if let Some(written_type) = written_types.get(name) {
                    is_written = true;
                    self.enqueue(field.type_id, *written_type, child_path(path, &field.name));
                }
            }

            if !is_written && field.default.is_none() {
                let path = child_path(path, &field.name);
                let reason = "the reader's field has no valid default, and the writer lacks the field";
                let remedy = "give the field a default of its type, or keep it in both schemas";
                self.problems.push(Problem::new(&path, "READER_FIELD_MISSING_DEFAULT_VALUE", reason, remedy));
            }
        }
    }

    /// Finds the branch of the reader's union that reads `writer`.
    ///
    /// The same full name is preferred, then the same short name or an alias, and then a promotion.
    fn reading_branch(&mut self, branches: &[TypeId], writer: &Type) -> Option<TypeId> {
        let has_full_name = |branch: &Type| is_same_kind(branch, writer) && branch.name() == writer.name();
        let has_matching_name = |branch: &Type| match (branch.named(), writer.named()) {
            (Some(read), Some(written)) => is_same_kind(branch, writer) && names_match(read, written),
            _ => false,
        };

        self.find_branch(branches, has_full_name)
            .or_else(|| self.find_branch(branches, has_matching_name))
            .or_else(|| self.find_branch(branches, |branch| is_promotion(branch, writer)))
    }

    fn find_branch(&mut self, branches: &[TypeId], is_wanted: impl Fn(&Type) -> bool) -> Option<TypeId> {
        for id in branches {
            let branch = &self.reader.types[*id];
            let aliases = branch.named().map_or(0, |name| name.aliases.len());
            if self.steps.take(1 + aliases) && is_wanted(branch) {
                return Some(*id);
            }
        }
        None
    }
}

/// Compares two types that have no members to pair up.
fn type_problem(reader: &Type, writer: &Type, path: &str) -> Option<Problem> {
    if let (Type::Fixed { size: read, .. }, Type::Fixed { size: written, .. }) = (reader, writer)
        && read != written
    {
        let reason = format!("the reader expects {read} bytes, and the writer has {written}");
        let remedy = "keep the size, and add a field for the new one";
        return Some(Problem::new(path, "FIXED_SIZE_MISMATCH", reason, remedy));
    }

    if let (Some(read), Some(written)) = (reader.decimal(), writer.decimal())
        && (read.scale != written.scale || read.precision < written.precision)
    {
        let reason = format!(
            "the reader has decimal({}, {}), and the writer decimal({}, {})",
            read.precision, read.scale, written.precision, written.scale
        );
        let remedy = "keep the scale, and do not lower the reader's precision";
        return Some(Problem::new(path, "DECIMAL_MISMATCH", reason, remedy));
    }

    if is_same_kind(reader, writer) || is_promotion(reader, writer) {
        return None;
    }
    let reason = format!("the reader's {} cannot read the writer's {}", reader.name(), writer.name());
    Some(Problem::new(path, "TYPE_MISMATCH", reason, "keep the type, or add a field with the new one"))
}

/// Whether the names are equal apart from their namespaces, or the reader has the writer's as an alias.
fn names_match(reader: &Name, writer: &Name) -> bool {
    let short_name = unqualified(&writer.full);
    let names_writer = |alias: &String| {
        if alias.contains('.') { alias.trim_start_matches('.') == writer.full } else { alias == short_name }
    };

    unqualified(&reader.full) == short_name || reader.aliases.iter().any(names_writer)
}

fn is_same_kind(reader: &Type, writer: &Type) -> bool {
    mem::discriminant(reader) == mem::discriminant(writer)
}

/// Whether the specification lets `reader` read values of a different primitive type.
fn is_promotion(reader: &Type, writer: &Type) -> bool {
    matches!(
        (writer, reader),
        (Type::Int, Type::Long | Type::Float | Type::Double)
            | (Type::Long, Type::Float | Type::Double)
            | (Type::Float, Type::Double)
            | (Type::String, Type::Bytes(_))
            | (Type::Bytes(None), Type::String)
    )
}
