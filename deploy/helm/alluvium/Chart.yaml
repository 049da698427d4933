apiVersion: v2
name: alluvium
description: A cluster of one, three or five Alluvium brokers
type: application
version: 0.1.0
# Node IDs come from a pod label that older Kubernetes versions do not set.
kubeVersion: ">=1.28.0-0"
