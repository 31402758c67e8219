//! Read-only queries shared by several subcommands.

pub(crate) mod notes;
pub(crate) mod pattern;
pub(crate) mod poll;
pub(crate) mod tracker;

/// Connects for a command that takes no lock, and so must not create a schema in an application's database.
pub(crate) async fn connect(store: &str) -> leasehold::Result<leasehold::Locks> {
    leasehold::Connector::new(store).defer_setup().connect().await
}

/// What a listing of this store leaves out, if anything.
pub(crate) fn omitted(locks: &leasehold::Locks) -> Option<&'static str> {
    (!locks.guarantees().lists_immediately)
        .then_some("the list can miss other libraries' locks and holds of under a second")
}
