apiVersion: v2
name: flink
description: Apache Flink, a stream processor, as a session cluster that runs SQL and JAR jobs
version: 1.0.0
appVersion: "2.2"
keywords: [streaming, sql, data-processing]
