//! Programs written against release 1 (`e7a9758`) must keep compiling and working.
//!
//! `locks`, `modules`, `stores` and `types` type-check every public item of that release, and `programs`
//! implements its traits and runs. All of it compiles against release 1, so if a change breaks this test,
//! add an alias to the library instead of editing the test.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
#![allow(clippy::type_complexity, reason = "type aliases are spelled out")]

mod checks;
mod locks;
mod modules;
mod programs;
mod stores;
mod types;
