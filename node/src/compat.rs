//! An index of the code that only the nodes and stores of earlier releases need.
//!
//! That code stays in its layer, because it uses the layer's private items, and because no layer may depend on a higher one.
//!
//! | file | contents |
//! | --- | --- |
//! | `electors/compat.rs` | how electors of earlier releases are recognised |
//! | `jobs/compat.rs` | older encodings of a job, and kept attempts without a lease at their worker |
//! | `kept/compat.rs` | finding and querying the keepers of earlier releases |
//! | `kept/delivering/compat.rs` | how a leader delivers and recovers attempts without a lease |
