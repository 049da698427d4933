//! Chooses the branch of a union for a value, by trying to encode the value as each branch.
//!
//! 1. A value may name its branch, as in `{"long": 1}`. It is then tried both unwrapped and as a plain object, and the
//!    first attempt that succeeds wins.
//! 2. A default from the schema gets the first branch that accepts it.
//! 3. Any other value gets the first of the branches that change its numbers least. In `["float", "double"]`, 0.5 is a
//!    float, and 0.123456789012 is a double.
//!
//! Encoding a number notes any change in `Writer::rounding`, unless that is `None` because no union is comparing.

use super::Writer;
use crate::{
    avro::{Type, TypeId, numbers, unqualified},
    limits::Mismatch,
    tree::Value,
    varint::put_zigzag,
};

/// How much encoding has changed the numbers in a value, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rounding {
    Exact,
    /// A number was rounded to a double, or a zero lost its sign.
    Slight,
    /// A number was rounded to a 32-bit float.
    ToFloat,
}

/// A branch to try, and the value to encode with it.
#[derive(Clone, Copy)]
struct Attempt<'v> {
    branch_index: usize,
    value: &'v Value,
}

/// The output of an attempt that succeeded, but changed a number.
struct RoundedOutput {
    rounding: Option<Rounding>,
    bytes: Vec<u8>,
}

impl Writer<'_> {
    pub(super) fn union(&mut self, branches: &[TypeId], value: &Value, depth: usize) -> Result<(), Mismatch> {
        self.steps.take(branches.len());
        let named = self.named_attempt(branches, value);
        let attempts = self.attempts(branches, value, named);
        let compares_rounding = named.is_none() && attempts.len() > 1;

        // An enclosing union may be comparing its branches too.
        let outer_rounding = self.rounding;
        let start = self.out.len();
        let mut first_mismatch = None;
        let mut best: Option<RoundedOutput> = None;
        for attempt in &attempts {
            self.rounding =
                if compares_rounding && !self.is_default { Some(Rounding::Exact) } else { outer_rounding };
            put_zigzag(attempt.branch_index as i64, self.out);

            match self.value(branches[attempt.branch_index], attempt.value, depth) {
                // No later branch can be better.
                Ok(()) if !compares_rounding || matches!(self.rounding, None | Some(Rounding::Exact)) => {
                    self.rounding = worse_if_tracked(outer_rounding, self.rounding);
                    return Ok(());
                }
                // A number has changed, but less than in any earlier branch.
                Ok(()) if best.as_ref().is_none_or(|best| self.rounding < best.rounding) => {
                    self.steps.take((self.out.len() - start) / 4);
                    best = Some(RoundedOutput { rounding: self.rounding, bytes: self.out[start..].to_vec() });
                }
                Ok(()) => {}
                Err(mismatch) if self.steps.are_used_up() => return Err(mismatch),
                Err(mismatch) => _ = first_mismatch.get_or_insert(mismatch),
            }
            self.out.truncate(start);
        }

        if let Some(best) = best {
            self.rounding = worse_if_tracked(outer_rounding, best.rounding);
            self.out.extend(best.bytes);
            return Ok(());
        }

        // A branch's own error helps only if it is clear which branch was meant.
        if let Some(mismatch) = first_mismatch
            && (attempts.len() == 1 || named.is_some())
        {
            return Err(mismatch);
        }
        Err(Mismatch::new(format!("no branch of the union takes {}", value.brief())))
    }

    /// Unwraps `value` if it is an object whose only key is the full or the short name of a branch.
    fn named_attempt<'v>(&self, branches: &[TypeId], value: &'v Value) -> Option<Attempt<'v>> {
        let object = value.as_object()?;
        if self.is_default || object.len() != 1 {
            return None;
        }
        let (key, inner) = object.iter().next()?;

        let names = || branches.iter().map(|id| self.avro.types[*id].name());
        let branch_index = names()
            .position(|name| name == key)
            .or_else(|| names().position(|name| unqualified(name) == key))?;
        Some(Attempt { branch_index, value: inner })
    }

    /// All attempts, in order. The form that `decode` writes comes first, so that a value returns to its branch.
    fn attempts<'v>(
        &self,
        branches: &[TypeId],
        value: &'v Value,
        named: Option<Attempt<'v>>,
    ) -> Vec<Attempt<'v>> {
        let unnamed = (0..branches.len())
            .filter(|index| self.may_accept(&self.avro.types[branches[*index]], value))
            .map(|branch_index| Attempt { branch_index, value });

        if self.avro.omits_branch_name(branches, self.style) {
            unnamed.chain(named).collect()
        } else {
            named.into_iter().chain(unnamed).collect()
        }
    }

    /// Rules out branches cheaply, before they are tried.
    fn may_accept(&self, branch: &Type, value: &Value) -> bool {
        match branch {
            // In a union, a quoted default such as "1.5" is a string. Only "NaN" and the infinities are floats.
            Type::Float | Type::Double if self.is_default && value.as_str().is_some() => {
                numbers::float::<f64>(value, false).is_some()
            }
            _ => branch.is_null() == value.is_null(),
        }
    }
}

/// The worse of two roundings, or `None` if the enclosing value does not track its rounding.
fn worse_if_tracked(outer: Option<Rounding>, inner: Option<Rounding>) -> Option<Rounding> {
    Some(outer?.max(inner.unwrap_or(Rounding::Exact)))
}
