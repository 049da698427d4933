# docker build -f deploy/docker/Dockerfile -t alluvium .
FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --profile dist --locked -p alluvium && strip --strip-debug target/dist/alluvium && mkdir /data

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /source/target/dist/alluvium /usr/bin/alluvium
COPY --from=build --chown=65532:65532 /data /data
USER 65532
VOLUME /data
# Kafka clients, the peer port, the admin port (health and metrics)
EXPOSE 9092 9093 9644
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["/usr/bin/alluvium", "api", "versions"]
ENTRYPOINT ["/usr/bin/alluvium"]
CMD ["server", "--data-dir", "/data", "--listen", "PLAINTEXT://0.0.0.0:9092", "--advertise", "PLAINTEXT://localhost:9092", "--admin-listen", "0.0.0.0:9644"]
