//! A named limit with its value.

use leasehold_types::{BadField, Fault, LimitReached, within};

/// A row of the [`table`](crate::table), with its default or with a configured value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The name in errors. If the limit is a setting, this is also its config key.
    pub name: &'static str,
    /// The largest amount that is allowed.
    pub value: usize,
    /// What is counted, in the plural.
    pub(crate) unit: &'static str,
    /// The smallest and the largest value that an operator may configure.
    pub(crate) range: (usize, usize),
    /// Whether the limit applies per caller rather than globally.
    pub(crate) per_caller: bool,
}

impl Limit {
    /// Returns a copy of this limit with another value.
    #[must_use]
    pub const fn with(self, value: usize) -> Self {
        Self { value, ..self }
    }

    /// Returns a copy of this limit with a value from a config file.
    ///
    /// # Errors
    /// [`BadField`] if the table does not allow the value.
    pub fn configured(self, value: usize) -> Result<Self, BadField> {
        let (least, most) = self.range;
        Ok(self.with(within(self.name, value, least, most)?))
    }

    /// The part of this limit that one caller may use: half, rounded up.
    #[must_use]
    pub const fn share(self) -> Self {
        Self { value: self.value.div_ceil(2), per_caller: true, ..self }
    }

    /// Returns a per-caller limit in which 0, the spelling of "no limit", has become the maximum.
    pub(crate) const fn unlimited_if_zero(self) -> Self {
        if self.value == 0 { self.with(usize::MAX) } else { self }
    }

    /// The error details for a request that hits this limit.
    pub fn reached(self) -> LimitReached {
        let (name, unit) = (self.name.into(), self.unit.into());
        LimitReached { name, limit: self.value as u64, unit, per_caller: self.per_caller }
    }

    /// The error for a request that would exceed this limit.
    pub fn exceeded(self) -> Fault {
        Fault::QueueFull { reached: self.reached() }
    }
}
