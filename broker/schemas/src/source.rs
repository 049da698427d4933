//! A schema as it is stored: its text, and the versions that it references.

use std::{collections::HashMap, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{
    limits::{Origin, REFERENCE_DEPTH, REFERENCED_BYTES, REFERENCES},
    tree::{Counted, LEVELS, MAX_VALUES, Value},
    work::checkpoint,
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Format {
    #[default]
    Avro,
    Json,
    Protobuf,
}

impl Format {
    pub const ALL: [Self; 3] = [Self::Json, Self::Protobuf, Self::Avro];

    pub fn name(self) -> &'static str {
        match self {
            Self::Avro => "AVRO",
            Self::Json => "JSON",
            Self::Protobuf => "PROTOBUF",
        }
    }

    pub fn named(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|it| it.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("the schema type '{name:.40}' is not AVRO, PROTOBUF or JSON"))
    }
}

/// A version of a subject that a schema uses. `name` is the Avro type, the Protobuf import or the `$ref`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Reference {
    pub name: String,
    pub subject: String,
    pub version: i32,
}

impl fmt::Display for Reference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "reference '{:.200}' (subject '{:.200}', version {})",
            self.name, self.subject, self.version
        )
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    pub format: Format,
    pub text: String,
    pub references: Vec<Reference>,
}

pub(crate) type Find<'a> = &'a dyn Fn(&Reference) -> Option<Arc<Source>>;

/// The direct and indirect references of a schema, each once, and each after those that it uses.
pub(crate) type Dependencies = Vec<(Reference, Arc<Source>)>;

impl Source {
    pub(crate) fn dependencies(&self, find: Find<'_>) -> Result<Dependencies, String> {
        let mut walk = Walk { find, is_finished: HashMap::new(), order: Vec::new(), bytes: 0 };
        walk.visit(self, 0)?;
        Ok(walk.order)
    }
}

struct Walk<'a> {
    find: Find<'a>,
    is_finished: HashMap<Reference, bool>,
    order: Dependencies,
    bytes: usize,
}

impl Walk<'_> {
    fn visit(&mut self, source: &Source, depth: usize) -> Result<(), String> {
        for reference in &source.references {
            match self.is_finished.get(reference) {
                Some(true) => continue,
                Some(false) => return Err(format!("{reference} is part of a cycle")),
                None => {}
            }
            let found = (self.find)(reference).ok_or_else(|| format!("{reference} does not exist"))?;
            if found.format != source.format {
                return Err(format!("{reference} is {}, not {}", found.format.name(), source.format.name()));
            }
            self.bytes += found.text.len();
            if depth == REFERENCE_DEPTH
                || self.is_finished.len() == REFERENCES
                || self.bytes > REFERENCED_BYTES
            {
                return Err(format!(
                    "{reference} exceeds the limit of {REFERENCES} references, {} MiB in all and {REFERENCE_DEPTH} in a chain",
                    REFERENCED_BYTES >> 20
                ));
            }
            self.is_finished.insert(reference.clone(), false);
            self.visit(&found, depth + 1)?;
            self.is_finished.insert(reference.clone(), true);
            self.order.push((reference.clone(), found));
        }
        Ok(())
    }
}

pub(crate) fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Parses the JSON of a schema and its references, which share one limit.
pub(crate) struct TreeParser {
    max_values: usize,
    values: usize,
    pub(crate) memory: usize,
}

impl TreeParser {
    pub(crate) fn new(origin: Origin) -> Self {
        Self { max_values: origin.limit(MAX_VALUES), values: 0, memory: 0 }
    }

    pub(crate) fn parse(&mut self, text: &str) -> Result<Value, String> {
        checkpoint();
        let counted = Counted::up_to(without_bom(text).as_bytes(), LEVELS, self.max_values)?;
        self.values += counted.values;
        self.memory += counted.memory();
        if self.values > self.max_values {
            return Err(format!("the schema and its references have more than {MAX_VALUES} JSON values"));
        }
        counted.parse()
    }
}
