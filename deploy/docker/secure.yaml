# Secures the three nodes with TLS, SASL and ACLs. Use it from the first start, and after protocols.yaml if you use both:
# ALLUVIUM_ADMIN_PASSWORD=... docker compose -f deploy/docker/compose.yaml -f deploy/docker/secure.yaml up
# The console is at https://localhost:8082, for the user admin. Without the variable, one node prints a generated password, once.
x-secure: &secure
  ALLUVIUM_SECURE: "true"
  ALLUVIUM_CERTS_DIR: /certs
  # Without a value, Compose passes the variable on only if it is set.
  ALLUVIUM_ADMIN_PASSWORD:
  # For `docker compose exec node1 alluvium ...`.
  ALLUVIUM_CA: /certs/ca.pem
  ALLUVIUM_SASL_USER: "${ALLUVIUM_ADMIN_PASSWORD:+admin}"
  ALLUVIUM_SASL_PASSWORD: "${ALLUVIUM_ADMIN_PASSWORD:-}"

x-secure-node: &secure-node
  depends_on:
    certs: {condition: service_completed_successfully}
  volumes: ["certs:/certs:ro"]

services:
  # The CAs' keys are discarded, because every node reads this volume. For new certificates, remove the volume.
  certs:
    image: alluvium
    pull_policy: never
    command: [generate, certs, /certs, --if-missing, --host, node1, --host, node2, --host, node3, --host, localhost, --host, 127.0.0.1]
    network_mode: none
    healthcheck: {disable: true}
    volumes: ["certs:/certs"]
  node1:
    <<: *secure-node
    environment:
      <<: *secure
      ALLUVIUM_HTTP_ADVERTISED_URL: "https://localhost:8082"
    ports: ["127.0.0.1:8082:8082"]
  node2:
    <<: *secure-node
    environment:
      <<: *secure
      ALLUVIUM_HTTP_ADVERTISED_URL: "https://localhost:8083"
    ports: ["127.0.0.1:8083:8082"]
  node3:
    <<: *secure-node
    environment:
      <<: *secure
      ALLUVIUM_HTTP_ADVERTISED_URL: "https://localhost:8084"
    ports: ["127.0.0.1:8084:8082"]

volumes:
  certs:
