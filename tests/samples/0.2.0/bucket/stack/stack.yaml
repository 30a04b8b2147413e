# The example of docs/extending/writing-a-stack.md. Each directory with a `component.yaml` is a component.
apiVersion: castrum.stack/v2
name: example
version: 1.0.0
description: etcd on the masters, and a web server on every node.

# Dependencies that any Linux host has, or that only package scripts need.
provided: [adduser, debconf, init-system-helpers, iproute2, lsb-base, passwd, sysvinit-utils]
