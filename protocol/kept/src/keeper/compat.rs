//! What a keeper does only for earlier releases.

mod workers;
