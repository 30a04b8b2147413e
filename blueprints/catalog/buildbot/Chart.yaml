apiVersion: v2
name: buildbot
description: Buildbot, which builds every push to Git repositories, with one worker and a REST API
version: 1.0.0
appVersion: "4.2"
keywords: [ci, build]
