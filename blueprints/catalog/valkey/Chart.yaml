apiVersion: v2
name: valkey
description: Valkey, a key-value store that is compatible with Redis, with an append-only file
version: 1.0.0
appVersion: "8.1"
keywords: [redis, cache, key-value]
