//! How the pure crates declare and plant bugs for the simulator to find; see docs/internals/canaries.md.

/// Declares a crate's `Canary`, and the functions that plant one. Its place is the crate's module `canary`.
///
/// Outside that crate's unit tests, and without its feature `canaries`, `is_planted` is the constant `false`.
#[doc(hidden)]
#[macro_export]
macro_rules! canaries {
    ($($(#[doc = $about:literal])+ $name:ident,)+) => {
        /// A bug that can be planted to show that a check finds it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Canary {
            $($(#[doc = $about])+ $name,)+
        }

        #[cfg(any(test, feature = "canaries"))]
        impl Canary {
            /// All bugs, in the order of their declaration.
            pub const ALL: [Canary; [$(Canary::$name,)+].len()] = [$(Canary::$name,)+];

            /// What is wrong with this bug, in one sentence.
            #[must_use]
            pub fn about(self) -> &'static str {
                match self {
                    $(Canary::$name => concat!($($about),+).trim_ascii(),)+
                }
            }
        }

        #[cfg(any(test, feature = "canaries"))]
        thread_local! {
            /// All nodes that a thread runs at one time have the same bug, as all nodes of a mesh run the same program.
            static PLANTED: ::std::cell::Cell<Option<Canary>> = const { ::std::cell::Cell::new(None) };
        }

        /// Plants a bug, or none, in what this thread runs.
        #[cfg(any(test, feature = "canaries"))]
        pub fn plant(canary: Option<Canary>) {
            PLANTED.set(canary);
        }

        /// Whether this bug is planted.
        #[cfg(any(test, feature = "canaries"))]
        #[must_use]
        pub fn is_planted(canary: Canary) -> bool {
            PLANTED.get() == Some(canary)
        }

        /// No bug can be planted in this build.
        #[cfg(not(any(test, feature = "canaries")))]
        #[inline]
        #[must_use]
        pub const fn is_planted(_: Canary) -> bool {
            false
        }
    };
}

/// Whether this bug of the calling crate is planted.
#[doc(hidden)]
#[macro_export]
#[expect(clippy::crate_in_macro_def, reason = "each crate has its own bugs")]
macro_rules! planted {
    ($bug:ident) => {
        crate::canary::is_planted(crate::canary::Canary::$bug)
    };
}
