//! Tests the providers `libvirt` and `metal` against a real libvirtd, sushy-tools and virtualbmc.
//!
//! Each test has its own testbed. No guest boots: `tests/emulators/vm/firmware.py` stands in for the servers, and `tests/suites/vm/mod.rs`
//! covers real boots.

mod libvirt;
mod metal;
mod site;
