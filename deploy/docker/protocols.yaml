# Publishes every protocol on the host's loopback address:
# docker compose -f deploy/docker/compose.yaml -f deploy/docker/protocols.yaml up
# node1 has HTTP (console, gRPC, SQS, schema registry) at 8082, AMQP at 5672 and MQTT at 1883. The others have the next numbers.
x-protocols: &protocols
  ALLUVIUM_AMQP_LISTEN: "0.0.0.0:5672"
  ALLUVIUM_MQTT_LISTEN: "0.0.0.0:1883"

services:
  node1:
    environment:
      <<: *protocols
      ALLUVIUM_HTTP_ADVERTISED_URL: "http://localhost:8082"
    ports: ["127.0.0.1:8082:8082", "127.0.0.1:5672:5672", "127.0.0.1:1883:1883"]
  node2:
    environment:
      <<: *protocols
      ALLUVIUM_HTTP_ADVERTISED_URL: "http://localhost:8083"
    ports: ["127.0.0.1:8083:8082", "127.0.0.1:5673:5672", "127.0.0.1:1884:1883"]
  node3:
    environment:
      <<: *protocols
      ALLUVIUM_HTTP_ADVERTISED_URL: "http://localhost:8084"
    ports: ["127.0.0.1:8084:8082", "127.0.0.1:5674:5672", "127.0.0.1:1885:1883"]
