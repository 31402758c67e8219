//! The PostgreSQL client and its stand-in.

mod replay;
mod scripts;
