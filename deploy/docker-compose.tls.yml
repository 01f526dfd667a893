# The same cluster with TLS on all connections. Its certificates are made at the first start:
#
#   files="-f deploy/docker-compose.yml -f deploy/docker-compose.tls.yml"
#   docker compose $files up --build -d
#   docker compose $files cp certs:/data ./certs
#
#   export LEASEHOLD_CA=certs/ca.pem LEASEHOLD_CERT=certs/client.pem LEASEHOLD_KEY=certs/client.key
#   export LEASEHOLD_ENDPOINTS=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
#   export LEASEHOLD_STORE=127.0.0.1:7300
#   leasehold status
#   leasehold ui
version: "3.7"

x-tls: &tls
  environment:
    LEASEHOLD_CA: /certs/ca.pem
    LEASEHOLD_CERT: /certs/client.pem
    LEASEHOLD_KEY: /certs/client.key
  depends_on: ["certs"]

services:
  # The others start again until the certificates are there.
  certs:
    image: leasehold:local
    command: ["certs", "/data", "--host", "lease-1", "--host", "lease-2", "--host", "lease-3", "--host", "store"]
    volumes: ["certs:/data"]
  lease-1:
    <<: *tls
    volumes: ["lease-1:/data", "./compose/tls:/etc/leasehold:ro", "certs:/certs:ro"]
  lease-2:
    <<: *tls
    volumes: ["lease-2:/data", "./compose/tls:/etc/leasehold:ro", "certs:/certs:ro"]
  lease-3:
    <<: *tls
    volumes: ["lease-3:/data", "./compose/tls:/etc/leasehold:ro", "certs:/certs:ro"]
  found:
    <<: *tls
    restart: on-failure
    volumes: ["certs:/certs:ro"]
  store:
    <<: *tls
    volumes: ["store:/data", "./compose/tls:/etc/leasehold:ro", "certs:/certs:ro"]
  # This cluster admits only clients with a certificate, and a page that others can reach must not have one.
  # So run `leasehold ui` on the host, with your own certificate.
  ui:
    deploy: {replicas: 0}

volumes:
  certs:
