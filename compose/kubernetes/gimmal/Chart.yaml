apiVersion: v2
name: gimmal
description: A clustered, peer-to-peer, replicated store for keys, queues and pub/sub
type: application
version: 0.11.0-dev0
appVersion: 0.11.0.dev0
kubeVersion: ">=1.31.0-0"
