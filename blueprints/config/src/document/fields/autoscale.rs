//! The fields of a group's `autoscale` section.

use crate::document::formats::StringFormat;
use crate::document::types::{Field, Presence, Record, Shape};

pub(super) const AUTOSCALE_FIELD: Field = Field {
    key: "autoscale",
    shape: Shape::Record(&AUTOSCALE),
    presence: Presence::Optional("the group has `count` nodes"),
    description: "Lets `castrum watch` add nodes for pods that fit nowhere, and remove nodes that are not needed. Only for \
         agents without `count`, `machines`, `disks` or `ingress`.",
    example: "{ min: 1, max: 10 }",
};

static AUTOSCALE: Record = Record {
    title: "an `autoscale` section",
    fields: &[
        Field {
            key: "min",
            shape: Shape::Integer(0, 100_000),
            presence: Presence::Default("0"),
            description: "The smallest number of nodes.",
            example: "1",
        },
        Field {
            key: "max",
            shape: Shape::Integer(1, 100_000),
            presence: Presence::Required,
            description: "The largest number of nodes. It is divided evenly among the group's zones.",
            example: "10",
        },
        Field {
            key: "removeAfter",
            shape: Shape::Text(StringFormat::Duration),
            presence: Presence::Default("10m"),
            description: "How long a node must be less than half full, with room for its pods elsewhere, before it leaves.",
            example: "30m",
        },
        Field {
            key: "moveVolumes",
            shape: Shape::Boolean,
            presence: Presence::Default("false"),
            description: "Whether a node with local volumes may leave. Its volumes move first, which restarts their pods.",
            example: "true",
        },
    ],
};
