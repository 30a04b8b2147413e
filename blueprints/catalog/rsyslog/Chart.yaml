apiVersion: v2
name: rsyslog
description: rsyslog, which receives syslog messages over TCP and UDP and stores them by app and day
version: 1.0.0
appVersion: "8"
keywords: [syslog, logs]
