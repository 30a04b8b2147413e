//! The fields of the `host` section, which sites and groups share, and a group's `cloudInit` and `hooks`.

use crate::document::formats::StringFormat;
use crate::document::types::{Field, Presence, Record, Shape};

pub(super) const HOST_FIELD: Field = Field {
    key: "host",
    shape: Shape::Record(&HOST),
    presence: Presence::Optional("the nodes keep the settings of their operating system"),
    description: "Operating system settings of the nodes. A group's `proxy`, `dns`, `ntp` and `mtu` replace the site's, \
         and its other fields extend the site's.",
    example: "{ ntp: [ntp.example.org] }",
};

pub(super) const CLOUD_INIT_FIELD: Field = Field {
    key: "cloudInit",
    shape: Shape::map("KEY", StringFormat::Setting, &Shape::Free),
    presence: Presence::Default("{}"),
    description: "Additional cloud-config for the group's machines. A change replaces the machines.",
    example: "{ timezone: Europe/Berlin }",
};

pub(super) const HOOKS_FIELD: Field = Field {
    key: "hooks",
    shape: Shape::Record(&HOOKS),
    presence: Presence::Optional("no hooks run"),
    description: "Shell commands that run as root on a node when it changes. A failure stops the rollout.",
    example: "{ before: /usr/local/bin/silence-alerts }",
};

static HOOKS: Record = Record {
    title: "a hooks section",
    fields: &[
        Field {
            key: "before",
            shape: Shape::Text(StringFormat::FileContent),
            presence: Presence::Optional("nothing runs before a change"),
            description: "Runs before components restart, and before the node is removed or replaced.",
            example: "/usr/local/bin/silence-alerts",
        },
        Field {
            key: "after",
            shape: Shape::Text(StringFormat::FileContent),
            presence: Presence::Optional("nothing runs after a change"),
            description: "Runs when the components are healthy again.",
            example: "/usr/local/bin/smoke-test",
        },
        Field {
            key: "timeout",
            shape: Shape::Text(StringFormat::Duration),
            presence: Presence::Default("1m"),
            description: "The time limit of each hook. It must be shorter than `timeouts.ready`.",
            example: "2m",
        },
    ],
};

static HOST: Record = Record {
    title: "a host section",
    fields: &[
        Field {
            key: "proxy",
            shape: Shape::Record(&PROXY),
            presence: Presence::Optional("images are pulled directly"),
            description: "The HTTP proxy through which the container runtime pulls images.",
            example: "{ https: \"http://proxy.example.org:3128\" }",
        },
        Field {
            key: "caCertificates",
            shape: Shape::List(&Shape::Text(StringFormat::LocalPath)),
            presence: Presence::Default("[]"),
            description: "PEM files with CA certificates to add to the nodes' trust store.",
            example: "[corporate-ca.pem]",
        },
        Field {
            key: "dns",
            shape: Shape::Record(&DNS),
            presence: Presence::Optional("the nodes keep their resolvers"),
            description: "The DNS resolvers of the nodes.",
            example: "{ servers: [10.0.0.2] }",
        },
        Field {
            key: "ntp",
            shape: Shape::List(&Shape::Text(StringFormat::Host)),
            presence: Presence::Optional("the nodes keep their time servers"),
            description: "The NTP servers for chrony or systemd-timesyncd.",
            example: "[ntp.example.org]",
        },
        Field {
            key: "mtu",
            shape: Shape::Integer(1280, 9216),
            presence: Presence::Optional("the nodes keep their MTU"),
            description: "The MTU of the interface that has the node's cluster address.",
            example: "9000",
        },
        Field {
            key: "files",
            shape: Shape::List(&Shape::Record(&FILE)),
            presence: Presence::Default("[]"),
            description: "Text files to write on the nodes. They must not contain secrets.",
            example: "[{ path: /etc/motd, content: Welcome }]",
        },
        Field {
            key: "sysctls",
            shape: Shape::map("PARAMETER", StringFormat::KernelName, &Shape::Free),
            presence: Presence::Default("{}"),
            description: "Kernel parameters.",
            example: "{ vm.max_map_count: 262144 }",
        },
        Field {
            key: "kernelModules",
            shape: Shape::List(&Shape::Text(StringFormat::KernelName)),
            presence: Presence::Default("[]"),
            description: "Kernel modules to load.",
            example: "[dm_crypt]",
        },
        Field {
            key: "packages",
            shape: Shape::List(&Shape::Text(StringFormat::OsPackage)),
            presence: Presence::Default("[]"),
            description: "Packages that apt or dnf installs from the node's own sources. They are never uninstalled.",
            example: "[nfs-common, open-iscsi]",
        },
    ],
};

static PROXY: Record = Record {
    title: "a proxy",
    fields: &[
        Field {
            key: "http",
            shape: Shape::Text(StringFormat::Proxy),
            presence: Presence::Optional("HTTP requests use no proxy"),
            description: "The proxy for `http://` URLs.",
            example: "http://proxy.example.org:3128",
        },
        Field {
            key: "https",
            shape: Shape::Text(StringFormat::Proxy),
            presence: Presence::Optional("HTTPS requests use no proxy"),
            description: "The proxy for `https://` URLs.",
            example: "http://proxy.example.org:3128",
        },
        Field {
            key: "noProxy",
            shape: Shape::List(&Shape::Text(StringFormat::NoProxy)),
            presence: Presence::Default("[]"),
            description: "Destinations that bypass the proxy, in addition to private addresses and the cluster's ranges.",
            example: "[.example.org]",
        },
    ],
};

static DNS: Record = Record {
    title: "a DNS configuration",
    fields: &[
        Field {
            key: "servers",
            shape: Shape::List(&Shape::Text(StringFormat::Address)),
            presence: Presence::Default("[]"),
            description: "The addresses of 1 to 3 DNS servers. Without them, the node keeps its own.",
            example: "[10.0.0.2]",
        },
        Field {
            key: "search",
            shape: Shape::List(&Shape::Text(StringFormat::Host)),
            presence: Presence::Default("[]"),
            description: "The search domains of pods, and with `servers` also of the node.",
            example: "[example.org]",
        },
    ],
};

static FILE: Record = Record {
    title: "a file",
    fields: &[
        Field {
            key: "path",
            shape: Shape::Text(StringFormat::NodeFile),
            presence: Presence::Required,
            description: "The path on the node. Missing directories are created.",
            example: "/etc/motd",
        },
        Field {
            key: "content",
            shape: Shape::Text(StringFormat::FileContent),
            presence: Presence::Optional("`source` is required"),
            description: "The text of the file.",
            example: "Welcome",
        },
        Field {
            key: "source",
            shape: Shape::Text(StringFormat::LocalPath),
            presence: Presence::Optional("`content` is required"),
            description: "The text file to copy, which must be inside the blueprint's directory.",
            example: "files/motd",
        },
        Field {
            key: "mode",
            shape: Shape::Text(StringFormat::FileMode),
            presence: Presence::Default("\"0644\""),
            description: "The permissions, in octal. The file belongs to root.",
            example: "\"0600\"",
        },
    ],
};
