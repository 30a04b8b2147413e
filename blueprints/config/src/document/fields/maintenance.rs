//! The fields of the `maintenance` section.

use crate::document::formats::StringFormat;
use crate::document::types::{Field, Presence, Record, Shape};

pub(super) const MAINTENANCE_FIELD: Field = Field {
    key: "maintenance",
    shape: Shape::Record(&WINDOW),
    presence: Presence::Optional("no node reboots by itself, and a pending reboot raises an alert"),
    description: "The window in which nodes reboot for their security updates, one at a time, and `watch` installs patch releases.",
    example: "{ schedule: \"0 4 * * SAT\" }",
};

pub(super) static WINDOW: Record = Record {
    title: "a maintenance window",
    fields: &[
        Field {
            key: "schedule",
            shape: Shape::Text(StringFormat::Schedule),
            presence: Presence::Required,
            description: "When the window opens, as a cron expression in UTC.",
            example: "\"0 4 * * SAT\"",
        },
        Field {
            key: "duration",
            shape: Shape::Text(StringFormat::Duration),
            presence: Presence::Default("4h"),
            description: "How long the window stays open. A reboot or an update that has begun may finish later.",
            example: "2h",
        },
    ],
};
