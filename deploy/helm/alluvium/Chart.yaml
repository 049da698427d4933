apiVersion: v2
name: alluvium
description: A cluster of Alluvium brokers
type: application
version: 0.3.0
appVersion: 0.3.0
# Node IDs come from a pod label that older Kubernetes versions do not set.
kubeVersion: ">=1.28.0-0"
