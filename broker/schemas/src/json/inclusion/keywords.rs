//! Compares the keywords for scalars, arrays and objects.

use std::cmp::Ordering;

use super::{Inclusion, Problems, WIDEN, writer::Writer};
use crate::{
    Policy, Problem,
    compatibility::{MAX_PROBLEMS, child_path},
    json::{
        ANY_COUNT, ARRAY, Assertions, Count, FRACTION, Id, NUMBER, Node, OBJECT, STRING, names_of,
        number::{Bound, is_multiple},
    },
    tree::Number,
};

impl<'a> Inclusion<'a> {
    fn count_of(&self, writer: &Writer, count: fn(&Assertions) -> Count) -> Count {
        self.nodes(writer)
            .map(|it| count(&it.is))
            .fold(ANY_COUNT, |all, it| (all.0.max(it.0), all.1.min(it.1)))
    }

    pub(super) fn assertions(&mut self, writer: &Writer, reader: &Node, path: &str) -> Problems {
        let (is, extra) = (&reader.is, writer.types & !reader.is.types);
        let any = |holds: &dyn Fn(&Assertions) -> bool| self.nodes(writer).any(|it| holds(&it.is));
        let has_bound = |bound: fn(&Assertions) -> &Option<Bound>, side| {
            bound(is)
                .as_ref()
                .is_none_or(|ours| any(&|it| bound(it).as_ref().is_some_and(|it| it.implies(ours, side))))
        };
        let is_multiple = is.multiple_of.as_ref().is_none_or(|ours| {
            writer.types & FRACTION == 0 && is_multiple(&Number::Whole(1), ours)
                || any(&|it| it.multiple_of.as_ref().is_some_and(|it| is_multiple(it, ours)))
        });
        let [length, items, properties] = [
            |it: &Assertions| it.length,
            |it: &Assertions| it.item_count,
            |it: &Assertions| it.property_count,
        ]
        .map(|count| self.count_of(writer, count));
        let keywords = [
            ("enum", writer.types, is.values.is_none()),
            ("minimum", NUMBER, has_bound(|it| &it.minimum, Ordering::Greater)),
            ("maximum", NUMBER, has_bound(|it| &it.maximum, Ordering::Less)),
            ("multipleOf", NUMBER, is_multiple),
            ("minLength", STRING, length.0 >= is.length.0),
            ("maxLength", STRING, length.1 <= is.length.1),
            ("pattern", STRING, is.pattern.is_none() || any(&|it| it.pattern == is.pattern)),
            ("minItems", ARRAY, items.0 >= is.item_count.0),
            ("maxItems", ARRAY, items.1 <= is.item_count.1),
            ("uniqueItems", ARRAY, !is.is_unique || items.1 < 2 || any(&|it| it.is_unique)),
            ("minProperties", OBJECT, properties.0 >= is.property_count.0),
            ("maxProperties", OBJECT, properties.1 <= is.property_count.1),
        ];
        let narrowed = keywords.into_iter().filter(|(_, types, holds)| writer.types & types != 0 && !holds);
        let problem_of = |keyword| {
            Problem::new(
                path,
                "CONSTRAINT_NARROWED",
                format!("the reader's '{keyword}' is new or stricter"),
                WIDEN,
            )
        };
        let mut problems: Vec<_> = narrowed.map(|(keyword, ..)| problem_of(keyword)).collect();
        if extra != 0 {
            let reason = format!(
                "the reader takes {}, but the writer may have {}",
                names_of(is.types),
                names_of(extra)
            );
            problems.insert(0, Problem::new(path, "TYPE_NARROWED", reason, WIDEN));
        }
        problems
    }

    pub(super) fn items(&mut self, writer: &Writer, reader: &'a Node, path: &str) -> Problems {
        let mut problems = Vec::new();
        if writer.types & reader.is.types & ARRAY == 0 {
            return problems;
        }
        let item = |node: &Node, at: usize| node.prefix_items.get(at).copied().or(node.items);
        let listed = self.nodes(writer).chain([reader]).map(|it| it.prefix_items.len()).max().unwrap_or(0);
        let most = self.count_of(writer, |it| it.item_count).1;
        for at in (0..=listed).take_while(|at| (*at as u64) < most) {
            let theirs: Vec<_> = self.nodes(writer).filter_map(|node| item(node, at)).collect();
            if problems.len() >= MAX_PROBLEMS || !self.steps.take(1 + writer.all.len()) {
                break;
            }
            let path = child_path(path, &if at < listed { at.to_string() } else { "items".to_owned() });
            problems.extend(
                item(reader, at).into_iter().flat_map(|ours| self.nested(theirs.clone(), ours, &path)),
            );
        }
        if let Some(ours) = reader.contains
            && !self.nodes(writer).any(|it| {
                let (theirs, wanted) = (it.is.contains_count, reader.is.contains_count);
                it.contains
                    .is_some_and(|it| theirs.0 >= wanted.0 && theirs.1 <= wanted.1 && self.is_equal(it, ours))
            })
        {
            problems.push(Problem::new(
                path,
                "CONSTRAINT_NARROWED",
                "the reader's 'contains' is new or changed",
                WIDEN,
            ));
        }
        problems
    }

    pub(super) fn properties(&mut self, writer: &Writer, reader: &'a Node, path: &str) -> Problems {
        if writer.types & reader.is.types & OBJECT == 0 {
            return Vec::new();
        }
        let mut problems = self.requirements(writer, reader, path);
        let declared = self.nodes(writer).chain([reader]).flat_map(|it| it.properties.keys());
        for name in self.collect_names(declared) {
            if problems.len() >= MAX_PROBLEMS {
                return problems;
            }
            problems.extend(self.property(writer, reader, name, &child_path(path, name)));
        }
        let patterns = reader.pattern_properties.iter().map(|(it, id)| (Some(&*it.source), *id));
        for (pattern, id) in patterns.chain(reader.additional_properties.map(|id| (None, id))) {
            if !self.accepts_undeclared(writer, reader, pattern, id) {
                let keyword = if pattern.is_some() { "patternProperties" } else { "additionalProperties" };
                let reason = format!("the reader's '{keyword}' rejects properties that the writer may have");
                problems.push(Problem::new(path, "ADDITIONAL_PROPERTIES_NARROWED", reason, WIDEN));
            }
        }
        if let Some(ours) = reader.property_names {
            let theirs = self.nodes(writer).filter_map(|it| it.property_names).collect();
            problems.extend(self.nested(theirs, ours, &child_path(path, "propertyNames")));
        }
        problems
    }

    fn property(&mut self, writer: &Writer, reader: &'a Node, name: &str, path: &str) -> Problems {
        let theirs = self.property_of(writer, name);
        let ours = reader.schemas_of(name, &mut self.steps);
        let problems: Vec<_> = ours.flat_map(|ours| self.nested(theirs.clone(), ours, path)).collect();
        let is_declared = self.nodes(writer).any(|it| it.properties.contains_key(name));
        let is_open = || {
            theirs.iter().all(|it| {
                self.writers[*it].is == Assertions::default() && self.writers[*it].edges().is_empty()
            })
        };
        if problems.is_empty() {
            problems
        } else if !is_declared && is_open() {
            if self.policy == Policy::Lenient && !self.has_open_choice(writer) {
                return Vec::new();
            }
            let reason = "the writer's object is open, so its data may have this property with any value";
            let remedy = "use \"additionalProperties\": false from the first version on, or set compatibilityPolicy to LENIENT";
            vec![Problem::new(path, "PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL", reason, remedy)]
        } else if !reader.properties.contains_key(name)
            && reader.additional_properties.is_some_and(|it| self.readers[it].is.types == 0)
        {
            let reason = "the writer has this property, and the reader's object is closed to it";
            vec![Problem::new(
                path,
                "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL",
                reason,
                "keep the property in the reader",
            )]
        } else {
            problems
        }
    }

    /// Whether one of the reader's subschemas for undeclared properties accepts the writer's. `None` is `additionalProperties`.
    fn accepts_undeclared(
        &mut self,
        writer: &Writer,
        reader: &Node,
        pattern: Option<&str>,
        ours: Id,
    ) -> bool {
        self.nested(Vec::new(), ours, "").is_empty()
            || self.nodes(writer).any(|node| {
                self.steps.take(node.pattern_properties.len() * (1 + reader.pattern_properties.len()) / 8);
                if let Some((_, same)) =
                    node.pattern_properties.iter().find(|it| Some(&*it.0.source) == pattern)
                {
                    return self.nested(vec![*same], ours, "").is_empty();
                }
                let is_taken =
                    |it: &_| pattern.is_none() && reader.pattern_properties.iter().any(|ours| ours.0 == *it);
                let patterns =
                    node.pattern_properties.iter().filter(|it| !is_taken(&it.0)).map(|it| Some(it.1));
                patterns
                    .chain([node.additional_properties])
                    .all(|theirs| self.nested(theirs.into_iter().collect(), ours, "").is_empty())
            })
    }

    fn requirements(&mut self, writer: &Writer, reader: &'a Node, path: &str) -> Problems {
        let required = self.required_of(writer);
        self.steps.take(reader.is.required.len());
        let has_default = |name: &str| {
            let mut aliases =
                std::iter::successors(reader.properties.get(name).copied(), |it| self.readers[*it].alias_of);
            aliases.any(|it| self.readers[it].has_default)
        };
        let mut added: Vec<_> =
            reader.is.required.iter().filter(|name| !required.contains(name) && !has_default(name)).collect();
        for (name, needs) in &reader.is.dependent_required {
            if !self.lacks(writer, name) {
                let theirs = self.nodes(writer).filter_map(|it| it.is.dependent_required.get(name)).flatten();
                let theirs = self.collect_names(theirs);
                added.extend(
                    needs
                        .iter()
                        .filter(|it| self.steps.take(1) && !required.contains(it) && !theirs.contains(it)),
                );
            }
        }
        let problems = added.into_iter().take(MAX_PROBLEMS).map(|name| {
            let reason = "the reader requires this property, and the writer may leave it out";
            Problem::new(
                &child_path(path, name),
                "REQUIRED_PROPERTY_ADDED",
                reason,
                "make it optional in the reader, or give it a default",
            )
        });
        let mut problems: Vec<_> = problems.collect();
        for (name, ours) in &reader.dependent_schemas {
            if problems.len() < MAX_PROBLEMS && !self.lacks(writer, name) {
                let theirs: Vec<_> =
                    self.nodes(writer).filter_map(|node| node.dependent_schemas.get(name).copied()).collect();
                let mut narrower = self.narrowed(writer, &theirs);
                narrower.types &= OBJECT;
                problems.extend(self.includes(&narrower, *ours, path));
            }
        }
        problems
    }
}
