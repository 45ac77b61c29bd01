//! Assertions that only tests pay for.

/// As `debug_assert!`, but also checked with the calling crate's feature `canaries`, which all test builds have.
///
/// Those builds turn debug assertions off, because the standard library's own slow the simulator down.
#[doc(hidden)]
#[macro_export]
macro_rules! invariant {
    ($($assertion:tt)+) => {
        if cfg!(any(debug_assertions, feature = "canaries")) {
            assert!($($assertion)+);
        }
    };
}
