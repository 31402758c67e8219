//! The schemes that frameworks use for PostgreSQL, known also to a build without that store.

const POSTGRES: [&str; 13] = [
    "postgres",
    "postgresql",
    // Django, Rails, Laravel and SQLAlchemy
    "pgsql",
    "psql",
    "postgis",
    "timescale",
    "timescaledb",
    "timescalegis",
    "prometheus_postgis",
    "prometheus_postgresql",
    // Doctrine
    "pdo-pgsql",
    "pdo_pgsql",
    // Ecto
    "ecto",
];

/// Whether this lower-case scheme, without a `jdbc:` or a `+driver`, means PostgreSQL.
pub(crate) fn is_postgres(scheme: &str) -> bool {
    POSTGRES.contains(&scheme)
}
