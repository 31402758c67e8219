//! The permissions that the default grace period needs, and that a user can lack.

use crate::store::grace::default::Obstacle;
use crate::stores::redis::client::error::shown_user;
use crate::types::Error;

/// What a user may not use.
#[derive(Clone, Debug)]
pub(crate) enum Missing {
    Info,
    /// The key of the record.
    Key(String),
    InfoAndKey(String),
}

impl Missing {
    fn needs(&self) -> String {
        match self {
            Self::Info => "the permission +info".into(),
            Self::Key(key) => format!("access to the key {key}"),
            Self::InfoAndKey(key) => format!("the permission +info and access to the key {key}"),
        }
    }

    pub(super) fn obstacle(&self) -> Obstacle {
        Obstacle::Permission(format!("scripts need {}", self.needs()))
    }

    pub(super) fn refusal(&self, user: Option<&str>) -> Error {
        let rule = match self {
            Self::Info => "+info",
            Self::Key(_) => "~leasehold:*",
            Self::InfoAndKey(_) => "+info ~leasehold:*",
        };
        Error::rejected(format!("the user lacks {}, which the grace period needs", self.needs())).advise(format!(
            "run ACL SETUSER {} {rule}; or add grace=off to the URL, with which a restart or failover can give a lock \
             two holders",
            shown_user(user)
        ))
    }
}
