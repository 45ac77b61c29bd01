//! Assertions that only tests pay for.

/// Asserts in debug builds, and in the long tests, which have the calling crate's feature `canaries`.
///
/// The long tests turn debug assertions off, because the standard library's own slow the simulator down.
#[doc(hidden)]
#[macro_export]
macro_rules! invariant {
    ($($assertion:tt)+) => {
        if cfg!(any(debug_assertions, feature = "canaries")) {
            assert!($($assertion)+);
        }
    };
}
