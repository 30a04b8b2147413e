//! The fields of the `watch` section.

use super::maintenance::WINDOW;
use crate::document::formats::StringFormat;
use crate::document::types::{Field, Presence, Record, Shape};

pub(super) const WATCH_FIELD: Field = Field {
    key: "watch",
    shape: Shape::Record(&WATCH),
    presence: Presence::Optional("every field has its default"),
    description: "What `castrum watch` may do without a person. Nothing is repaired unless that command runs.",
    example: "{ replaceAfter: 30m }",
};

static WATCH: Record = Record {
    title: "the `watch` section",
    fields: &[
        Field {
            key: "rebootAfter",
            shape: Shape::Text(StringFormat::Duration),
            presence: Presence::Default("5m"),
            description: "How long a node must be down before its machine's power is cycled.",
            example: "10m",
        },
        Field {
            key: "replaceAfter",
            shape: Shape::Text(StringFormat::Duration),
            presence: Presence::Default("10m"),
            description: "How long a node must stay down after that reboot before its machine is replaced.",
            example: "30m",
        },
        Field {
            key: "maxReplacementsPerDay",
            shape: Shape::Integer(0, 1000),
            presence: Presence::Default("3"),
            description: "How many dead or deleted machines are replaced in any 24 hours. Reclaimed spot and autoscaled machines do not count.",
            example: "0",
        },
        Field {
            key: "maxUnhealthy",
            shape: Shape::Text(StringFormat::Percentage),
            presence: Presence::Default("40%"),
            description: "All repairs pause while more than this share of the nodes is down. One node is always allowed, and \
                 machines that their provider reports as off or deleted do not count.",
            example: "20%",
        },
        Field {
            key: "restoreVolumes",
            shape: Shape::Record(&RESTORE_VOLUMES),
            presence: Presence::Optional(
                "a node with local volumes is not replaced, and lost volumes are not restored",
            ),
            description: "Permits restoring the local volumes of a dead machine from their backups. Later writes are lost.",
            example: "{ maxBackupAge: 2d }",
        },
        Field {
            key: "patches",
            shape: Shape::Boolean,
            presence: Presence::Default("true"),
            description: "Whether patch releases are installed in the `maintenance` window. Otherwise, an alert reports them.",
            example: "false",
        },
        Field {
            key: "osUpdates",
            shape: Shape::Record(&WINDOW),
            presence: Presence::Optional("`maintenance` names the window"),
            description: "The former name of `maintenance`. A blueprint has only one of the two.",
            example: "{ schedule: \"0 3 * * SUN\" }",
        },
        Field {
            key: "onMasters",
            shape: Shape::Record(&ON_MASTERS),
            presence: Presence::Optional("you run the command on another host"),
            description: "Runs `castrum watch` on every master. It needs the `state` section. Every administrator of the cluster \
                 can then read the keyring and these credentials.",
            example: "{ credentials: { GOOGLE_APPLICATION_CREDENTIALS: \"file:watch.json\" } }",
        },
    ],
};

static ON_MASTERS: Record = Record {
    title: "the settings of `watch` on the masters",
    fields: &[Field {
        key: "credentials",
        shape: Shape::map("VARIABLE", StringFormat::Variable, &Shape::Text(StringFormat::Credential)),
        presence: Presence::Optional("the masters use the identity of their machines"),
        description: "The environment variables with which the masters reach the providers and the state. With `env:NAME`, a \
             variable gets that value. With `file:PATH`, it gets the path of a copy of that file.",
        example: "{ AWS_SHARED_CREDENTIALS_FILE: \"file:watch-credentials\" }",
    }],
};

static RESTORE_VOLUMES: Record = Record {
    title: "a permission to restore volumes",
    fields: &[Field {
        key: "maxBackupAge",
        shape: Shape::Text(StringFormat::Age),
        presence: Presence::Required,
        description: "If the newest backup of one of the volumes is older, a person must decide.",
        example: "2d",
    }],
};
