//! Query parameters that outlive the caller's values.

use std::error::Error as StdError;

use bytes::BytesMut;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

use crate::types::{Error, Result};

/// A value in the binary wire format. `None` is NULL.
#[derive(Debug)]
pub(super) struct Parameter(Option<BytesMut>);

impl Parameter {
    pub(super) fn encode(value: &(dyn ToSql + Sync), sql_type: &Type) -> Result<Self> {
        let mut bytes = BytesMut::new();
        match value.to_sql_checked(sql_type, &mut bytes) {
            Ok(IsNull::No) => Ok(Self(Some(bytes))),
            Ok(IsNull::Yes) => Ok(Self(None)),
            Err(error) => Err(Error::invalid(format!("a query parameter cannot be encoded: {error}"))),
        }
    }
}

impl ToSql for Parameter {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn StdError + Send + Sync>> {
        let Some(bytes) = &self.0 else { return Ok(IsNull::Yes) };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
