apiVersion: v2
name: gitea
description: Gitea, a Git server with pull requests, issues and a package registry
version: 1.0.0
appVersion: "1.25"
keywords: [git, scm, packages]
