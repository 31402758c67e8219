//! Checks the minimum Rust version, features and published packages.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use toml::de::DeValue;

use crate::repo::{read, root};

/// Runs Cargo with space-separated arguments and returns its output.
fn cargo(arguments: &str) -> String {
    let output = Command::new(env!("CARGO")).args(arguments.split(' ')).current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Parses `1.89` or `1.89.0` as (1, 89), ignoring what follows.
fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn msrv() -> (u32, u32) {
    version(env!("CARGO_PKG_RUST_VERSION")).expect("the manifest states rust-version")
}

/// The Rust versions mentioned in a text: `Rust 1.89`, `rust-1.89` or `msrv = "1.89"`.
fn mentioned_versions(text: &str) -> Vec<(u32, u32)> {
    let text = text.to_lowercase().replace("%20", " ");
    let mentions = ["rust 1.", "rust-1.", "msrv = \"1."];
    let found = mentions.iter().flat_map(|mention| {
        text.match_indices(mention).map(|(at, mention)| version(&text[at + mention.len() - "1.".len()..]))
    });
    found.flatten().collect()
}

#[test]
fn minimum_rust_version_is_consistent() {
    for file in ["README.md", "CONTRIBUTING.md"] {
        let mentioned_versions = mentioned_versions(&read(file));
        assert!(
            !mentioned_versions.is_empty(),
            "{file} does not say which Rust is needed, as in: Rust 1.89 or later"
        );
        assert!(
            mentioned_versions.iter().all(|version| *version == msrv()),
            "{file} names {mentioned_versions:?}, the manifest {:?}",
            msrv()
        );
    }
    // Clippy takes it from the manifest unless its own file says otherwise.
    assert!(mentioned_versions(&read("clippy.toml")).iter().all(|version| *version == msrv()));
}

/// Every package of the workspace and of its dependencies, as `cargo metadata` describes it.
fn packages() -> Vec<serde_json::Value> {
    let json = cargo("metadata --format-version 1 --locked --all-features");
    let mut metadata: serde_json::Value = serde_json::from_str(&json).unwrap();
    let serde_json::Value::Array(packages) = metadata["packages"].take() else { panic!("no packages") };
    assert!(packages.len() > 20);
    packages
}

#[test]
fn dependencies_support_the_minimum_rust_version() {
    for package in packages() {
        let (name, needs) = (&package["name"], package["rust_version"].as_str().and_then(version));
        assert!(needs <= Some(msrv()), "{name} needs Rust {needs:?}, the manifest states {:?}", msrv());
        let ours = package["source"].is_null();
        assert!(!ours || needs == Some(msrv()), "{name} states {needs:?} and not that of the workspace");
    }
}

/// Older versions compile, and fail only under load or with the application's features.
#[test]
fn faulty_versions_of_dependencies_are_excluded() {
    let library = packages().into_iter().find(|package| package["name"] == "leasehold").unwrap();
    for (name, fixed) in [("h2", [0, 4, 19]), ("redis", [1, 8, 2])] {
        let dependency = library["dependencies"].as_array().unwrap().iter().find(|it| it["name"] == name);
        let oldest = dependency.unwrap()["req"].as_str().unwrap().trim_start_matches('^');
        assert!(oldest.split('.').map(|number| number.parse::<u32>().unwrap()).ge(fixed), "{name} {oldest}");
    }
}

#[test]
fn published_packages_are_complete() {
    let all = packages();
    let published =
        |package: &&serde_json::Value| package["source"].is_null() && package["publish"].is_null();
    let names: BTreeSet<&str> =
        all.iter().filter(published).map(|package| package["name"].as_str().unwrap()).collect();
    assert_eq!(names, BTreeSet::from(["leasehold", "leasehold-cli", "leasehold-macros"]));
    for package in all.iter().filter(published) {
        let name = package["name"].as_str().unwrap();
        assert_eq!(
            package["metadata"]["docs"]["rs"]["all-features"], true,
            "{name}: docs.rs would leave stores out"
        );
        let files = cargo(&format!("package --list --allow-dirty --locked --offline --package {name}"));
        for file in ["LICENSE-APACHE", "LICENSE-MIT", "README.md"] {
            assert!(files.lines().any(|line| line == file), "{name} has no {file}");
        }
        assert!(!files.contains("tests/"), "{name} has tests that cannot run elsewhere");
        // The other pages link to the manual, which no crate has.
        let pages: Vec<_> = files.lines().filter(|file| file.rsplit('.').next() == Some("md")).collect();
        let contract = (name == "leasehold").then_some("src/store/contract.md");
        assert_eq!(pages, ["README.md"].into_iter().chain(contract).collect::<Vec<_>>(), "{name}");
    }
}

/// Each package with its features, as a command with these options resolves them in the root of the checkout.
fn features(options: &str) -> BTreeSet<String> {
    let tree = cargo(&format!("tree --locked {options}--prefix none --format {{p}}|{{f}}"));
    let is_built = |line: &&str| !line.starts_with("leasehold-bench") && !line.starts_with("leasehold-model");
    tree.lines().filter(is_built).map(|line| line.trim_end_matches(" (*)").into()).collect()
}

/// Otherwise `scripts/run-tests`, which enables all features, would compile everything again.
#[test]
fn plain_cargo_test_builds_with_all_features() {
    let (plain, all) = (features(""), features("--workspace --all-features "));
    assert_eq!(plain.symmetric_difference(&all).collect::<Vec<_>>(), [""; 0]);
}

/// A feature that only a dev-dependency enables would make Cargo compile that package twice, and all that use it.
#[test]
fn cargo_test_reuses_the_build_of_cargo_run() {
    let (run, test) = (features("--edges no-dev "), features(""));
    assert_eq!(run.difference(&test).collect::<Vec<_>>(), [""; 0], "the tests add features to these");
    let manifest = read("Cargo.toml") + &read(".cargo/config.toml");
    assert!(!manifest.contains("[profile.test"), "the tests must use the profile `dev` as it is");
}

/// The packages that these features of the library build, each with its own features.
fn built_with(selected: &str) -> BTreeMap<String, String> {
    let tree = cargo(&format!(
        "tree --locked --offline --package leasehold --edges normal,build --prefix none \
         --no-default-features --features {selected} --format {{p}}|{{f}}"
    ));
    let packages = tree.lines().filter_map(|line| Some((line.split(' ').next()?, line.rsplit_once('|')?.1)));
    packages.map(|(name, features)| (name.into(), features.trim_end_matches(" (*)").into())).collect()
}

#[test]
fn features_select_tls_and_its_provider() {
    for selected in ["redis-plain,sqlite", "etcd-plain", "postgres-plain", "redis-plain,etcd-plain"] {
        let built = built_with(selected);
        for name in ["rustls", "aws-lc-sys", "ring"] {
            assert!(!built.contains_key(name), "{selected} builds {name}");
        }
    }
    for store in ["redis", "postgres", "etcd", "consul", "kubernetes"] {
        let selected = format!("{store}-plain,tls-ring");
        let built = built_with(&selected);
        let provider: Vec<_> = built["rustls"].split(',').collect();
        // With a single provider built in, an application need not choose one for its process.
        assert!(provider.contains(&"ring") && !provider.contains(&"aws_lc_rs"), "{selected}: {provider:?}");
        assert!(built.contains_key("ring") && !built.contains_key("aws-lc-sys"), "{selected}");
    }
    for selected in ["redis", "postgres", "etcd", "consul", "kubernetes"] {
        let built = built_with(selected);
        assert!(built.contains_key("aws-lc-sys") && !built.contains_key("ring"), "{selected}");
        // The application's own HTTP clients may rely on this provider.
        assert!(built.get("reqwest").is_none_or(|it| it.split(',').any(|it| it == "rustls")), "{selected}");
    }
}

/// A second provider makes `ClientConfig::builder()` panic in the application's other clients.
#[test]
fn guide_adds_no_crypto_provider() {
    let guide = read("docs/guides/rust.md");
    let entry = guide.lines().find_map(|line| line.strip_prefix("leasehold = ")).unwrap();
    let entry = DeValue::parse(entry).unwrap().into_inner();
    assert_eq!(entry["default-features"].get_ref().as_bool(), Some(false));
    let features = entry["features"].get_ref().as_array().unwrap().iter();
    let built = built_with(&features.map(|it| it.get_ref().as_str().unwrap()).collect::<Vec<_>>().join(","));
    assert!(built.contains_key("redis") && !built.contains_key("aws-lc-sys") && !built.contains_key("ring"));
}

/// Other tests give the guide's line to Cargo.
#[test]
fn readme_has_the_dependency_line_of_the_guide() {
    let [readme, guide] = ["README.md", "docs/guides/rust.md"]
        .map(|page| read(page).lines().find(|line| line.starts_with("leasehold = ")).unwrap().to_owned());
    assert_eq!(readme, guide);
    assert!(read("crates/leasehold/src/lib.rs").contains(&format!("\n//! {guide}\n")));
}

#[test]
fn rust_versions_are_parsed() {
    let mut found = mentioned_versions("needs Rust 1.89 or later; badge/rust-1.88%2B; msrv = \"1.7\"");
    found.sort_unstable();
    assert_eq!(found, [(1, 7), (1, 88), (1, 89)]);
    assert_eq!(mentioned_versions("nothing of rust"), []);
    assert_eq!(version("1.89.0"), Some((1, 89)));
}
