//! What only PostgreSQL has: `schema`, and libpq's environment variables.

use leasehold_chaos::postgres::PostgresServer;

use crate::common::{TestEnv, text};

#[test]
#[ignore = "needs postgres"]
fn printed_schema_serves_a_role_that_cannot_create_it() {
    let mut server = PostgresServer::start();
    let env = TestEnv::with_store(format!("{}?lock_schema=locks", server.url_as("app")));
    server.sql("CREATE ROLE app LOGIN");
    assert!(env.expect("$L run x -- true", 125, "").contains("leasehold schema"));
    let sql = env.exits(0, ["schema"]).stdout;
    server.sql(text(&sql));
    for grant in text(&sql).lines().filter_map(|line| line.strip_prefix("--   GRANT")) {
        server.sql(&format!("GRANT{}", grant.replace("the_role", "app")));
    }
    env.expect("$L run x -- echo ran", 0, "ran\n");
    server.stop();
    assert_eq!(env.exits(0, ["schema"]).stdout, sql);
}

#[test]
fn schema_needs_no_store_but_rejects_another_kind() {
    let env = TestEnv::new();
    let script =
        "unset LEASEHOLD_STORE; $L --local-store deny schema | grep -c 'CREATE SCHEMA \"leasehold\"'";
    env.expect(script, 0, "1\n");
    assert!(env.expect("$L schema", 64, "").contains("only a postgres:// store"));
}

#[test]
fn schema_of_another_store_says_how_to_print_the_fence() {
    let (env, command) = (TestEnv::new(), "--store postgres://HOST/DB schema");
    let nodes = "node=redis://127.0.0.1:1&node=redis://127.0.0.1:2&node=redis://127.0.0.1:3";
    for store in ["redis://127.0.0.1:1", &format!("quorum:?{nodes}")] {
        let error = env.expect(&format!("$L --store '{store}' schema"), 64, "");
        assert!(error.contains(command), "{error}");
    }
    assert!(crate::manual::book::read("docs/concepts/fencing.md").contains(command));
    env.expect(&format!("$L {command} | grep -q raise_fence"), 0, "");
}

#[test]
#[ignore = "needs postgres"]
fn login_and_tls_default_to_the_environment() {
    let server = PostgresServer::builder().hba("host all all 127.0.0.1/32 password").start();
    server.sql("CREATE ROLE app LOGIN SUPERUSER PASSWORD 's3cret'");
    let env = TestEnv::with_store(server.url_as(""));
    for (variables, code, part) in [
        ("", 0, ""),
        ("PGHOST=$PWD PGDATABASE=other", 0, ""),
        ("PGUSER=other LEASEHOLD_POSTGRES_USERNAME=app", 0, ""),
        ("PGPASSWORD=wrong LEASEHOLD_POSTGRES_PASSWORD=$'s3cret\\r\\n'", 0, ""),
        ("PGPASSWORD=s3cret2", 125, "password authentication failed"),
        ("PGPASSWORD=", 125, "set LEASEHOLD_POSTGRES_PASSWORD"),
        ("PGSSLMODE=require", 125, "does not offer TLS"),
        ("PGCHANNELBINDING=require", 125, "does not offer TLS"),
        ("PGREQUIRESSL=1", 125, "does not offer TLS"),
        ("PGREQUIREAUTH=scram-sha-256", 125, "login method password"),
        ("PGREQUIREAUTH=scram", 64, "PGREQUIREAUTH lists"),
        ("PGGSSENCMODE=require", 0, "warning: PGGSSENCMODE is set"),
        ("PGSSLMAXPROTOCOLVERSION=TLSv1.1", 64, "PGSSLMAXPROTOCOLVERSION leaves no"),
        ("PGHOSTADDR=127.0.0.2", 64, "PGHOSTADDR is set"),
        ("PGSERVICE=s", 0, "warning: PGSERVICE is set"),
        ("PGOPTIONS='-c role=other'", 0, "warning: PGOPTIONS is set"),
        ("PGTARGETSESSIONATTRS=standby", 0, "warning: PGTARGETSESSIONATTRS is set"),
        ("PGSSLCERTMODE=require", 0, "warning: PGSSLCERTMODE is set"),
        ("PGMINPROTOCOLVERSION=3.2", 0, "warning: PGMINPROTOCOLVERSION is set"),
        ("PGREQUIREAUTH=password PGREQUIRESSL=0 PGGSSENCMODE=disable PGHOSTADDR=127.0.0.1", 0, ""),
        ("PGSSLCRL=f PGREQUIREPEER=u PGSSLMINPROTOCOLVERSION=TLSv1.3 PGOPTIONS='-c jit=off'", 0, ""),
        ("PGSSLROOTCERT=missing.pem", 64, "missing.pem cannot be read"),
    ] {
        let errors =
            env.expect(&format!("PGUSER=app PGPASSWORD=s3cret {variables} $L run x -- true"), code, "");
        assert!(errors.contains(part) && !errors.contains("s3cret"), "{variables}: {errors}");
        assert_eq!(errors.lines().count(), usize::from(!part.is_empty()), "{variables}: {errors}");
    }
}

#[test]
fn configured_url_is_validated_and_shown_without_its_password() {
    let env = TestEnv::with_store("postgres://app@?password=s3cret".into());
    for variable in ["PGHOST", "PGPORT", "PGDATABASE", "PGSERVICE", "PGHOSTADDR"] {
        let errors = env.expect(&format!("{variable}=1 $L config show"), 64, "");
        assert!(errors.contains(&format!("{variable} is set")), "{errors}");
    }
    let errors = env.expect("PGREQUIREPEER=u $L --store postgres:///db?host=$PWD run x -- true", 125, "");
    assert!(errors.contains("warning: PGREQUIREPEER is set"), "{errors}");
    let script = "unset LEASEHOLD_STORE; echo 'store = \"jdbc:postgresql://db:1/shop?password=s3cret\"' > c; \
                  chmod 644 c; $L --config c config show | grep -o 'postgres[^ ]*'";
    let errors = env.expect(script, 0, "postgres://db:1/shop\n");
    assert!(errors.contains("world-readable") && !errors.contains("s3cret"), "{errors}");
}

#[test]
#[ignore = "needs postgres"]
fn environment_does_not_weaken_a_url_that_names_an_authority() {
    let server = PostgresServer::builder().tls().start();
    let (url, ca) = (server.url(), server.ca_certificate());
    let url = format!("{url}?host=other.invalid&hostaddr=127.0.0.1&sslrootcert={}", ca.display());
    TestEnv::with_store(format!("{url}&sslmode=require")).expect("$L run x -- true", 0, "");
    let env = TestEnv::with_store(url);
    for mode in ["prefer", "require", "verify-ca"] {
        let errors = env.expect(&format!("PGSSLMODE={mode} $L run x -- true"), 125, "");
        assert!(errors.contains("certificate"), "{mode}: {errors}");
    }
}

/// Makes revocation lists of the server's CA in the working directory, and another CA.
const LISTS: &str = r#"
    printf '[ca]\ndefault_ca=d\n[d]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=1\n' >v1.cnf
    (cat v1.cnf; echo crlnumber=number) >v2.cnf; : >index; : >blank.crl; echo 01 >number
    ca() { openssl ca -cert "$CA" -keyfile "${CA%crt}key" "$@"; }
    ca -config v1.cnf -gencrl -out version-1.crl && ca -config v2.cnf -gencrl -out empty.crl &&
    ca -config v2.cnf -revoke "${CA%ca.crt}server.crt" && ca -config v2.cnf -gencrl -out revoked.crl &&
    mkdir hashed && cp revoked.crl hashed && openssl rehash hashed && cp "$CA" right.crt &&
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=other -keyout other.key -out other.crt"#;

#[test]
#[ignore = "needs postgres"]
fn server_is_verified_as_psql_verifies_it() {
    let server = PostgresServer::builder().tls().start();
    let (env, url) = (TestEnv::new(), server.url());
    env.expect(&format!("CA='{}'; {LISTS}", server.ca_certificate().display()), 0, "");
    for (root, list, variables, psql, code, part) in [
        ("right", "", "PGSSLMODE=verify-full", 0, 0, ""),
        ("right", "empty", "PGSSLMODE=verify-ca", 0, 0, ""),
        ("other", "", "PGSSLMODE=require", 2, 125, "~/.postgresql/root.crt must have"),
        ("other", "", "PGSSLMODE=prefer", 0, 0, ""),
        ("other", "", "PGSSLMODE=require PGSSLROOTCERT=right.crt", 0, 0, ""),
        ("right", "revoked", "PGSSLMODE=require", 2, 125, "is revoked"),
        ("right", "revoked", "PGSSLMODE=require PGSSLCRL=empty.crl", 0, 0, ""),
        ("right", "", "PGSSLMODE=verify-full PGSSLCRL=revoked.crl", 2, 125, "is revoked"),
        ("right", "", "PGSSLMODE=verify-ca PGSSLCRLDIR=hashed", 2, 125, "is revoked"),
        ("right", "", "PGSSLMODE=verify-ca PGSSLCRLDIR=missing", 2, 64, "openssl rehash"),
        ("right", "", "PGSSLMODE=require PGSSLCRL=missing", 0, 0, "missing or empty"),
        ("right", "", "PGSSLMODE=require PGSSLCRL=/dev/null", 0, 0, "missing or empty"),
        ("right", "blank", "PGSSLMODE=require", 0, 0, ""),
        ("right", "version-1", "PGSSLMODE=require", 0, 0, "not checked for revocation"),
        ("right", "", "PGSSLMODE=require PGSSLCRL=version-1.crl", 0, 64, "version 2"),
        ("", "", "PGSSLMODE=require PGSSLCRL=revoked.crl", 0, 0, ""),
    ] {
        let home = format!(
            "export HOME=$PWD {variables}; rm -rf .postgresql; mkdir .postgresql
             cp {root}.crt .postgresql/root.crt 2>&-; cp {list}.crl .postgresql/root.crl 2>&-"
        );
        env.expect(&format!("{home}; psql -X -c '' '{url}'"), psql, "");
        let errors = env.expect(&format!("{home}; $L --store '{url}' run x -- true"), code, "");
        assert!(errors.contains(part) && errors.is_empty() == part.is_empty(), "{variables}: {errors}");
    }
}

/// Makes lists of the server's CA that are valid in different years. Only `revoking` revokes the server.
const DATED_LISTS: &str = r#"
    printf '[ca]\ndefault_ca=d\n[d]\ndatabase=index\ndefault_md=sha256\ncrlnumber=number\n' >ca.cnf
    : >index; echo 01 >number
    ca() { openssl ca -config ca.cnf -cert "$CA" -keyfile "${CA%crt}key" "$@"; }
    list() { ca -gencrl -out "$1" -crl_lastupdate "$2"0101000000Z -crl_nextupdate "$3"0101000000Z; }
    list older 2001 2090 && list newer 2003 2090 && list expired 2004 2005 && list future 2080 2090 &&
    ca -revoke "${CA%ca.crt}server.crt" && list revoking 2002 2090"#;

#[test]
#[ignore = "needs postgres"]
fn newest_valid_revocation_list_counts_as_in_psql() {
    let server = PostgresServer::builder().tls().start();
    let (env, ca) = (TestEnv::new(), server.ca_certificate());
    let url = format!("{}?sslmode=verify-ca&sslrootcert={}", server.url(), ca.display());
    env.expect(&format!("CA='{}'; {DATED_LISTS}", ca.display()), 0, "");
    for (other, psql, code) in [("older", 2, 125), ("newer", 0, 0), ("expired", 2, 125), ("future", 2, 125)] {
        for [first, second] in [[other, "revoking"], ["revoking", other]] {
            let arrange = format!(
                "cat {first} {second} >both; mkdir -p hashed; hash=$(openssl crl -hash -noout -in {first})
                 cp {first} hashed/$hash.r0 && cp {second} hashed/$hash.r1"
            );
            env.expect(&arrange, 0, "");
            for lists in ["sslcrl=both", "sslcrldir=hashed"] {
                env.expect(&format!("psql -X -c '' '{url}&{lists}'"), psql, "");
                let errors = env.expect(&format!("$L --store '{url}&{lists}' run x -- true"), code, "");
                assert_eq!(errors.contains("is revoked"), code != 0, "{first}, {second}, {lists}: {errors}");
            }
        }
    }
}

#[test]
#[ignore = "needs postgres"]
fn server_certificate_that_is_marked_as_a_ca_is_explained() {
    let mut server = PostgresServer::builder().tls().start();
    let env = TestEnv::with_store(format!("{}?sslmode=require", server.url()));
    let ca = server.ca_certificate();
    let reissue = r#"
        openssl req -x509 -key "${CA%ca.crt}server.key" -subj /CN=localhost -CA "$CA" -CAkey "${CA%crt}key" \
            -addext basicConstraints=CA:TRUE -out marked.crt &&
        cat marked.crt >"${CA%ca.crt}server.crt" && mkdir .postgresql && cp "$CA" .postgresql/root.crt"#;
    env.expect(&format!("CA='{}'; {reissue}", ca.display()), 0, "");
    server.restart();

    let run = "HOME=$PWD $L run x -- true";
    let errors = env.expect(run, 125, "");
    assert!(errors.contains("CA:TRUE") && errors.contains("~/.postgresql/root.crt"), "{errors}");
    let errors = env.expect(&format!("PGSSLROOTCERT='{}' {run}", ca.display()), 125, "");
    assert!(errors.contains("CA:TRUE") && !errors.contains("root.crt"), "{errors}");
    env.expect(&format!("cat marked.crt >>.postgresql/root.crt; {run}"), 0, "");
}
