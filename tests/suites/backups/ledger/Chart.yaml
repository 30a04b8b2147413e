apiVersion: v2
name: ledger
description: PostgreSQL and SQLite, which move money between accounts on each agent
version: 1.0.0
