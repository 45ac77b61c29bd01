//! Lets a simulator ask whether the tables, counters and timers of one node agree with each other.

/// The rules that a node's state breaks.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Audit {
    /// Each rule, as a sentence that should be true.
    pub broken: Vec<&'static str>,
}

impl Audit {
    /// Records the rule unless it holds.
    pub fn require(&mut self, holds: bool, rule: &'static str) {
        if !holds {
            self.broken.push(rule);
        }
    }
}
