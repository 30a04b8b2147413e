//! The fields of the `https` section.

use crate::document::formats::StringFormat;
use crate::document::types::{Field, Presence, Record, Shape};

pub(super) const HTTPS_FIELD: Field = Field {
    key: "https",
    shape: Shape::Record(&HTTPS),
    presence: Presence::Optional("only hosts with a TLS Secret have a certificate"),
    description: "Gives each Ingress host a certificate by ACME, and redirects it to HTTPS. This accepts the CA's terms.",
    example: "{ email: ops@example.org }",
};

static HTTPS: Record = Record {
    title: "the `https` section",
    fields: &[
        Field {
            key: "email",
            shape: Shape::Text(StringFormat::Email),
            presence: Presence::Required,
            description: "The contact address of the account at the CA.",
            example: "ops@example.org",
        },
        Field {
            key: "server",
            shape: Shape::Text(StringFormat::Download),
            presence: Presence::Optional("the CA is Let's Encrypt"),
            description: "The URL of the CA's ACME directory. A change replaces all certificates.",
            example: "\"https://ca.example.org/acme/directory\"",
        },
        Field {
            key: "caFile",
            shape: Shape::Text(StringFormat::LocalPath),
            presence: Presence::Optional("only the masters' trust store verifies `server`"),
            description: "A PEM file with further CAs that may have issued the TLS certificate of `server`.",
            example: "./ca.pem",
        },
    ],
};
