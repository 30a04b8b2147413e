//! Rebuilds the crate when a file is added to the embedded catalog.

fn main() {
    println!("cargo::rerun-if-changed=../../blueprints/catalog");
}
