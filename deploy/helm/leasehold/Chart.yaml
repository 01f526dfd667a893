apiVersion: v2
name: leasehold
description: A lease service with fencing tokens, its store and its web UI
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
