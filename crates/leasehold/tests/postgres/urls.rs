//! The URLs of hosting services and other clients. Nothing here connects.

use leasehold::stores::postgres::PostgresConfig;
use leasehold::{Connector, ErrorKind};

/// The URL, its location, and parts of the parsed configuration.
const ACCEPTED: &[(&str, &str, &[&str])] = &[
    // libpq
    ("POSTGRESQL://app:s3cret@DB", "db:5432/app", &["Optional", "verify: Nothing"]),
    ("postgres://a:1,[0::1]:2,c/d?target_session_attrs=primary", "[::1]:2,a:1,c:5432/d", &[]),
    ("postgres://?host=a,::1&port=1,2&dbname=d&password=s3cret", "[::1]:2,a:1/d", &["(secret)"]),
    ("postgres://%2Frun%2FPg/d", "%2Frun%2FPg:5432/d", &[]),
    ("postgres://:7/d?host=/run/Pg/", "%2Frun%2FPg:7/d", &[]),
    (
        "postgres://h/d?hostaddr=192.0.2.1&connect_timeout=9",
        "h:5432/d?hostaddr=192.0.2.1",
        &["192.0.2.1", "connect_timeout: Some(9s)"],
    ),
    ("postgres://h/d?sslrootcert=system&sslmode=require", "h:5432/d", &["ca: None", "verify: Full"]),
    ("postgres://h/d?application_name=a+b&keepalives=1", "h:5432/d", &["a+b"]),
    ("postgres://h/d?lock_schema=l&shedlock=App.ShedLock", "h:5432/d?lock_schema=l", &["app.shedlock"]),
    ("postgres://b,a,B:5432/d", "a:5432,b:5432/d", &["[Host { name: \"b\""]),
    (
        "postgres://b,a/d?lock_schema=l&hostaddr=::1,::2",
        "a:5432,b:5432/d?hostaddr=::2,::1&lock_schema=l",
        &[],
    ),
    ("postgres:///d?hostaddr=192.0.2.1", "192.0.2.1:5432/d", &[]),
    ("postgres:///d?host=//run/.//Pg/.", "%2Frun%2FPg:5432/d", &[]),
    (
        "postgres://h/d?user=a:b&application_name=a;b=c&password=s3cret%3Bport=1",
        "h:5432/d",
        &["a:b", "a;b=c"],
    ),
    // Heroku, Supabase, Neon, RDS and Cloud SQL
    ("postgres://u:s3cret@h:5432/d?sslmode=no-verify", "h:5432/d", &["Required", "verify: Nothing"]),
    (
        "postgres://postgres.ref:s3cret@h:6543/d?sslmode=require&supa=base-pooler.x",
        "h:6543/d",
        &["postgres.ref"],
    ),
    (
        "postgresql://u:s3cret@h/d?sslmode=require&channel_binding=require&options=endpoint%3Dep-1",
        "h:5432/d",
        &["channel_binding: Require", "endpoint=ep-1"],
    ),
    ("postgres://u@h/d?sslmode=verify-full&sslrootcert=rds.pem", "h:5432/d", &["rds.pem", "verify: Full"]),
    ("postgres://u:s3cret@localhost/d?host=/cloudsql/p:r:i", "%2Fcloudsql%2Fp%3Ar%3Ai:5432/d", &[]),
    // Prisma
    ("postgresql://h/d?schema=public&pgbouncer=true&connection_limit=1", "h:5432/d", &[]),
    ("postgresql://h/d?sslmode=require&sslaccept=strict", "h:5432/d", &["verify: Full"]),
    // SQLAlchemy
    ("postgresql+psycopg2://u:s3cret@/d?host=a:1&host=b:2&options=-c+a%3Db", "a:1,b:2/d", &["-c a=b"]),
    ("postgresql+asyncpg://h/d?ssl=require", "h:5432/d", &["Required"]),
    ("postgresql+pg8000://u@/d?unix_sock=/p:r/.s.PGSQL.7", "%2Fp%3Ar:7/d", &[]),
    // golang-migrate
    (
        "postgres://h/d?x-migrations-table=%22a%22.%22b%22&x-multi-statement=true&sslmode=require",
        "h:5432/d",
        &["Required"],
    ),
    // JDBC
    ("jdbc:postgresql://h/d?user=u@h&password=s3cret&ssl=true", "h:5432/d", &["u@h", "verify: Full"]),
    ("postgres://h/d?currentSchema=&search_path=a,,b", "h:5432/d", &[]),
    (
        "jdbc:postgresql://h/d?user=u&shedlock=t&currentSchema=App,+%22B,%22%22c%22,$user",
        "h:5432/d",
        &[r#"["app", "B,\"c", "$user"]"#],
    ),
    ("jdbc:postgresql://a,b/d?targetServerType=primary&currentSchema=s", "a:5432,b:5432/d", &[]),
];

const REJECTED: &[(&str, &str)] = &[
    ("host=h dbname=d password=s3cret", "keyword=value"),
    ("postgres:5432", "did you mean postgres://postgres:5432?"),
    ("jdbc:postgresql:d", "no ://"),
    ("postgres+ssl://h/d", "selected by sslmode"),
    ("postgres://h", "no database"),
    ("postgres://u:s3cret/d", "the port"),
    ("postgres://u:1/s3cret@h", "%2F"),
    ("postgres://a,,b/d", "a host is not"),
    ("postgres://h/d&password=s3cret", "is the ? missing"),
    ("?user=u;password=s3cret", "separate them with &"),
    ("?schema=public?sslmode=require", "separate them with &"),
    ("?schema=public;lock_schema=x;sslmode=require", "separate them with &"),
    ("?schema=public;channelBinding=require", "separate them with &"),
    ("?password=s3cret;sslmode=require", "separate them with &"),
    ("postgres://h/d%3Fpassword%3Ds3cret", "dbname contains a password"),
    ("?user=u%26password%3Ds3cret", "user contains a password"),
    ("postgres://postgres%3As3cret@h/d", "a plain : before the password"),
    ("?password=a&s3cret", "%26"),
    ("?password:s3cret", "unknown parameter"),
    ("?pasword=s3cret", "unknown parameter pasword"),
    ("?password=s3cret&password_file=f", "both a password"),
    ("?dbname=e", "dbname appears twice"),
    ("?port=1,2", "one entry for each host"),
    ("?hostaddr=h", "not an IP address"),
    ("?user=a%00b", "zero byte"),
    ("?xmigrations=t", "unknown parameter xmigrations"),
    ("?x-migrations-table=t;sslmode=require", "separate them with &"),
    ("?sslMode=require", "unknown parameter sslMode"),
    ("?sslmode=required", "sslmode must be one of"),
    ("?sslmode=", "has no value"),
    ("?sslmode=verify-ca", "needs sslrootcert"),
    ("?sslmode=disable&ca=f", "needs TLS"),
    ("?sslmode=prefer&ssl=true", "conflicts"),
    ("?sslcert=f", "belongs in sslrootcert"),
    ("?sslpassword=s3cret", "unencrypted PEM"),
    ("?gssencmode=require", "gssencmode must be"),
    ("?cloudSqlInstance=p:r:i", "Auth Proxy"),
    ("?target_session_attrs=standby", "need the primary"),
    ("?timeout=2", "not a duration"),
    ("?connect_timeout=soon", "number of seconds"),
    ("?shedlock=t&currentSchema=a&search_path=b", "two different search paths"),
    ("?shedlock=t&currentSchema=a,,b", "shedlock=SCHEMA.TABLE"),
    ("?shedlock=t&currentSchema=%22a", "not a list of schemas"),
    ("?lock_schema=Locks", "lock_schema takes"),
    ("?lock_schema=a%22b", "lock_schema takes"),
    ("?shedlock=a.b.c", "shedlock takes"),
];

#[test]
fn urls_of_other_clients_are_understood() {
    for (url, location, parts) in ACCEPTED {
        assert_eq!(*Connector::new(*url).location().expect(url), format!("postgres://{location}"));
        let config = format!("{:?}", PostgresConfig::from_url(url).unwrap());
        assert!(
            parts.iter().all(|part| config.contains(part)) && !config.contains("s3cret"),
            "{url}: {config}"
        );
    }
}

#[test]
fn mistakes_are_named_without_the_password() {
    for (url, part) in REJECTED {
        let base = if url.starts_with('?') { "postgres://h/d" } else { "" };
        let error = Connector::new(format!("{base}{url}")).location().expect_err(url);
        assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
        assert!(error.to_string().contains(part) && !error.to_string().contains("s3cret"), "{url}: {error}");
    }
}

#[test]
fn every_spelling_has_one_location_that_parses_to_itself() {
    let alphabet: Vec<char> = "aZ1:?#[]@$&'+;=% \"é".chars().collect();
    for seed in 0..500 {
        let mut random = fastrand::Rng::with_seed(seed);
        let [database, directory, password] = [(); 3].map(|()| {
            let text: String = (0..random.usize(1..9)).map(|_| random.choice(&alphabet).unwrap()).collect();
            url::form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
        });
        let port = random.u16(1..);
        let location = format!("postgres://%2F{directory}:{port},b:{port}/{database}");
        for url in [
            location.clone(),
            location.replace("://", &format!("ql://u:{password}@")),
            format!(
                "jdbc:postgresql://?host=/{directory},B&port={port}&dbname={database}&password={password}"
            ),
        ] {
            assert_eq!(*Connector::new(&url).location().expect(&url), location, "seed {seed}");
        }
    }
}

#[test]
fn schema_of_a_ring_asks_for_one_node() {
    let error = Connector::new("ring:?node=postgres://a/d&node=postgres://b/d").schema_sql().unwrap_err();
    assert!(error.to_string().contains("one postgres:// node"), "{error}");
}
