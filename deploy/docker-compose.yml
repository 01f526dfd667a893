# Three lease nodes, a store and the web UI on this machine, to try Leasehold. In this directory:
#
#   docker compose up --wait
#   docker compose exec lease-1 leasehold status
#
# With the files of a release, first run `docker load --input leasehold-image-*-amd64.tar.gz`. The web UI is at http://127.0.0.1:7600.
# Programs on this machine need:
#
#   export LEASEHOLD_ENDPOINTS=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 LEASEHOLD_STORE=127.0.0.1:7300
#
# Ports are published on 127.0.0.1 only, because this cluster has no TLS, and its web UI asks for no key. Every user of this
# machine is an admin. docker-compose.tls.yml adds TLS.
# `leasehold server --help` explains the variables LEASEHOLD__*.
#
# Back up. Only a complete backup replaces the previous one:
#
#   (umask 077; docker compose exec -T lease-1 leasehold cluster backup - > cluster.new && mv cluster.new cluster.backup)
#   (umask 077; docker compose exec -T lease-1 leasehold data backup - > store.new && mv store.new store.backup)
#
# Run the commands that `status` prints with `docker compose exec -T lease-1` before them. If it tells you to move the files out
# of a node's data directory, delete that volume. Its name begins with the name of this directory:
#
#   docker compose rm --stop --force lease-2
#   docker volume rm deploy_lease-2
#   docker compose up --detach lease-2
#
# Restore the cluster on three empty nodes. The grace period is the longest ttl of any client plus its lock-delay:
#
#   docker compose up --detach lease-1 lease-2 lease-3
#   docker compose exec -T lease-1 leasehold cluster restore - lease-{1,2,3}:7100 --grace-period 2m < cluster.backup
#
# Restore the store, while the nodes run. This deletes its current data:
#
#   docker compose rm --stop --force store
#   docker volume rm --force deploy_store
#   docker compose up --wait store
#   docker compose exec -T lease-1 leasehold data restore - < store.backup
#   docker compose up --wait

x-container: &container
  image: leasehold:local
  pull_policy: never
  read_only: true
  restart: unless-stopped
  stop_grace_period: 15s

# With these variables, the store finds its cluster, and the CLI needs no flags inside a container.
x-client: &client
  LEASEHOLD_ENDPOINTS: lease-1:7100,lease-2:7100,lease-3:7100
  LEASEHOLD_STORE: store:7300

x-health: &health
  interval: 2s
  timeout: 15s
  retries: 30

x-node: &node
  <<: *container
  command: [server]
  healthcheck: {<<: *health, test: [CMD, leasehold, health, "127.0.0.1:7100"]}

# The host name gives each node its name and its `advertise_peer_address`.
x-node-settings: &node-settings
  <<: *client
  LEASEHOLD__CLUSTER_NAME: compose
  LEASEHOLD__DATA_DIR: /data
  LEASEHOLD__CLIENT_LISTEN: 0.0.0.0:7100
  LEASEHOLD__PEER_LISTEN: 0.0.0.0:7200
  LEASEHOLD__METRICS__LISTEN: 0.0.0.0:7400
  LEASEHOLD__TLS__PLAIN_TEXT: "true"
  LEASEHOLD__PEER_TLS__PLAIN_TEXT: "true"

services:
  lease-1:
    <<: *node
    build: {context: .., dockerfile: deploy/Dockerfile}
    hostname: lease-1
    environment: {<<: *node-settings, LEASEHOLD__ADVERTISE_CLIENT_ADDRESS: "127.0.0.1:7101"}
    ports: ["127.0.0.1:7101:7100"]
    volumes: ["lease-1:/data"]
  lease-2:
    <<: *node
    hostname: lease-2
    environment: {<<: *node-settings, LEASEHOLD__ADVERTISE_CLIENT_ADDRESS: "127.0.0.1:7102"}
    ports: ["127.0.0.1:7102:7100"]
    volumes: ["lease-2:/data"]
  lease-3:
    <<: *node
    hostname: lease-3
    environment: {<<: *node-settings, LEASEHOLD__ADVERTISE_CLIENT_ADDRESS: "127.0.0.1:7103"}
    ports: ["127.0.0.1:7103:7100"]
    volumes: ["lease-3:/data"]

  # Initialises the cluster and binds the store if all volumes are empty. After the first lease, it changes nothing. If it fails,
  # `docker compose logs init` says what to do. A new cluster is unaware of earlier leases, and `--skip-wait` lets it grant at once.
  # So stop all holders before `down --volumes`.
  init:
    <<: *container
    restart: "no"
    command: [cluster, init, --skip-wait, --timeout, 60s, "lease-1:7100", "lease-2:7100", "lease-3:7100"]
    environment: *client
    depends_on:
      lease-1: {condition: service_started}
      lease-2: {condition: service_started}
      lease-3: {condition: service_started}
      # The store shows whether an earlier cluster has granted leases.
      store: {condition: service_healthy}

  store:
    <<: *container
    command: [store]
    healthcheck: {<<: *health, test: [CMD, leasehold, health, "127.0.0.1:7300"]}
    environment:
      <<: *client
      LEASEHOLD__DATA_DIR: /data
      LEASEHOLD__LISTEN: 0.0.0.0:7300
      LEASEHOLD__METRICS__LISTEN: 0.0.0.0:7500
      LEASEHOLD__TLS__PLAIN_TEXT: "true"
    ports: ["127.0.0.1:7300:7300"]
    volumes: ["store:/data"]

  ui:
    <<: *container
    command: [ui, --listen, "0.0.0.0:7600", --no-key]
    environment: *client
    ports: ["127.0.0.1:7600:7600"]
    # Without this condition, `up --wait` treats the exit of `init` as a failure.
    depends_on: {init: {condition: service_completed_successfully}}

volumes:
  lease-1:
  lease-2:
  lease-3:
  store:
