//! The PostgreSQL client and its stand-in.

mod default_grace;
mod replay;
mod scripts;
