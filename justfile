# `just` lists the recipes. `just verify` is the first step of CI.

_list:
    @just --list --unsorted

# Lints, and the tests that need no server.
quick:
    scripts/test quick

# Formats, and fixes what clippy can fix.
fix:
    cargo clippy --workspace --all-targets --all-features --fix --allow-dirty --allow-staged
    cargo fmt --all

# All tests, or those with these parts in their names: `just test redis::waiting`.
test *NAMES:
    scripts/run-tests {{NAMES}}

# The tests on another Redis server (valkey-8, redis-8, valkey-9, or a path): `just test-on valkey-9 redis::waiting`.
test-on SERVER *NAMES:
    LEASEHOLD_TEST_REDIS_SERVER={{SERVER}} scripts/run-tests {{NAMES}}

# The store contract, on every store or on one: `just conformance redis`.
conformance STORE="":
    scripts/run-tests every_store::conformance::{{STORE}}

# The pages of docs/ as a book: target/book/index.html.
book:
    scripts/build-book

# Leasehold beside its peers, in all scenarios or some: `just bench free --only raw,leasehold`.
bench *ARGUMENTS:
    bench/compare {{ARGUMENTS}}

# The main suites, after installing what they need.
verify:
    bash .ci/run
