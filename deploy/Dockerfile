# An image that contains only the leasehold binary, statically linked.
#
#   docker build -f deploy/Dockerfile -t leasehold:local .
#
# If you cannot pull the base image, run deploy/build-image.sh.

FROM rust:1-bookworm AS compile
WORKDIR /source
COPY . .
RUN deploy/build-static.sh && mkdir -p /image/data && cp target/static/release/leasehold /image/

# The binary, and empty directories that belong to the image's user. A new volume that is mounted
# there gets the same owner. /copies is for the certificates of docker-compose.tls.yml.
FROM scratch
COPY --from=compile /image/leasehold /usr/bin/leasehold
COPY --from=compile --chown=65532:65532 /image/data /data
COPY --from=compile --chown=65532:65532 /image/data /copies/node
COPY --from=compile --chown=65532:65532 /image/data /copies/store
COPY --from=compile --chown=65532:65532 /image/data /copies/client
ENV PATH=/usr/bin
USER 65532:65532
VOLUME /data
ENTRYPOINT ["leasehold"]
CMD ["--help"]
