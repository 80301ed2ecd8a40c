apiVersion: v2
name: gimmal
description: A replicated store for Python, with keys, queues, transactions and channels
type: application
version: 0.5.0-dev0
appVersion: 0.5.0.dev0
kubeVersion: ">=1.31.0-0"
