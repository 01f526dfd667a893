# An image that contains only the leasehold binary, statically linked.
#
#   docker build -f deploy/Dockerfile -t leasehold:local .
#
# If you cannot pull the base image, run deploy/build-image.sh. It builds the binary outside Docker, copies
# it to a directory, and uses only the final stage:
#
#   docker build -f deploy/Dockerfile -t leasehold:local --build-arg BINARY=prebuilt DIRECTORY

# Where the binary comes from: `compile` builds it from source, `prebuilt` copies ./leasehold from the
# build context.
ARG BINARY=compile

FROM rust:1-bookworm AS compile
WORKDIR /source
COPY . .
RUN cargo rustc --locked --release --package leasehold --bin leasehold --features postgres -- -C target-feature=+crt-static \
 && mkdir -p /image/data \
 && cp target/release/leasehold /image/leasehold

FROM scratch AS prebuilt
COPY leasehold /image/leasehold
COPY data /image/data

FROM ${BINARY} AS binary

# The final stage: the binary, and an empty data directory that belongs to the image's user. A new
# volume that is mounted there gets the same owner.
FROM scratch
COPY --from=binary /image/leasehold /usr/bin/leasehold
COPY --from=binary --chown=65532:65532 /image/data /data
ENV PATH=/usr/bin
USER 65532:65532
VOLUME /data
ENTRYPOINT ["leasehold"]
CMD ["--help"]
