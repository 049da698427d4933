image:
  repository: alluvium
  tag: latest
  # what Kubernetes takes where this is empty: Always for the tag latest, else IfNotPresent
  pullPolicy: ""
imagePullSecrets: []

statefulset:
  # 1, 3 or 5 brokers. Before there are fewer, decommission those with the highest numbers: see deploy/README.md.
  replicas: 3

storage:
  persistentVolume:
    # Without volumes the data ends with the pod: only for a single broker.
    enabled: true
    size: 100Gi
    # Empty: the cluster's default.
    storageClass: ""

resources:
  requests: {cpu: 500m, memory: 1Gi}

# Settings of the broker, as in alluvium.toml: {log.retention.hours: 24}
config: {}

# Names of Secrets in the release's namespace; deploy/README.md says how to make them. Choose these before the first start.
security:
  # tls.key and tls.crt: clients and HTTP use TLS.
  tlsSecret: ""
  # tls.key, tls.crt and ca.crt, from an issuer that serves nobody else: nodes prove themselves to each other.
  peerSecret: ""
  # password, without quotes or backslashes: clients sign in and ACLs count. The user admin has this password and may do everything.
  adminSecret: ""

# Records, queues and the console at port 8082.
http:
  enabled: false

# Clients outside of Kubernetes: each broker gets a load balancer of its own and the name RELEASE-NUMBER.DOMAIN, port 9094.
# Without security.adminSecret, whoever connects from sourceRanges may read and write everything.
external:
  enabled: false
  domain: ""
  sourceRanges: []

# A ServiceMonitor for the Prometheus operator, with the labels by which yours finds it.
monitoring:
  enabled: false
  labels: {}
