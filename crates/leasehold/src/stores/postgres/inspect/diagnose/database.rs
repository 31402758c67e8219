//! Checks the schema, the role's privileges, and how both fit into the application's database.

use crate::stores::postgres::client::Connection;
use crate::stores::postgres::config::PostgresConfig;
use crate::stores::postgres::schema::{self, Functions, MissingRights, Surroundings, USE_A_GROUP};
use crate::types::{Check, Finding, Result, Severity};

/// `first_identity` is that of the schema which this store saw first.
pub(super) async fn check(
    connection: &Connection,
    config: &PostgresConfig,
    first_identity: Option<i64>,
) -> Result<Vec<Finding>> {
    let (found, name) = (Surroundings::read(connection, config).await?, &config.schema);
    let mut findings =
        vec![rights(&MissingRights::read(connection, config).await?, found.identity.is_some())];
    findings.extend(replacement(name, first_identity, &found));
    // Without privileges, the schema cannot be read.
    if findings[0].severity == Severity::Good {
        let installed = match schema::check(connection, config).await {
            Ok(None) if found.identity.is_some() => Err(schema::incomplete(config)),
            installed => installed,
        };
        findings.push(match installed {
            Ok(installed) => state(name, installed.as_ref()),
            Err(error) => Check("schema").failure(error, "requests fail"),
        });
    }
    findings.extend(found.publication(config));
    if found.has_application {
        let meaning = format!(
            "a dump copies held locks and --once-per records, and pg_restore --clean frees all locks: use \
             pg_dump -N {name}, or a database of Leasehold's own"
        );
        findings.push(Check("dumps").note("the database has other tables", meaning));
    }
    if let Some(owner) = found.expiring_owner {
        let (verb, remedy) = match found.identity {
            Some(_) => ("owns", format!(", and run: REASSIGN OWNED BY {owner} TO GROUP;")),
            None => ("would own", String::new()),
        };
        let meaning = format!("the next login could not use it: {USE_A_GROUP}{remedy}");
        let what = format!("{owner} {verb} the schema, and expires");
        findings.push(Check("owner").warning(what, meaning));
    }
    if let Some(tables) = found.filtered_tables {
        let meaning =
            "a role that cannot see a holder is granted its lock too: use policies with USING (true)";
        let what = format!("policies with conditions on {tables}");
        findings.push(Check("row security").warning(what, meaning));
    }
    Ok(findings)
}

fn state(name: &str, installed: Option<&schema::Installed>) -> Finding {
    let absent = |found: String| Check(Finding::SCHEMA_ABSENT).note(found, "the first lock sets it up");
    match installed {
        None => absent(format!("the schema {name} is not installed")),
        Some(installed) if !installed.has_version => absent(format!("the schema {name} has no rows")),
        Some(installed) if installed.functions != Functions::Current => {
            let meaning = "locks work, but `show --graph NAME` can fail for a read-only role. A schema from before 0.1.6 \
                           can stop granting under overload. One of 0.1.0 is also slower, lowers \
                           remote_apply to on, and orders queues by a sequence: take a lock as its owner, or run the output of `leasehold schema`";
            Check("schema").note(format!("{name} is from an earlier release"), meaning)
        }
        Some(_) => Check("schema").good(name, "it is up to date"),
    }
}

pub(super) fn replacement(name: &str, first_identity: Option<i64>, found: &Surroundings) -> Option<Finding> {
    if first_identity.is_none() || first_identity == found.identity {
        return None;
    }
    let what = format!("the schema {name} was dropped or replaced after this process connected");
    let meaning = format!(
        "its locks are lost: leave it out of dumps (pg_dump -N {name}), or give Leasehold a database of its own"
    );
    Some(Check(Finding::SCHEMA_REPLACED).warning(what, meaning))
}

fn rights(missing: &MissingRights, has_schema: bool) -> Finding {
    let check = Check("rights");
    let meaning = format!("requests fail until an administrator runs: {}", missing.statements);
    match (missing.statements.is_empty(), has_schema) {
        (true, true) => check.good(
            "the role may use the schema, its tables and its functions",
            "locks can be acquired and released",
        ),
        (true, false) => check.good("the role may create the schema", "locks can be acquired"),
        _ if missing.lacks_policy => check.failure("row-level security hides rows from the role", meaning),
        (false, _) => check.failure("the role lacks privileges", meaning),
    }
}
