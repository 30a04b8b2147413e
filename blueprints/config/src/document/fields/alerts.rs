//! The fields of the `alerts` section.

use crate::document::formats::StringFormat;
use crate::document::types::{Field, Presence, Record, Shape};

pub(super) const ALERTS_FIELD: Field = Field {
    key: "alerts",
    shape: Shape::Record(&ALERTS),
    presence: Presence::Optional("alerts go only to the receivers in Alertmanager's settings"),
    description: "The URLs to which the masters send alerts. It needs a Kubernetes stack.",
    example: "{ webhook: \"env:CHAT_URL\" }",
};

static ALERTS: Record = Record {
    title: "the `alerts` section",
    fields: &[
        Field {
            key: "webhook",
            shape: Shape::Text(StringFormat::SecretUrl),
            presence: Presence::Optional("no chat gets the alerts"),
            description: "The incoming webhook of Slack, or of a chat that accepts Slack's format, such as Mattermost.",
            example: "\"env:CHAT_URL\"",
        },
        Field {
            key: "heartbeat",
            shape: Shape::Text(StringFormat::SecretUrl),
            presence: Presence::Optional("nothing reports a cluster that is completely down"),
            description: "The URL of an outside monitor, which gets a POST request every minute while the cluster works.",
            example: "\"env:HEARTBEAT_URL\"",
        },
    ],
};
