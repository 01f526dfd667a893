# The same cluster with TLS on all connections. Its keys are generated at the first start.
# It has no access rules, so every client with a certificate is an admin. In this directory:
#
#   export COMPOSE_FILE=docker-compose.yml:docker-compose.tls.yml
#   docker compose up --wait
#   docker compose exec lease-1 leasehold status
#
# Programs on this machine also need a certificate:
#
#   docker compose cp init:/certs/. ./certs
#   export LEASEHOLD_CA=certs/ca.pem LEASEHOLD_CERT=certs/client.pem LEASEHOLD_KEY=certs/client.key
#
# The certificates are valid for a year. This replaces them and their CAs. Afterwards, copy the client's files again:
#
#   docker compose down
#   docker volume rm deploy_certs
#   docker compose up --wait

x-certs: &certs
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
  volumes: ["node-certs:/certs:ro"]
  environment:
    <<: *server
    LEASEHOLD__PEER_TLS__PLAIN_TEXT: "false"
    LEASEHOLD__PEER_TLS__CERTIFICATE: /certs/peer.pem
    LEASEHOLD__PEER_TLS__KEY: /certs/peer.key
    LEASEHOLD__PEER_TLS__CA: /certs/peer-ca.pem

services:
  # Only this container mounts the keys of the CAs. It copies the files that each role needs to a volume for that role.
  certs:
    image: leasehold:local
    pull_policy: never
    read_only: true
    network_mode: none
    command: >-
      certs /data --host lease-1 --host lease-2 --host lease-3 --host store --client client --client store
      --copy server=/copies/node --copy peer=/copies/node --copy client=/copies/node
      --copy server=/copies/store --copy store=/copies/store
      --copy client=/copies/client
    volumes: ["certs:/data", "node-certs:/copies/node", "store-certs:/copies/store", "client-certs:/copies/client"]
  lease-1: *node
  lease-2: *node
  lease-3: *node
  init: {<<: *certs, volumes: ["client-certs:/certs:ro"], environment: *client}
  store:
    <<: *certs
    volumes: ["store-certs:/certs:ro"]
    environment: {<<: *server, LEASEHOLD_CERT: /certs/store.pem, LEASEHOLD_KEY: /certs/store.key}
  # This cluster admits only clients with a certificate, and a web UI that others can reach must not have
  # one. So run `leasehold ui` on the host, with your own certificate.
  ui:
    deploy: {replicas: 0}

volumes:
  certs:
  node-certs:
  store-certs:
  client-certs:
