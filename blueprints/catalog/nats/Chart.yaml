apiVersion: v2
name: nats
description: NATS, a message broker, with persistent streams (JetStream)
version: 1.0.0
appVersion: "2.10"
keywords: [jetstream, messaging, queue, pubsub]
