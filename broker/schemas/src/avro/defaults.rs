//! Drops the defaults that do not match their field's type.
//!
//! Other registries store schemas with invalid defaults, so these are not an error.

use super::{Avro, Type, TypeId};
use crate::{limits::Steps, work::Turn};

impl Avro {
    /// Fails if checking the defaults takes more steps than `Steps::for_schemas` allows.
    ///
    /// A process-wide lock lets only one operation at a time use much memory. If a default turns out to be large, the
    /// check takes that lock and leaves its guard in `turn`, unless `turn` already has it.
    pub(super) fn drop_invalid_defaults(&mut self, turn: &mut Turn) -> Result<(), String> {
        let mut steps = Steps::for_schemas();

        // A default that is a record may omit fields that have defaults themselves, so repeat until none is dropped.
        loop {
            let invalid = self.fields_with_invalid_defaults(&mut steps, turn);
            if !steps.take(self.types.len()) {
                return Err("its defaults take too many steps to check".to_owned());
            }
            if invalid.is_empty() {
                return Ok(());
            }

            for (record_id, field_index) in invalid {
                if let Type::Record(_, fields) = &mut self.types[record_id] {
                    fields[field_index].default = None;
                }
            }
        }
    }

    /// Returns each such field as its record and its index in that record.
    fn fields_with_invalid_defaults(&self, steps: &mut Steps, turn: &mut Turn) -> Vec<(TypeId, usize)> {
        let mut invalid = Vec::new();
        for (record_id, avro_type) in self.types.iter().enumerate() {
            let Type::Record(_, fields) = avro_type else { continue };

            for (field_index, field) in fields.iter().enumerate() {
                if let Some(default) = &field.default
                    && !self.is_valid_default(field.type_id, default, steps, turn)
                {
                    invalid.push((record_id, field_index));
                }
            }
        }
        invalid
    }
}
