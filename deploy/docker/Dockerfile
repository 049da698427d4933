# docker build -f deploy/docker/Dockerfile --build-arg ALLUVIUM_COMMIT="$(git rev-parse --short=8 HEAD)" -t alluvium .
FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
# For `alluvium --version`: the build context has no .git.
ARG ALLUVIUM_COMMIT
RUN cargo build --profile dist --locked -p alluvium && strip --strip-debug target/dist/alluvium && mkdir /data
# The image has no kill. `stop-now` sends the second signal to a broker that delays its shutdown.
RUN printf '#include <signal.h>\nint main(void) { return kill(1, SIGTERM) != 0; }\n' >stop-now.c && cc -s -o /stop-now stop-now.c

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /source/target/dist/alluvium /usr/bin/alluvium
COPY --from=build /stop-now /usr/bin/stop-now
COPY --from=build --chown=65532:65532 /data /data
# A new volume at /certs takes this owner, so that `generate certs` can write to it.
COPY --from=build --chown=65532:65532 /data /certs
USER 65532
VOLUME /data
# Any flag, variable or file overrides a fallback. These two also apply to a command that replaces CMD.
# HTTP binds the Kafka listener's host, with its authentication.
ENV ALLUVIUM_FALLBACK_LOG_DIR=/data ALLUVIUM_FALLBACK_HTTP_BIND=listener
# HTTP, Kafka clients, the peer port, the admin port (health and metrics)
EXPOSE 8082 9092 9093 9644
# Needs no credentials. It may wait 4 s for the admin port, and as long for the Kafka port.
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s CMD ["/usr/bin/alluvium", "cluster", "probe"]
ENTRYPOINT ["/usr/bin/alluvium"]
# The listeners are not in ENV, so that a command of your own opens only the ports that it names.
CMD ["server", "--fallback", "listeners=PLAINTEXT://0.0.0.0:9092", "--fallback", "advertised.listeners=PLAINTEXT://localhost:9092", "--fallback", "admin.listen=0.0.0.0:9644"]
