# The same cluster with TLS on all connections. Its keys are generated at the first start.
# It has no access rules, so every client with a certificate is an admin. In this directory:
#
#   export COMPOSE_FILE=docker-compose.yml:docker-compose.tls.yml
#   docker compose up --wait
#   docker compose exec lease-1 leasehold status
#
# Programs on this machine also need a certificate:
#
#   docker compose cp lease-1:/certs ./certs
#   export LEASEHOLD_CA=certs/ca.pem LEASEHOLD_CERT=certs/client.pem LEASEHOLD_KEY=certs/client.key

x-certs: &certs
  volumes: ["certs:/certs:ro"]
  depends_on: {certs: {condition: service_completed_successfully}}

x-client: &client
  LEASEHOLD_CA: /certs/ca.pem
  LEASEHOLD_CERT: /certs/client.pem
  LEASEHOLD_KEY: /certs/client.key

x-server: &server
  <<: *client
  LEASEHOLD__TLS__PLAIN_TEXT: "false"
  LEASEHOLD__TLS__CERTIFICATE: /certs/server.pem
  LEASEHOLD__TLS__KEY: /certs/server.key
  LEASEHOLD__TLS__CA: /certs/ca.pem

x-node: &node
  <<: *certs
  environment:
    <<: *server
    LEASEHOLD__PEER_TLS__PLAIN_TEXT: "false"
    LEASEHOLD__PEER_TLS__CERTIFICATE: /certs/peer.pem
    LEASEHOLD__PEER_TLS__KEY: /certs/peer.key
    LEASEHOLD__PEER_TLS__CA: /certs/peer-ca.pem

services:
  certs:
    image: leasehold:local
    pull_policy: never
    command: [certs, /data, --host, lease-1, --host, lease-2, --host, lease-3, --host, store]
    volumes: ["certs:/data"]
  lease-1: *node
  lease-2: *node
  lease-3: *node
  init: {<<: *certs, environment: *client}
  store: {<<: *certs, environment: *server}
  # This cluster admits only clients with a certificate, and a web UI that others can reach must not have
  # one. So run `leasehold ui` on the host, with your own certificate.
  ui:
    deploy: {replicas: 0}

volumes:
  certs:
