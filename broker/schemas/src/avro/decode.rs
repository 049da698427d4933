//! Reads Avro's binary encoding, to validate it or to write it as JSON.

use std::io::Write;

use super::{Avro, Decimal, Id, Type};
use crate::{
    JsonStyle,
    limits::{DEPTH, Mismatch, Steps, max_json_bytes},
    varint::take_zigzag,
    work::{Turn, ensure_turn, turn},
};

/// Without `WRITES`, nothing is allocated.
struct Reader<'a, const WRITES: bool> {
    avro: &'a Avro,
    rest: &'a [u8],
    steps: Steps,
    style: JsonStyle,
    limit: usize,
    out: Vec<u8>,
    turn: Turn,
}

impl Avro {
    pub(crate) fn validate(&self, payload: &[u8]) -> Result<(), Mismatch> {
        self.read::<false>(payload, JsonStyle::Plain).map(drop)
    }

    pub(crate) fn decode(&self, payload: &[u8], style: JsonStyle) -> Result<Vec<u8>, Mismatch> {
        self.read::<true>(payload, style)
    }

    fn read<const WRITES: bool>(&self, rest: &[u8], style: JsonStyle) -> Result<Vec<u8>, Mismatch> {
        let steps = Steps::for_record(rest.len());
        let mut reader = Reader::<WRITES> {
            avro: self,
            rest,
            steps,
            style,
            limit: max_json_bytes(rest.len()),
            out: Vec::new(),
            turn: if WRITES { turn(12 * rest.len()) } else { None },
        };
        if self.is_raw() {
            reader.bytes(rest.len(), None)?;
        } else {
            reader.value(self.root, 0)?;
        }
        match reader.rest.len() {
            0 => Ok(reader.out),
            bytes => Err(Mismatch::new(format!("{bytes} bytes follow the value"))),
        }
    }
}

#[cold]
fn truncated() -> Mismatch {
    Mismatch::new("the data ends within the value")
}

#[cold]
fn out_of_range(what: &str, number: i64) -> Mismatch {
    Mismatch::new(format!("the {what} {number} is out of range"))
}

impl<'a, const WRITES: bool> Reader<'a, WRITES> {
    fn put(&mut self, text: &str) {
        if WRITES {
            self.out.extend(text.as_bytes());
        }
    }

    fn put_json(&mut self, value: &(impl serde::Serialize + ?Sized)) {
        if WRITES {
            serde_json::to_writer(&mut self.out, value).expect("a vector takes any output");
        }
    }

    /// The escape of a control character has six bytes.
    fn require_room(&self, text: &[u8]) -> Result<(), Mismatch> {
        let is_long_escape = |it: &&u8| **it < b' ' && !b"\n\r\t".contains(it);
        let exceeds = |escapes: usize| self.out.len() + text.len() + 5 * escapes > self.limit;
        if WRITES && exceeds(text.len()) && exceeds(text.iter().filter(is_long_escape).count()) {
            return Err(Mismatch::too_large_as_json(self.limit));
        }
        Ok(())
    }

    fn put_float(&mut self, value: impl serde::Serialize + Into<f64> + Copy) {
        match value.into() {
            f64::INFINITY => self.put("\"Infinity\""),
            f64::NEG_INFINITY => self.put("\"-Infinity\""),
            number if number.is_nan() => self.put("\"NaN\""),
            _ => self.put_json(&value),
        }
    }

    fn long(&mut self) -> Result<i64, Mismatch> {
        take_zigzag(&mut self.rest).ok_or_else(truncated)
    }

    fn length(&mut self) -> Result<usize, Mismatch> {
        self.long().and_then(|it| usize::try_from(it).map_err(|_| out_of_range("length", it)))
    }

    fn take(&mut self, bytes: usize) -> Result<&'a [u8], Mismatch> {
        self.rest.split_off(..bytes).ok_or_else(truncated)
    }

    fn little_endian(&mut self, bytes: usize) -> Result<u64, Mismatch> {
        Ok(self.take(bytes)?.iter().rfold(0, |all, byte| all << 8 | u64::from(*byte)))
    }

    fn choose<T>(&mut self, what: &str, from: &'a [T]) -> Result<&'a T, Mismatch> {
        let index = self.long()?;
        usize::try_from(index).ok().and_then(|it| from.get(it)).ok_or_else(|| out_of_range(what, index))
    }

    fn string(&mut self) -> Result<&'a str, Mismatch> {
        let length = self.length()?;
        let text =
            str::from_utf8(self.take(length)?).map_err(|_| Mismatch::new("the string is not UTF-8"))?;
        self.require_room(text.as_bytes())?;
        self.put_json(text);
        Ok(text)
    }

    fn bytes(&mut self, length: usize, decimal: Option<Decimal>) -> Result<(), Mismatch> {
        let bytes = self.take(length)?;
        match decimal.filter(|it| it.is_shown(self.style)) {
            _ if !WRITES => {}
            Some(Decimal { scale, .. }) => {
                let sign = -i128::from(bytes.first().is_some_and(|it| *it >= 0x80));
                let unscaled =
                    bytes.iter().try_fold(sign, |all, it| all.checked_mul(256)?.checked_add((*it).into()));
                let unscaled = unscaled.ok_or_else(|| Mismatch::new("the decimal exceeds its precision"))?;
                let digits = format!("{:01$}", unscaled.unsigned_abs(), scale as usize + 1);
                let (whole, fraction) = digits.split_at(digits.len() - scale as usize);
                let (minus, point) = (if unscaled < 0 { "-" } else { "" }, if scale > 0 { "." } else { "" });
                write!(self.out, "\"{minus}{whole}{point}{fraction}\"").expect("a vector takes any output");
            }
            None => {
                self.require_room(bytes)?;
                self.put_json(&bytes.iter().copied().map(char::from).collect::<String>());
            }
        }
        Ok(())
    }

    fn value(&mut self, id: Id, depth: usize) -> Result<(), Mismatch> {
        if !self.steps.take(1) {
            return Err(Mismatch::too_costly());
        }
        if WRITES && self.out.len() > self.limit {
            return Err(Mismatch::too_large_as_json(self.limit));
        }
        // Names come from the schema, so a small payload can become large too.
        if WRITES {
            ensure_turn(&mut self.turn, 2 * self.out.len());
        }
        match &self.avro.types[id] {
            Type::Null => self.put("null"),
            Type::Boolean => match self.take(1)?[0] {
                byte @ (0 | 1) => self.put_json(&(byte == 1)),
                byte => return Err(out_of_range("boolean", byte.into())),
            },
            Type::Int => {
                let number = self.long()?;
                self.put_json(&i32::try_from(number).map_err(|_| out_of_range("int", number))?);
            }
            Type::Long => self.long().map(|it| self.put_json(&it))?,
            Type::Float => self.little_endian(4).map(|it| self.put_float(f32::from_bits(it as u32)))?,
            Type::Double => self.little_endian(8).map(|it| self.put_float(f64::from_bits(it)))?,
            Type::Bytes(decimal) => self.length().and_then(|it| self.bytes(it, *decimal))?,
            Type::Fixed(_, size, decimal) => self.bytes(*size, *decimal)?,
            Type::String => _ = self.string()?,
            Type::Enum(_, symbols) => {
                self.choose("enum index", &symbols.names).map(|it| self.put_json(it))?
            }
            Type::Union(branches) => {
                let branch = *self.choose("union index", branches)?;
                let is_bare = !WRITES
                    || matches!(self.avro.types[branch], Type::Null)
                    || self.style == JsonStyle::Plain && self.avro.is_optional(branches);
                if is_bare {
                    return self.value(branch, depth);
                }
                self.put("{");
                self.put_json(self.avro.types[branch].name());
                self.put(":");
                self.value(branch, depth)?;
                self.put("}");
            }
            _ if depth == DEPTH => return Err(Mismatch::too_deep()),
            Type::Array(items) => self.blocks(*items, false, depth + 1)?,
            Type::Map(values) => self.blocks(*values, true, depth + 1)?,
            Type::Record(_, fields) => {
                self.put("{");
                for (at, field) in fields.iter().enumerate() {
                    self.put(if at == 0 { "" } else { "," });
                    self.put_json(&field.name);
                    self.put(":");
                    self.value(field.of, depth + 1).map_err(|it| it.within(&field.name))?;
                }
                self.put("}");
            }
        }
        Ok(())
    }

    fn blocks(&mut self, of: Id, is_map: bool, depth: usize) -> Result<(), Mismatch> {
        self.put(if is_map { "{" } else { "[" });
        let mut at = 0_usize;
        while let Some(count) = Some(self.long()?).filter(|it| *it != 0) {
            // A negative count is followed by the size of the block.
            let size = if count < 0 { Some(self.length()?) } else { None };
            let before = self.rest.len();
            for _ in 0..count.unsigned_abs() {
                self.put(if at == 0 { "" } else { "," });
                if is_map {
                    let key = self.string()?;
                    self.put(":");
                    self.value(of, depth).map_err(|it| it.within(key))?;
                } else {
                    self.value(of, depth).map_err(|it| it.within(at))?;
                }
                at += 1;
            }
            if size.is_some_and(|it| it != before - self.rest.len()) {
                return Err(Mismatch::new("a block does not have the size that it states"));
            }
        }
        self.put(if is_map { "}" } else { "]" });
        Ok(())
    }
}

impl Decimal {
    /// Whether JSON has it as digits. 38 digits fit into 128 bits.
    pub(super) fn is_shown(self, style: JsonStyle) -> bool {
        style == JsonStyle::Plain && self.precision <= 38
    }
}
