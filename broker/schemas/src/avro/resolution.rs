//! Avro's schema resolution, for all data: every union branch and every enum symbol of the writer must resolve.

use std::collections::{HashMap, HashSet, VecDeque};

use super::{Avro, Field, Id, Name, Type, unqualified};
use crate::{
    Problem,
    compatibility::{MAX_PROBLEMS, child_path},
    limits::Steps,
};

struct Resolution<'a> {
    reader: &'a Avro,
    writer: &'a Avro,
    /// The reader's type, the writer's type and their path. A list instead of recursion, because chains of types can be long.
    open: VecDeque<(Id, Id, String)>,
    seen: HashSet<(Id, Id)>,
    steps: Steps,
    problems: Vec<Problem>,
}

impl Avro {
    pub(crate) fn problems_reading(&self, writer: &Self) -> Vec<Problem> {
        let (open, seen, problems) = Default::default();
        let mut resolution =
            Resolution { reader: self, writer, open, seen, steps: Steps::for_schemas(), problems };
        resolution.queue(self.root, writer.root, String::new());
        while let Some((reader, writer, path)) = resolution.open.pop_front()
            && resolution.problems.len() < MAX_PROBLEMS
        {
            resolution.resolve(reader, writer, &path);
            if resolution.steps.are_used_up() {
                return vec![Problem::too_complex()];
            }
        }
        resolution.problems.truncate(MAX_PROBLEMS);
        resolution.problems
    }
}

fn has_name(reader: &Name, writer: &Name) -> bool {
    let is_alias = |alias: &String| {
        if alias.contains('.') {
            alias.trim_start_matches('.') == writer.full
        } else {
            alias == unqualified(&writer.full)
        }
    };
    unqualified(&reader.full) == unqualified(&writer.full) || reader.aliases.iter().any(is_alias)
}

fn is_same_kind(reader: &Type, writer: &Type) -> bool {
    std::mem::discriminant(reader) == std::mem::discriminant(writer)
}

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

impl Resolution<'_> {
    fn queue(&mut self, reader: Id, writer: Id, path: String) {
        if self.steps.take(10) && self.seen.insert((reader, writer)) {
            self.open.push_back((reader, writer, path));
        }
    }

    fn report(&mut self, path: &str, rule: &'static str, reason: String, remedy: &'static str) {
        self.problems.push(Problem::new(path, rule, reason, remedy));
    }

    fn resolve(&mut self, reader_id: Id, writer_id: Id, path: &str) {
        let (reader, writer) = (&self.reader.types[reader_id], &self.writer.types[writer_id]);
        if let Some((ours, theirs)) = reader.named().zip(writer.named())
            && is_same_kind(reader, writer)
            && self.steps.take(ours.aliases.len())
            && !has_name(ours, theirs)
        {
            let reason =
                format!("the reader's type is named {}, and the writer's {}", ours.full, theirs.full);
            self.report(
                path,
                "NAME_MISMATCH",
                reason,
                "keep the name, or list the writer's name in 'aliases'",
            );
        }
        match (reader, writer) {
            (_, Type::Union(branches)) => {
                for branch in branches {
                    self.queue(reader_id, *branch, path.to_owned());
                }
            }
            (Type::Union(branches), _) => match self.branch(branches, writer) {
                Some(branch) => self.queue(branch, writer_id, path.to_owned()),
                None => {
                    let reason = format!("the reader's union has no branch for {}", writer.name());
                    self.report(
                        path,
                        "MISSING_UNION_BRANCH",
                        reason,
                        "keep that branch in the reader's union",
                    );
                }
            },
            (Type::Array(ours), Type::Array(theirs)) => self.queue(*ours, *theirs, child_path(path, "items")),
            (Type::Map(ours), Type::Map(theirs)) => self.queue(*ours, *theirs, child_path(path, "values")),
            (Type::Record(_, ours), Type::Record(_, theirs)) => self.fields(ours, theirs, path),
            (Type::Enum(_, ours), Type::Enum(_, theirs)) => {
                self.steps.take(theirs.names.len());
                let missing =
                    theirs.names.iter().filter(|it| !ours.has_default && !ours.positions.contains_key(*it));
                let missing = missing.take(10).map(String::as_str).collect::<Vec<_>>().join(", ");
                if !missing.is_empty() {
                    let (reason, remedy) = (
                        format!("the reader lacks {missing}"),
                        "keep the symbols, or give the reader's enum a default",
                    );
                    self.report(path, "MISSING_ENUM_SYMBOLS", reason, remedy);
                }
            }
            (Type::Fixed(_, ours, _), Type::Fixed(_, theirs, _)) if ours != theirs => {
                let reason = format!("the reader expects {ours} bytes, and the writer has {theirs}");
                self.report(
                    path,
                    "FIXED_SIZE_MISMATCH",
                    reason,
                    "keep the size, and add a field for the new one",
                );
            }
            (
                Type::Fixed(_, _, Some(ours)) | Type::Bytes(Some(ours)),
                Type::Fixed(_, _, Some(theirs)) | Type::Bytes(Some(theirs)),
            ) if ours.scale != theirs.scale || ours.precision < theirs.precision => {
                let reason = format!(
                    "the reader has decimal({}, {}), and the writer decimal({}, {})",
                    ours.precision, ours.scale, theirs.precision, theirs.scale
                );
                self.report(
                    path,
                    "DECIMAL_MISMATCH",
                    reason,
                    "keep the scale, and do not lower the reader's precision",
                );
            }
            _ if is_same_kind(reader, writer) || is_promotion(reader, writer) => {}
            _ => {
                let reason =
                    format!("the reader's {} cannot read the writer's {}", reader.name(), writer.name());
                self.report(path, "TYPE_MISMATCH", reason, "keep the type, or add a field with the new one");
            }
        }
    }

    /// The branch that reads `writer`: one with its full name, then one with its short name or an alias, then a promotion.
    fn branch(&mut self, branches: &[Id], writer: &Type) -> Option<Id> {
        let types = &self.reader.types;
        let mut find = |matches: &dyn Fn(&Type) -> bool| {
            let cost = |it: &Type| 1 + it.named().map_or(0, |it| it.aliases.len());
            branches.iter().copied().find(|it| self.steps.take(cost(&types[*it])) && matches(&types[*it]))
        };
        find(&|it| is_same_kind(it, writer) && it.name() == writer.name())
            .or_else(|| {
                find(&|it| {
                    is_same_kind(it, writer)
                        && it.named().zip(writer.named()).is_some_and(|(ours, theirs)| has_name(ours, theirs))
                })
            })
            .or_else(|| find(&|it| is_promotion(it, writer)))
    }

    fn fields(&mut self, ours: &[Field], theirs: &[Field], path: &str) {
        self.steps.take(theirs.len());
        let by_name: HashMap<_, _> = theirs.iter().map(|it| (&it.name, it.of)).collect();
        for field in ours {
            self.steps.take(1 + field.aliases.len());
            // Libraries differ in whether the name or an alias wins, so each match must resolve.
            let matches: Vec<_> = [&field.name]
                .into_iter()
                .chain(&field.aliases)
                .filter_map(|name| by_name.get(name))
                .collect();
            for written in &matches {
                self.queue(field.of, **written, child_path(path, &field.name));
            }
            if matches.is_empty() && field.default.is_none() {
                let reason =
                    "the reader's field has no valid default, and the writer lacks the field".to_owned();
                let remedy = "give the field a default of its type, or keep it in both schemas";
                self.report(
                    &child_path(path, &field.name),
                    "READER_FIELD_MISSING_DEFAULT_VALUE",
                    reason,
                    remedy,
                );
            }
        }
    }
}
