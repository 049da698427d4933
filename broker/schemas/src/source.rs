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
        let found = Self::ALL.into_iter().find(|format| format.name().eq_ignore_ascii_case(name));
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

/// Looks up the schema that a reference names.
pub(crate) type Find<'a> = &'a dyn Fn(&Reference) -> Option<Arc<Source>>;

/// The direct and indirect references of a schema, each once, and each after those that it uses.
pub(crate) type Dependencies = Vec<(Reference, Arc<Source>)>;

impl Source {
    /// Looks up all references. Fails if one is missing, has another format, is part of a cycle or exceeds a limit.
    pub(crate) fn dependencies(&self, find: Find<'_>) -> Result<Dependencies, String> {
        let mut search = ReferenceSearch { find, visits: HashMap::new(), found: Vec::new(), text_bytes: 0 };
        search.visit(self, 0)?;
        Ok(search.found)
    }
}

/// Removes the byte-order mark with which some editors begin a file.
pub(crate) fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Parses the JSON of a schema and of its references, which share one limit on the number of values.
pub(crate) struct TreeParser {
    max_values: usize,
    values: usize,
    /// An upper bound on the memory of the trees so far.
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

/// A depth-first search through references.
struct ReferenceSearch<'a> {
    find: Find<'a>,
    visits: HashMap<Reference, Visit>,
    found: Dependencies,
    text_bytes: usize,
}

enum Visit {
    /// The search is within this reference's own references.
    InProgress,
    Finished,
}

impl ReferenceSearch<'_> {
    fn visit(&mut self, source: &Source, depth: usize) -> Result<(), String> {
        for reference in &source.references {
            match self.visits.get(reference) {
                Some(Visit::Finished) => continue,
                Some(Visit::InProgress) => return Err(format!("{reference} is part of a cycle")),
                None => {}
            }

            let target = (self.find)(reference).ok_or_else(|| format!("{reference} does not exist"))?;
            if target.format != source.format {
                return Err(format!("{reference} is {}, not {}", target.format.name(), source.format.name()));
            }

            self.text_bytes += target.text.len();
            if depth == REFERENCE_DEPTH
                || self.visits.len() == REFERENCES
                || self.text_bytes > REFERENCED_BYTES
            {
                return Err(format!(
                    "{reference} exceeds the limit of {REFERENCES} references, {} MiB in all and {REFERENCE_DEPTH} in a chain",
                    REFERENCED_BYTES >> 20
                ));
            }

            self.visits.insert(reference.clone(), Visit::InProgress);
            self.visit(&target, depth + 1)?;
            self.visits.insert(reference.clone(), Visit::Finished);
            self.found.push((reference.clone(), target));
        }
        Ok(())
    }
}
