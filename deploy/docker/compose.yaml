# Three nodes with Prometheus, and a Grafana dashboard at http://localhost:3000:
# docker compose -f deploy/docker/compose.yaml up
# Bootstrap servers: localhost:19091, 19092 or 19093 from the host, and node1:9092 from other containers.
# protocols.yaml publishes the console and the other protocols too, and secure.yaml secures the nodes.
# A node's `environment` overrides any of its settings.
x-node: &node
  image: alluvium
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 60s

services:
  node1:
    <<: *node
    # Only one service builds the image, because concurrent builds of the same tag can fail.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      args: [ALLUVIUM_COMMIT]
    pull_policy: build
    command: [server, --fallback, "node.id=1", --fallback, "admin.listen=0.0.0.0:9644",
              --fallback, "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,HOST:PLAINTEXT",
              --fallback, "listeners=PLAINTEXT://0.0.0.0:9092,HOST://0.0.0.0:19091",
              --fallback, "advertised.listeners=PLAINTEXT://node1:9092,HOST://localhost:19091",
              --fallback, "peer.listen=0.0.0.0:9093", --fallback, "peer.advertise=node1:9093",
              --fallback, "peer.seeds=node1:9093,node2:9093,node3:9093"]
    ports: ["127.0.0.1:19091:19091"]
    volumes: ["data1:/data"]
  node2:
    <<: *node
    command: [server, --fallback, "node.id=2", --fallback, "admin.listen=0.0.0.0:9644",
              --fallback, "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,HOST:PLAINTEXT",
              --fallback, "listeners=PLAINTEXT://0.0.0.0:9092,HOST://0.0.0.0:19092",
              --fallback, "advertised.listeners=PLAINTEXT://node2:9092,HOST://localhost:19092",
              --fallback, "peer.listen=0.0.0.0:9093", --fallback, "peer.advertise=node2:9093",
              --fallback, "peer.seeds=node1:9093,node2:9093,node3:9093"]
    ports: ["127.0.0.1:19092:19092"]
    volumes: ["data2:/data"]
  node3:
    <<: *node
    command: [server, --fallback, "node.id=3", --fallback, "admin.listen=0.0.0.0:9644",
              --fallback, "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,HOST:PLAINTEXT",
              --fallback, "listeners=PLAINTEXT://0.0.0.0:9092,HOST://0.0.0.0:19093",
              --fallback, "advertised.listeners=PLAINTEXT://node3:9092,HOST://localhost:19093",
              --fallback, "peer.listen=0.0.0.0:9093", --fallback, "peer.advertise=node3:9093",
              --fallback, "peer.seeds=node1:9093,node2:9093,node3:9093"]
    ports: ["127.0.0.1:19093:19093"]
    volumes: ["data3:/data"]
  prometheus:
    image: prom/prometheus
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["../prometheus:/etc/prometheus:ro"]
  grafana:
    image: grafana/grafana:13.2.4
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/overview.json
    # Loopback only, because Grafana starts with a well-known default password.
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["../grafana:/etc/grafana/provisioning:ro"]

volumes:
  data1:
  data2:
  data3:
