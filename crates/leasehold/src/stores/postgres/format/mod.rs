//! Encodes the arguments of the SQL functions, and decodes their results.

pub(super) mod request;
pub(super) mod rows;
