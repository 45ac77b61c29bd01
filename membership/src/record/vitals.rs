//! What a node tells the operators of its mesh about itself. No protocol depends on it.

use serde::{Deserialize, Serialize};

use crate::{NodeId, Record, RoleName};

/// The first of a record's [later fields](Record::later_fields).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vitals {
    /// The node's version of Rolecast: major, minor and patch.
    pub version: [u16; 3],
    /// When the first of its certificate files expires, in seconds since 1970.
    pub certificate_expires_unix_s: Option<u64>,
    /// The same for the certificate with which it serves HTTPS.
    pub https_expires_unix_s: Option<u64>,
    /// The role and the holder for which its multicasts have waited longest, if they have stopped moving.
    pub stuck: Option<(RoleName, NodeId)>,
}

impl Record {
    /// The node's vitals, unless it is of a release before 0.1.3.
    #[must_use]
    pub fn vitals(&self) -> Option<Vitals> {
        let (vitals, _later_fields) = postcard::take_from_bytes(&self.later_fields).ok()?;
        Some(vitals)
    }

    /// Sets the vitals of this node's own record, which has no later fields besides them.
    pub fn set_vitals(&mut self, vitals: &Vitals) {
        self.later_fields = postcard::to_stdvec(vitals).expect("writing to a Vec cannot fail");
    }
}
