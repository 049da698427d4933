image:
  repository: alluvium
  tag: latest
  # If empty, Kubernetes uses Always for the tag latest, and IfNotPresent otherwise.
  pullPolicy: ""
imagePullSecrets: []

statefulset:
  # 1, 3 or 5 brokers. Before scaling down, decommission the highest node IDs: see deploy/README.md.
  replicas: 3

storage:
  persistentVolume:
    # If disabled, the data is deleted with the pod. Only a single broker may disable it.
    enabled: true
    size: 100Gi
    # If empty, the default storage class is used.
    storageClass: ""

# The broker sizes its memory pools by `limits.memory`, or by `requests.memory` if there is no limit.
resources:
  requests: {cpu: 500m, memory: 1Gi}

# Broker settings from alluvium.toml, for example {log.retention.hours: 24}
config: {}

# Names of Secrets in the release's namespace; deploy/README.md shows how to create them. Set these before the first start.
security:
  # Enables TLS for Kafka clients and HTTP. Keys: tls.key and tls.crt.
  tlsSecret: ""
  # Enables mutual TLS between nodes. Keys: tls.key, tls.crt and ca.crt, from a CA used only for nodes.
  peerSecret: ""
  # Enables SASL and ACLs, with the super user admin. Key: password, without quotes or backslashes.
  adminSecret: ""

# The HTTP API and the console, on port 8082.
http:
  enabled: false

# Access from outside Kubernetes: each broker gets its own load balancer, at RELEASE-NUMBER.DOMAIN:9094.
# Without security.adminSecret, any client in sourceRanges can read and write everything.
external:
  enabled: false
  domain: ""
  sourceRanges: []

# A ServiceMonitor for the Prometheus operator, with the labels that your Prometheus selects.
monitoring:
  enabled: false
  labels: {}
