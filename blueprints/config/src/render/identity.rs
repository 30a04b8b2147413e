//! The fields that tell the nodes of one class apart.

/// The fields of the variable `node` that make up its identity, each with its placeholder. Unicode reserves these
/// noncharacters for a program's internal use.
pub(super) const IDENTITY: [(&str, char); 4] = [
    ("name", '\u{fdd0}'),
    ("registeredName", '\u{fdd1}'),
    ("address", '\u{fdd2}'),
    ("providerId", '\u{fdd3}'),
];

/// Whether `field` of the variable `node` differs between the nodes of a class.
pub(crate) fn is_identity(field: &str) -> bool {
    IDENTITY.iter().any(|(name, _)| *name == field)
}
