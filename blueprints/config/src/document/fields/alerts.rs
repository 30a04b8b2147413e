//! The fields of the `alerts` section.

use crate::document::formats::StringFormat;
use crate::document::types::{Field, Presence, Record, Shape};

pub(super) const ALERTS_FIELD: Field = Field {
    key: "alerts",
    shape: Shape::Record(&ALERTS),
    presence: Presence::Optional("alerts go only to the receivers in Alertmanager's settings"),
    description: "The receivers to which the masters send alerts. `apply` tests each new one. It needs a Kubernetes stack.",
    example: "{ webhook: \"env:CHAT_URL\" }",
};

static ALERTS: Record = Record {
    title: "the `alerts` section",
    fields: &[
        Field {
            key: "webhook",
            shape: Shape::Text(StringFormat::SecretUrl),
            presence: Presence::Optional("no chat gets the alerts"),
            description: "A webhook of Slack, Mattermost, Discord or Teams, a `sendMessage` URL of Telegram, or a topic of ntfy. Any other URL gets Slack's format.",
            example: "\"env:CHAT_URL\"",
        },
        Field {
            key: "heartbeat",
            shape: Shape::Text(StringFormat::SecretUrl),
            presence: Presence::Optional("nothing reports a cluster that is completely down"),
            description: "The URL of an outside monitor, which gets a POST request every minute while the cluster works.",
            example: "\"env:HEARTBEAT_URL\"",
        },
        Field {
            key: "email",
            shape: Shape::Record(&EMAIL),
            presence: Presence::Optional("no e-mail is sent"),
            description: "Sends the alerts by e-mail, through your SMTP server.",
            example: "{ to: ops@example.org, server: smtp.example.org, password: \"env:SMTP_PASSWORD\" }",
        },
    ],
};

static EMAIL: Record = Record {
    title: "the e-mail receiver",
    fields: &[
        Field {
            key: "to",
            shape: Shape::Text(StringFormat::Email),
            presence: Presence::Required,
            description: "The address of the recipient, or of a mailing list.",
            example: "ops@example.org",
        },
        Field {
            key: "from",
            shape: Shape::Text(StringFormat::Email),
            presence: Presence::Optional("the sender is `user` if that is an address, or else `to`"),
            description: "The address of the sender.",
            example: "cluster@example.org",
        },
        Field {
            key: "server",
            shape: Shape::Text(StringFormat::Host),
            presence: Presence::Required,
            description: "The host of the SMTP server. The masters connect to it directly, without `host.proxy`.",
            example: "smtp.example.org",
        },
        Field {
            key: "port",
            shape: Shape::Integer(1, 65_535),
            presence: Presence::Default("587"),
            description: "The port of the server. 465 uses TLS from the start, and any other port uses STARTTLS.",
            example: "465",
        },
        Field {
            key: "user",
            shape: Shape::Text(StringFormat::Sentence),
            presence: Presence::Optional("the user is the sender's address"),
            description: "The user name for `password`.",
            example: "cluster@example.org",
        },
        Field {
            key: "password",
            shape: Shape::Text(StringFormat::Credential),
            presence: Presence::Optional(
                "the masters do not log in, and use TLS only if the server offers it",
            ),
            description: "The password, which is sent only over TLS.",
            example: "\"env:SMTP_PASSWORD\"",
        },
    ],
};
