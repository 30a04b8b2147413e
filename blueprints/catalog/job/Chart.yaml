apiVersion: v2
name: job
description: Runs your container image once, or on a schedule
version: 1.0.0
keywords: [batch, cron, migration, container]
