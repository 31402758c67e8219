//! Lets macOS link the extension without libpython, also in a build that maturin does not start.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    pyo3_build_config::add_extension_module_link_args();
}
