# Flotilla's image. Build it in the repository's root, with BuildKit (docs/containers.md):
#   docker build -f deploy/container/Dockerfile -t flotilla:0.4.0 .

# The base must provide glibc, libgcc, CA certificates, and a shell with the usual tools; the tag `debug` adds busybox.
# The builder's glibc must not be newer than the base's. The builder needs make, which the `slim` images lack.
ARG BASE_IMAGE=gcr.io/distroless/cc-debian13:debug
ARG BUILDER_IMAGE=docker.io/library/rust:1.100-bookworm
ARG TRIVY_IMAGE=docker.io/aquasec/trivy:0.70.0
# `source` compiles the binary, and `prebuilt` takes it and its licence notices from deploy/container.
ARG BINARY=source

FROM ${BUILDER_IMAGE} AS source
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
# Cargo reads the manifests of all members of the workspace, even of those that it does not build.
COPY cluster-tests cluster-tests
COPY node node
COPY deploy/fast-build.toml deploy/
# The context has no .git, so `flotilla --version` takes its commit from here.
ARG FLOTILLA_COMMIT
RUN cargo build --release --locked -p flotilla --config deploy/fast-build.toml \
    && mv target/release/flotilla /flotilla && rm -r target
COPY deploy/third-party-licenses deploy/
RUN sh deploy/third-party-licenses >/THIRD-PARTY-LICENSES

FROM scratch AS prebuilt
COPY deploy/container/flotilla deploy/container/THIRD-PARTY-LICENSES /

FROM ${BINARY} AS binary

FROM ${BASE_IMAGE} AS node
USER 0:0
# A new volume inherits the owner and mode of the folder on which it is mounted. Distroless has no /bin/sh.
RUN ["sh", "-ec", "\
    test -s /etc/ssl/certs/ca-certificates.crt || { echo BASE_IMAGE has no CA certificates >&2; exit 1; }; \
    mkdir -p /bin /usr/local/bin /usr/share/doc/flotilla /etc/flotilla /var/lib; \
    mkdir -m 700 /var/lib/flotilla /var/lib/flotilla-secrets; \
    chown 10001:10001 /var/lib/flotilla /var/lib/flotilla-secrets; \
    echo flotilla:x:10001:10001::/var/lib/flotilla:/sbin/nologin >>/etc/passwd; \
    echo flotilla:x:10001: >>/etc/group; \
    test -e /bin/sh || ln -s /busybox/sh /bin/sh"]
COPY --chmod=644 LICENSE /usr/share/doc/flotilla/
COPY --chmod=644 --from=binary /THIRD-PARTY-LICENSES /usr/share/doc/flotilla/
COPY --chmod=644 deploy/container/flotilla.toml /etc/flotilla/
COPY --chmod=755 deploy/container/flotilla-quickstart /usr/local/bin/
COPY --chmod=755 --from=binary /flotilla /usr/local/bin/
USER 10001:10001
# A binary that needs a newer glibc should fail the build, and not the first start.
RUN ["flotilla", "--version"]
ENV FLOTILLA_CONFIG=/etc/flotilla/flotilla.toml
VOLUME /var/lib/flotilla
EXPOSE 5000/tcp 5001/tcp 5100/udp 9100/tcp
# The admin socket works whatever the node's ports and certificates are.
HEALTHCHECK --interval=5s --timeout=5s --start-period=2m CMD ["flotilla", "admin", "ready"]
ENTRYPOINT ["flotilla"]
CMD ["serve"]
ARG FLOTILLA_COMMIT
LABEL org.opencontainers.image.title="Flotilla" \
    org.opencontainers.image.description="A container registry and pull-through cache with the API of Amazon ECR" \
    org.opencontainers.image.licenses="Apache-2.0" \
    org.opencontainers.image.version="0.4.0" \
    org.opencontainers.image.revision="${FLOTILLA_COMMIT}"

FROM ${TRIVY_IMAGE} AS trivy-release

FROM node AS trivy
COPY --from=trivy-release /usr/local/bin/trivy /usr/local/bin/

# The last stage is the one that a build without --target makes.
FROM node AS default
