# The worker's image. From the repository's root: docker build -f docker/Dockerfile -t outbox-tailer .

FROM docker.io/library/rust:1.100-slim-trixie AS build
# Needed to build librdkafka, libcurl and OpenSSL from source, because the final image does not include them.
RUN apt-get update \
    && apt-get install -y --no-install-recommends cmake g++ make perl \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY Cargo.toml Cargo.lock build.rs ./
# The migrations are compiled into the binary.
COPY migrations migrations
COPY src src
# These are not built, but cargo requires every target in Cargo.toml to exist.
COPY tests tests
COPY benches benches
COPY examples examples
# The builder gets no git history. For `--version` to name the commit, add: --build-arg OUTBOX_COMMIT="$(git rev-parse HEAD)"
ARG OUTBOX_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --release --locked --features vendored-tls,oidc --bin outbox-tailer \
    && cp target/release/outbox-tailer /outbox-tailer

# Provides glibc and libgcc from the same Debian release as the build stage, and CA certificates. It has no shell.
FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /outbox-tailer /usr/local/bin/outbox-tailer
# OpenSSL built from source does not know Debian's certificate path.
ENV SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
# With an arena per thread, glibc retains more freed memory after each reconnection.
ENV MALLOC_ARENA_MAX=1
# The user must be numeric, so that Kubernetes can verify that it is not root.
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/outbox-tailer"]
CMD ["run"]
