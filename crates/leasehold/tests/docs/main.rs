//! The pages, the examples, and the rules of the source tree.

#[path = "../support/mod.rs"]
mod support;

mod architecture;
mod arguments;
mod citations;
mod doc_examples;
mod examples;
mod fence_sql;
mod guarantees;
mod imports;
mod kubernetes;
mod ledger;
mod lua;
mod manifest;
mod neighbours;
mod own_store;
mod pages;
mod repo;
mod snippets;
mod suites;
mod sweep;
