# docker build -t starling:0.3.0 .                      the image
# docker build --target dist --output dist .            the binary and the wheel

# Debian 12 keeps the required glibc low enough for the binary to run in the engines' images.
FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3-venv
WORKDIR /src
COPY . .
# The platforms of one build run concurrently, and must not share Cargo's directories.
ARG TARGETARCH
RUN --mount=type=cache,id=starling-registry-$TARGETARCH,target=/usr/local/cargo/registry \
    --mount=type=cache,id=starling-target-$TARGETARCH,target=/src/target \
    make dist

FROM scratch AS dist
COPY --from=build /src/dist /

# conda-forge's is the only packaged UCX with both CUDA and verbs. It works only at this prefix.
# cuda-version selects the CUDA 12 build on either architecture, and installs no toolkit.
FROM mambaorg/micromamba:2 AS ucx
USER root
RUN micromamba create --yes --prefix /opt/starling/ucx --override-channels -c conda-forge ucx=1.22.0 cuda-version=12 rdma-core=65.0

FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --no-create-home --home-dir /var/cache/starling starling \
    && install -d -o starling -g starling /var/lib/starling /var/cache/starling
# The Helm chart copies these directories into engine containers.
COPY --from=build /src/dist/starling /opt/starling/bin/
COPY python/src /opt/starling/python
# The binary finds UCX at ../ucx.
COPY --from=ucx /opt/starling/ucx /opt/starling/ucx
COPY LICENSE /opt/starling/
ENV PATH=/opt/starling/bin:$PATH STARLING_DATA_DIR=/var/lib/starling
USER 10001:10001
EXPOSE 8000 7400 7400/udp 7401
ENTRYPOINT ["starling"]
# Starts only with STARLING_API_KEYS_FILE or STARLING_ALLOW_UNAUTHENTICATED=on.
CMD ["up", "--http", "0.0.0.0:8000"]
