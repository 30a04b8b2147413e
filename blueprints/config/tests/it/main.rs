//! Integration tests of blueprint parsing and validation.

mod diagnostics;
mod limits;
mod schema;
mod templates;
