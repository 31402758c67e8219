//! Every parameter that a PostgreSQL URL may have, and what the store does with it.

use crate::store::connect::vocabulary::Meaning::{Alias, Ignored, Only, Read, Refused};
use crate::store::connect::vocabulary::{FALSE, Vocabulary};

const KERBEROS: &str = "log in with a password or a client certificate, and use sslmode=verify-full";

pub(super) const VOCABULARY: Vocabulary = Vocabulary(&[
    // Leasehold
    ("lock_schema shedlock grace timeout user_file password_file ca fingerprint", Read),
    ("cert", Alias("sslcert")),
    ("key", Alias("sslkey")),
    // libpq
    (
        "host hostaddr port dbname user password options application_name fallback_application_name \
         connect_timeout target_session_attrs gssencmode require_auth channel_binding sslmode requiressl \
         sslrootcert sslcert sslkey sslcertmode sslnegotiation sslsni ssl_min_protocol_version \
         ssl_max_protocol_version sslcrl sslcrldir",
        Read,
    ),
    (
        "client_encoding keepalives keepalives_idle keepalives_interval keepalives_count tcp_user_timeout \
         load_balance_hosts sslcompression max_protocol_version",
        Ignored,
    ),
    ("min_protocol_version protocolVersion", Only(&["3", "3.0"], "the store speaks version 3.0")),
    ("replication", Only(FALSE, "locks need an ordinary session")),
    ("gssdelegation", Only(FALSE, KERBEROS)),
    ("passfile", Refused("use password_file, with a file that contains only the password")),
    ("service servicefile", Refused("write the service's parameters into the URL")),
    ("sslkeylogfile", Refused("remove it: session keys are never written")),
    ("requirepeer", Refused("restrict who can write to the socket's directory")),
    (
        "sslpassword sslpasswordcallback sslidentity",
        Refused("use sslcert and sslkey with unencrypted PEM files"),
    ),
    (
        "krbsrvname krbspn gsslib scram_client_key scram_server_key oauth_issuer oauth_client_id \
         oauth_client_secret oauth_scope kerberosServerName jaasApplicationName jaasLogin useSpnego \
         gssUseDefaultCreds sspiServiceClass authenticationPluginClassName",
        Refused(KERBEROS),
    ),
    // Settings of the server, which pgx and asyncpg take as parameters
    ("search_path role synchronous_commit", Read),
    (
        "statement_timeout lock_timeout idle_in_transaction_session_timeout idle_session_timeout \
         transaction_timeout default_transaction_isolation timezone TimeZone datestyle DateStyle \
         intervalstyle extra_float_digits client_min_messages standard_conforming_strings work_mem jit \
         plan_cache_mode",
        Ignored,
    ),
    ("default_transaction_read_only readOnly", Only(FALSE, "locks need to write")),
    // Rails
    ("username", Alias("user")),
    ("database", Alias("dbname")),
    ("schema_search_path", Alias("search_path")),
    (
        "pool max_connections min_connections max_age keepalive checkout_timeout idle_timeout \
         reaping_frequency encoding prepared_statements statement_limit advisory_locks min_messages \
         reconnect insert_returning schema_dump schema_cache_path migrations_paths database_tasks \
         query_cache connection_retries retry_deadline template collation ctype",
        Ignored,
    ),
    ("adapter driver", Only(&["postgresql", "postgis", "pgsql", "pdo_pgsql"], "the store needs PostgreSQL")),
    // Django
    ("assume_role", Alias("role")),
    (
        "conn_max_age CONN_MAX_AGE conn_health_checks CONN_HEALTH_CHECKS atomic_requests ATOMIC_REQUESTS \
         autocommit AUTOCOMMIT disable_server_side_cursors DISABLE_SERVER_SIDE_CURSORS \
         server_side_binding isolation_level",
        Ignored,
    ),
    // SQLAlchemy
    ("ssl", Read),
    ("unix_sock", Alias("host")),
    (
        "prepared_statement_cache_size prepare_threshold async_fallback command_timeout \
         max_cached_statement_lifetime max_cacheable_statement_size tcp_keepalive",
        Ignored,
    ),
    // Symfony and Laravel
    ("serverVersion server_version charset persistent default_dbname prefix_indexes sticky", Ignored),
    ("prefix", Only(&[""], "remove it; lock_schema=NAME keeps the locks of applications apart")),
    // Prisma, Node and Supabase
    ("schema sslaccept", Read),
    (
        "connection_limit pool_timeout socket_timeout pgbouncer statement_cache_size \
         max_connection_lifetime max_idle_connection_lifetime query_timeout uselibpqcompat supa",
        Ignored,
    ),
    // Ecto
    ("hostname socket socket_dir", Alias("host")),
    ("pool_size pool_count queue_target queue_interval idle_interval ownership_timeout prepare", Ignored),
    // pgx
    (
        "pool_max_conns pool_min_conns pool_min_idle_conns pool_max_conn_lifetime \
         pool_max_conn_lifetime_jitter pool_max_conn_idle_time pool_health_check_period \
         default_query_exec_mode statement_cache_capacity description_cache_capacity statement_cache_mode \
         prefer_simple_protocol binary_parameters",
        Ignored,
    ),
    // golang-migrate, which removes these before it connects
    ("x-*", Ignored),
    // JDBC
    ("currentSchema", Read),
    ("ApplicationName", Alias("application_name")),
    ("channelBinding", Alias("channel_binding")),
    ("connectTimeout", Alias("connect_timeout")),
    ("gssEncMode", Alias("gssencmode")),
    ("requireAuth", Alias("require_auth")),
    ("sslNegotiation", Alias("sslnegotiation")),
    ("targetServerType", Alias("target_session_attrs")),
    (
        "adaptiveFetch adaptiveFetchMaximum adaptiveFetchMinimum allowEncodingChanges \
         assumeMinServerVersion autosave binaryTransfer binaryTransferDisable binaryTransferEnable \
         cancelSignalTimeout cleanupSavepoints convertBooleanToNumeric databaseMetadataCacheFields \
         databaseMetadataCacheFieldsMiB defaultRowFetchSize disableColumnSanitiser escapeSyntaxCallMode \
         groupStartupParameters gssResponseTimeout hideUnprivilegedObjects hostRecheckSeconds \
         loadBalanceHosts loggerFile loggerLevel loginTimeout logServerErrorDetail logUnclosedConnections \
         maxResultBuffer maxSendBufferSize preferQueryMode preparedStatementCacheQueries \
         preparedStatementCacheSizeMiB prepareThreshold quoteReturningIdentifiers readOnlyMode \
         receiveBufferSize reWriteBatchedInserts sendBufferSize socketTimeout sslResponseTimeout stringtype \
         tcpKeepAlive tcpNoDelay unknownLength xmlFactoryFactory",
        Ignored,
    ),
    (
        "sslfactory",
        Only(
            &["org.postgresql.ssl.LibPQFactory"],
            "use sslmode=require to encrypt, or sslmode=verify-full and sslrootcert to verify as well",
        ),
    ),
    ("sslfactoryarg sslhostnameverifier", Refused("use sslmode and sslrootcert")),
    ("localSocketAddress", Refused("remove it: the system's routes select the local address")),
    (
        "socketFactory socketFactoryArg cloudSqlInstance",
        Refused("run the Cloud SQL Auth Proxy, and use host=/cloudsql/INSTANCE"),
    ),
    // sqlx
    ("options[]", Read),
    ("options[search_path]", Alias("search_path")),
    ("ssl-mode", Alias("sslmode")),
    ("ssl-root-cert ssl-ca", Alias("sslrootcert")),
    ("ssl-cert", Alias("sslcert")),
    ("ssl-key", Alias("sslkey")),
    ("statement-cache-capacity", Ignored),
]);

#[cfg(test)]
mod tests {
    #[test]
    fn table_is_consistent() {
        super::VOCABULARY.assert_consistent();
    }
}
