//! Tracks which of two conventions a column follows, such as day first or month first.

/// One of two ways to write a value.
pub(crate) trait Convention: Copy + PartialEq {
    const BOTH: [Self; 2];
    /// The command-line flags with which the user can choose one, for messages.
    const FLAGS: &str;

    fn describe(self) -> &'static str;
}

/// What a text means under the two conventions.
pub(crate) enum Reading<C, T> {
    Invalid,
    Same(T),
    /// The text is valid under this convention alone.
    Only(C, T),
    Ambiguous,
}

impl<C: Convention, T: PartialEq> Reading<C, T> {
    pub(crate) fn of(read: impl Fn(C) -> Option<T>) -> Self {
        match C::BOTH.map(read) {
            [None, None] => Self::Invalid,
            [Some(value), None] => Self::Only(C::BOTH[0], value),
            [None, Some(value)] => Self::Only(C::BOTH[1], value),
            [Some(one), Some(other)] if one == other => Self::Same(one),
            [Some(_), Some(_)] => Self::Ambiguous,
        }
    }
}

/// What the cells so far have shown.
pub(super) struct Evidence<C> {
    /// The conventions that unambiguous cells have shown.
    pub(super) shown: Vec<FirstUse<C>>,
    /// The convention by which an ambiguous cell was read.
    pub(super) applied: Option<FirstUse<C>>,
}

/// A convention, and the first line that used it.
#[derive(Clone, Copy)]
pub(super) struct FirstUse<C> {
    pub(super) convention: C,
    pub(super) line: u64,
}

impl<C> Default for Evidence<C> {
    fn default() -> Self {
        Self { shown: Vec::new(), applied: None }
    }
}

impl<C: Convention> Evidence<C> {
    /// Returns whether the convention is new.
    pub(super) fn add(&mut self, convention: C, line: u64) -> bool {
        let is_new = self.shown.iter().all(|shown| shown.convention != convention);
        if is_new {
            self.shown.push(FirstUse { convention, line });
        }
        is_new
    }

    /// The convention, if the cells have shown exactly one.
    pub(super) fn unanimous(&self) -> Option<C> {
        match self.shown[..] {
            [only] => Some(only.convention),
            _ => None,
        }
    }
}
