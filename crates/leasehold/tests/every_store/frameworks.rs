//! `DATABASE_URL` and `REDIS_URL` as frameworks and drivers write them.
#![allow(clippy::unwrap_used, reason = "a test")]

use leasehold::stores::postgres::PostgresConfig;
use leasehold::stores::redis::RedisConfig;
use leasehold::{Connector, ErrorKind, Result};
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

/// A URL, and one in Leasehold's own words that means the same. `?..` follows [`POSTGRES`].
const POSTGRES_FORMS: &[(&str, &str)] = &[
    // Rails
    ("?pool=5&timeout=3000&encoding=unicode&reaping_frequency=2&checkout_timeout=5", "?"),
    ("?prepared_statements=false&advisory_locks=false&adapter=postgis&max_connections=5", "?"),
    ("postgresql:///?host=h&database=d&username=u&password=s3cret", "?"),
    ("?shedlock=t&schema_search_path=a,b", "?shedlock=t&currentSchema=a,b"),
    // Django
    ("postgis://u:s3cret@h/d", "?"),
    ("pgsql://u:s3cret@h/d?conn_max_age=600&CONN_HEALTH_CHECKS=True&atomic_requests=True", "?"),
    ("psql://u:s3cret@h/d?server_side_binding=true&isolation_level=2", "?"),
    ("timescalegis://u:s3cret@h/d", "?"),
    ("?assume_role=a%20b", "?options=-c%20role%3Da%5C%20b"),
    ("?options=-c+role%3Dg", "?options=-c%20role%3Dg"),
    // SQLAlchemy
    ("timescaledb+psycopg://u:s3cret@h/d?prepare_threshold=0&async_fallback=True", "?"),
    ("postgresql+asyncpg://u:s3cret@h/d?ssl=True&command_timeout=60", "?sslmode=verify-full"),
    // Symfony and Laravel
    ("?serverVersion=16&charset=utf8", "?"),
    ("pdo-pgsql://u:s3cret@h/d?persistent=1&sslmode=require", "?sslmode=require"),
    ("?charset=utf8&prefix=&prefix_indexes=true&search_path=public&timezone=UTC", "?"),
    // Prisma
    ("?schema=app&max_idle_connection_lifetime=60&connect_timeout=0", "?"),
    ("?shedlock=t&schema=App", "?shedlock=t&currentSchema=%22App%22"),
    // Ecto
    ("ecto://u:s3cret@h/d?ssl=true&pool_size=10&timeout=15000&queue_target=50", "?sslmode=verify-full"),
    ("ecto://u:s3cret@h/d?socket_dir=/run/pg", "?host=/run/pg"),
    // pgx
    ("?pool_max_conn_lifetime=1h30m&default_query_exec_mode=exec&statement_timeout=5000", "?"),
    ("?role=g&synchronous_commit=on", "?options=-c%20role%3Dg%20-c%20synchronous_commit%3Don"),
    // JDBC
    ("jdbc:postgresql://u:s3cret@h/d?ssl&defaultRowFetchSize=50&readOnly=false", "?sslmode=verify-full"),
    ("?gssEncMode=disable&sslfactory=org.postgresql.ssl.LibPQFactory&sslmode=REQUIRE", "?sslmode=require"),
    // sqlx
    ("?ssl-mode=verify-ca&ssl-ca=a&ssl-cert=b&ssl-key=c", "?sslmode=verify-ca&sslrootcert=a&cert=b&key=c"),
    ("?options[search_path]=x", "?"),
    ("?shedlock=t&options%5Bsearch_path%5D=x", "?shedlock=t&currentSchema=x"),
    ("?options=-ca%3Db&options[role]=g&options=-cc%3Dd", "?options=-ca%3Db%20-c%20role%3Dg%20-cc%3Dd"),
    // libpq
    ("?requiressl=1&sslcertmode=allow&gssdelegation=0&sslsni=1", "?sslmode=require"),
    ("?ssl_min_protocol_version=TLSv1.2&max_protocol_version=latest", "?"),
    ("?sslcertmode=disable&sslcert=a&sslkey=b", "?"),
    ("?connect_timeout=9s", "?connect_timeout=9"),
];
const POSTGRES: &str = "postgres://u:s3cret@h/d";

/// Like [`POSTGRES_FORMS`]. `?..` follows [`REDIS`].
const REDIS_FORMS: &[(&str, &str)] = &[
    // redis-py, Django and Celery
    ("rediss://:s3cret@h?db=1", "?"),
    ("?db=1&socket_timeout=5.0&socket_connect_timeout=1&health_check_interval=30&protocol=3", "?"),
    ("?decode_responses=True&client_class=django_redis.client.DefaultClient&max_connections=9", "?"),
    ("?require_full_coverage=False&read_from_replicas=True&max_entries=300&cull_frequency=3", "?"),
    ("rediscache://h:6379/1?password=s3cret", "redis://:s3cret@h/1"),
    ("rediss://h/1?username=u&password=s3cret", "rediss://u:s3cret@h/1"),
    ("?ssl_cert_reqs=CERT_REQUIRED&ssl_check_hostname=True&ssl_min_version=771", "?"),
    ("?ssl_cert_reqs=required&ssl_ca_certs=%2Fa&ssl_certfile=b&ssl_keyfile=c", "?ca=/a&cert=b&key=c"),
    ("?ssl_cert_reqs=CERT_NONE&ssl_check_hostname=false", "?ssl_cert_reqs=none"),
    ("redis://:s3cret@h/1?ssl=true", "?"),
    ("unix://u:s3cret@/run/r.sock?db=2", "redis+unix:///run/r.sock?db=2&user=u&password=s3cret"),
    ("redis+socket:///run/r.sock?virtual_host=2", "redis+unix:///run/r.sock?db=2"),
    // Rails
    ("?read_timeout=1&write_timeout=1&reconnect_attempts=2&connect_timeout=0.5", "?connect_timeout=500ms"),
    // Symfony and Laravel
    ("rediss://h?auth=s3cret&dbindex=1&timeout=2.5&lazy=1&persistent=1&redis_cluster=0", "?timeout=2500ms"),
    ("?ssl[cafile]=a&ssl%5Bverify_peer%5D=1&timeout=0", "?ca=a"),
    ("?ssl[verify_peer]=0&ssl[verify_peer_name]=0", "?ssl_cert_reqs=none"),
    ("redis://:s3cret@/run/r.sock/13", "redis+unix:///run/r.sock?db=13&password=s3cret"),
    ("?cluster=0&cluster_command_timeout=5", "?"),
    ("tcp://h:6379?database=2", "redis://h/2"),
    ("tls://:s3cret@h?database=1", "?"),
    // ioredis
    ("?family=0&lazyConnect=true&maxRetriesPerRequest=3&connectTimeout=10000&tls=true", "?"),
    ("?keyPrefix=app:", "?prefix=app:"),
    ("?blockingTimeoutGrace=100&replyMapping=legacy&maintNotifications=auto&role=master", "?"),
    // go-redis
    ("?dial_timeout=3&read_timeout=6s&min_idle_conns=2&conn_max_idle_time=-1&skip_verify=false", "?"),
    ("?read_only=true&route_by_latency=true&replica_only=false&tls_verify_node_host=false", "?"),
    // redis-rs
    ("rediss://:s3cret@h/1/?protocol=resp3#insecure", "?ssl_cert_reqs=none"),
    ("redis+unix:///r.sock?user=u&pass=s3cret", "redis+unix:///r.sock?user=u&password=s3cret"),
];
const REDIS: &str = "rediss://:s3cret@h/1";

/// A URL, and a part of its error.
const POSTGRES_REFUSALS: &[(&str, &str)] = &[
    ("?serverVersoin=16", "unknown parameter serverVersoin"),
    ("?ssl_mode=require", "unknown parameter ssl_mode"),
    ("?database=other", "dbname appears twice"),
    ("?prefix=app_", "lock_schema"),
    ("?adapter=mysql2", "adapter=mysql2"),
    ("?readOnly=true", "readOnly=true"),
    ("?replication=database", "replication=database"),
    ("?sslcertmode=require", "sslcertmode must be"),
    ("?sslfactory=org.postgresql.ssl.NonValidatingFactory", "sslmode=require"),
    ("?oauth_client_secret=s3cret", "oauth_client_secret is not supported"),
    ("?options[a%20b]=c", "unknown parameter"),
    ("?pool_size=1;ssl-mode=require", "separate them with &"),
    ("?charset=utf8;options[role]=g", "separate them with &"),
    ("?require_auth=md5,!none", "require_auth"),
    ("?ssl_min_protocol_version=TLSv1.3&ssl_max_protocol_version=TLSv1.2", "no TLS version"),
    ("?shedlock=t&schema=a&currentSchema=b", "two different search paths"),
    ("prisma+postgres://h/?api_key=s3cret", "direct URL"),
];

const REDIS_REFUSALS: &[(&str, &str)] = &[
    ("?famly=0", "unknown parameter famly"),
    ("?db=2", "two different databases"),
    ("redis://h/3?dial_timeout=3&db=1", "go-redis and redis-py use the parameter"),
    ("?db=1&database=2", "appears twice"),
    ("?password=other", "two different passwords"),
    ("rediss://h?password=a&s3cret", "%26"),
    ("redis://h?db=1?pass=s3cret", "separate them with &"),
    ("?protocol=3;ssl_ca_certs=a", "separate them with &"),
    ("?protocol=4", "protocol=4"),
    ("?family=5", "family must be"),
    ("?timeout=5000", "unit"),
    ("?ssl_cert_reqs=CERT_REQURED", "ssl_cert_reqs must be"),
    ("?ssl_cert_reqs=none&ca=a", "turns verification off"),
    ("?ssl_check_hostname=false", "needs ca=FILE"),
    ("?ssl=false", "conflicts"),
    ("redis://h?ssl_cert_reqs=required", "rediss://"),
    ("redis://h#insecure", "use rediss://"),
    ("redis://h#other", "%23"),
    ("?ssl_password=s3cret", "unencrypted"),
    ("?ssl_validate_ocsp=true", "ssl_validate_ocsp=true"),
    ("?key_prefix=app", "prefix="),
    ("?redis_cluster=1", "redis+cluster://"),
    ("redis:?host[a:26379]&host[b:26379]&redis_sentinel=main", "redis+sentinel://"),
    ("sentinel://:s3cret@a:26379;sentinel://b:26379", "redis+sentinel://"),
    ("?version=2", "prefix="),
    ("?cluster_relay_context[stream][verify_peer]=0", "ca=FILE"),
    ("?sentinelPassword=s3cret", "sentinel_password"),
    ("?role=slave", "locks need to write"),
    ("?enableTLSForSentinelMode=true", "rediss+sentinel://"),
    ("?skip_verify=true", "ssl_cert_reqs=none"),
    ("?tls_verify_node_host=true", "fingerprint"),
    ("?addr=b:6379&addr=c:6379", "redis+cluster://"),
    ("?master_name=main&addr=b:26379", "redis+sentinel://"),
    ("?replica_only=true", "locks need to write"),
    ("?auth_empty_password=true", "any password"),
    ("?sentinel_auth_empty_password=true", "any password"),
];

/// The parameters of `ParseURL`, `ParseClusterURL` and `ParseFailoverURL` in go-redis 9.24.1 that only tune it.
const GO_REDIS_TUNING: &str = "client_name max_retries min_retry_backoff max_retry_backoff dial_timeout \
    dialer_retries dialer_retry_timeout read_timeout write_timeout context_timeout_enabled read_buffer_size \
    write_buffer_size disable_identity identity_suffix disableIdentity identitySuffix unstable_resp3 pool_fifo \
    pool_size pool_timeout min_idle_conns max_idle_conns max_active_conns max_concurrent_dials pipeline_pool_size \
    pipeline_min_idle_conns pipeline_read_buffer_size pipeline_write_buffer_size conn_max_idle_time idle_timeout \
    conn_max_lifetime max_conn_age conn_max_lifetime_jitter conn_max_lifetime_reap_interval max_redirects \
    read_only route_by_latency route_by_latency_tolerance route_randomly failing_timeout_seconds \
    use_disconnected_replicas idle_check_frequency";

fn complete(url: &str, base: &str) -> String {
    if url.starts_with('?') { format!("{base}{url}") } else { url.to_owned() }
}

fn assert_same_meaning(forms: &[(&str, &str)], base: &str, parse: fn(&str) -> Result<String>) {
    let meaning = |url| {
        let url = complete(url, base);
        let text = Connector::new(&url).location().and_then(|at| Ok(format!("{at} {}", parse(&url)?)));
        text.map_err(|error| error.to_string())
    };
    let wrong = forms.iter().filter_map(|(theirs, ours)| match (meaning(theirs), meaning(ours)) {
        (Ok(one), Ok(other)) if one == other && !one.contains("s3cret") => None,
        both => Some(format!("{theirs}: {both:?}")),
    });
    let wrong: Vec<_> = wrong.collect();
    assert!(wrong.is_empty(), "{} of {}: {wrong:#?}", wrong.len(), forms.len());
}

#[test]
fn database_urls_mean_what_their_frameworks_mean() {
    assert_same_meaning(POSTGRES_FORMS, POSTGRES, |url| Ok(format!("{:?}", PostgresConfig::from_url(url)?)));
}

#[test]
fn redis_urls_mean_what_their_frameworks_mean() {
    assert_same_meaning(REDIS_FORMS, REDIS, |url| Ok(format!("{:?}", RedisConfig::from_url(url)?)));
}

#[test]
fn tuning_parameters_of_go_redis_are_ignored() {
    for base in [REDIS, "redis+cluster://a,b", "redis+sentinel://a,b/main", "unix:///run/r.sock"] {
        let location = |url: &str| Connector::new(url).location().unwrap();
        for name in GO_REDIS_TUNING.split(' ') {
            assert_eq!(location(&format!("{base}?{name}=1")), location(base), "{name}");
        }
    }
}

#[test]
fn what_cannot_be_honoured_is_refused_with_advice() {
    for (refusals, base) in [(POSTGRES_REFUSALS, POSTGRES), (REDIS_REFUSALS, REDIS)] {
        for (url, part) in refusals {
            let error = Connector::new(complete(url, base)).location().expect_err(url);
            let text = format!("{error} {error:?}");
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(text.contains(part) && !text.contains("s3cret"), "{url}: {text}");
        }
    }
}

/// The error of connecting, or nothing.
fn failure(url: &str) -> String {
    block_on(leasehold::connect(url)).err().map_or_default(|error| error.to_string())
}

#[track_caller]
fn assert_outcomes(url: &str, outcomes: &[(&str, &str)]) {
    for (parameters, part) in outcomes {
        let failure = failure(&format!("{url}?timeout=20s&{parameters}"));
        assert!(failure.contains(part) && failure.is_empty() == part.is_empty(), "{parameters}: {failure}");
    }
}

#[test]
fn redis_honours_other_clients_words_for_database_login_and_tls() {
    let server = RedisServer::builder()
        .tls()
        .args(["--bind", "127.0.0.1", "127.0.0.2", "--tls-protocols", "TLSv1.2"])
        .user("app on >s3cret ~* &* +@all")
        .start();
    let url = format!("{}?db=3&username=app&password=s3cret&keyPrefix=p:", server.url());
    let _guard = block_on(async { leasehold::connect(&url).await?.mutex("a").lock().await }).unwrap();
    let mut client = server.connect();
    client.call(&["SELECT", "3"]).unwrap();
    assert_eq!(client.call(&["EXISTS", "p:a"]).unwrap().to_string(), "1");
    assert!(server.cli(&["CLIENT", "LIST"]).contains("user=app"));

    let ca = format!("ssl_ca_certs={}", server.ca_certificate().display());
    let outcomes = [
        ("ssl_cert_reqs=CERT_REQUIRED", "unknown certificate authority"),
        ("ssl_cert_reqs=CERT_NONE&family=4", ""),
        ("ssl_cert_reqs=CERT_NONE&family=6", "no address"),
        ("ssl_cert_reqs=CERT_NONE&ssl_min_version=772", "TLS"),
        (&format!("{ca}&ssl_cert_reqs=optional"), "for another host"),
        (&format!("{ca}&ssl_check_hostname=false"), ""),
    ];
    assert_outcomes(&format!("rediss://127.0.0.2:{}", server.tls_port()), &outcomes);
}

#[test]
fn postgres_honours_required_login_methods_and_tls_versions() {
    let server = PostgresServer::builder()
        .tls()
        .setting("ssl_max_protocol_version", "TLSv1.2")
        .hba("host all scram 127.0.0.1/32 scram-sha-256")
        .hba("host all clear 127.0.0.1/32 password")
        .start();
    server.sql(
        "CREATE ROLE scram LOGIN SUPERUSER PASSWORD 'p'; CREATE ROLE clear LOGIN SUPERUSER PASSWORD 'p'",
    );
    let outcomes = [
        ("user=scram&password=p&require_auth=scram-sha-256", ""),
        ("user=scram&password=p&require_auth=!password,!none", ""),
        ("user=scram&password=p&require_auth=md5,gss", "login method scram-sha-256"),
        ("user=clear&password=p&require_auth=scram-sha-256", "login method password"),
        ("user=clear&password=p&require_auth=!password", "login method password"),
        ("user=tester&require_auth=scram-sha-256", "login method none"),
        ("user=tester&require_auth=none", ""),
        ("user=tester&sslmode=require&ssl_max_protocol_version=TLSv1.2&sslsni=0", ""),
        ("user=tester&sslmode=require&ssl_min_protocol_version=TLSv1.3", "TLS"),
    ];
    assert_outcomes(&server.url_as(""), &outcomes);
}

#[test]
fn role_in_any_spelling_owns_the_schema() {
    let server = PostgresServer::start();
    server.sql(
        "CREATE ROLE locks; CREATE ROLE app LOGIN IN ROLE locks; GRANT CREATE ON DATABASE postgres TO locks",
    );
    let spellings = ["options=-c%20role%3Dlocks", "options[role]=locks", "assume_role=locks"];
    for (number, spelling) in spellings.iter().enumerate() {
        assert_outcomes(&server.url_as("app"), &[(&format!("lock_schema=s{number}&{spelling}"), "")]);
        let owner = format!("SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 's{number}'");
        assert_eq!(server.sql(&owner), "locks");
    }
}
