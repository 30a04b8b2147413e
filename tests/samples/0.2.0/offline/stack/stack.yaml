apiVersion: castrum.stack/v2
name: tiny
version: 1.0.0
description: One archive, and one of Castrum's own programs.
