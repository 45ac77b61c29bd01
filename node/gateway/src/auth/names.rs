//! Which roles and queues a client sees in the lists of the mesh.

use std::sync::Arc;

use rolecast::{MemberInfo, Right};

use crate::auth::tokens::Token;
use crate::describe::mesh::{Credential, Member};

/// The names that a limited token may send to or hold. The default is all names.
#[derive(Clone, Debug, Default)]
pub(crate) struct VisibleNames(Option<Arc<Token>>);

impl VisibleNames {
    pub(crate) fn of(token: &Arc<Token>) -> Self {
        VisibleNames(Some(Arc::clone(token)))
    }

    /// The queue of a consumer counts as its role.
    pub(crate) fn contains(&self, name: &str) -> bool {
        let Some(token) = &self.0 else {
            return true;
        };
        let of_consumer = name.strip_prefix("rolecast:kept:");
        let of_consumer = of_consumer.and_then(|names| names.split_once(':'));
        let role = of_consumer.map_or(name, |(_, role)| role);
        token.rights.allow(Right::Send, role) || token.rights.allow(Right::Hold, role)
    }

    pub(crate) fn retain_roles(&self, member: &mut MemberInfo) {
        member.roles.retain(|role| self.contains(role.as_str()));
    }

    /// Removes the other names from what a member's description has besides its roles.
    pub(crate) fn retain_details(&self, member: &mut Member) {
        member
            .waits_for
            .take_if(|stuck| !self.contains(&stuck.role));
        if let Some(credential) = &mut member.credential {
            self.retain_rights(credential);
        }
    }

    pub(crate) fn retain_rights(&self, credential: &mut Credential) {
        credential.send.retain(|name| self.contains(name));
        credential.hold.retain(|name| self.contains(name));
    }
}
