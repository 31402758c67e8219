//! Runs the commands and recipes that the README and the manual show.

pub(super) mod book;
mod deploy_lock;
mod environment;
mod fencing;
mod other_languages;
mod readme;
pub(super) mod steps;
mod trouble;
