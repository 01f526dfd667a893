apiVersion: v2
name: leasehold
description: A lease service with fencing tokens, its store and its web UI
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
