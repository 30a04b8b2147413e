//! Tests the provider protocol, the conformance suite, and the handling of faulty providers.

mod conformance;
mod example;
mod faults;
mod memory;
mod protocol;
