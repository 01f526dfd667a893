# Three lease nodes and a store on this machine, to try Leasehold:
#
#   docker compose -f deploy/docker-compose.yml up --build
#
#   export LEASEHOLD_ENDPOINTS=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
#   export LEASEHOLD_STORE=127.0.0.1:7300
#   leasehold status
#
# The page is at http://127.0.0.1:7600.
#
# Ports are published on 127.0.0.1 only, because this cluster has no TLS. `docker-compose.tls.yml` beside this file adds it.
version: "3.7"

x-node: &node
  image: leasehold:local
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped
  stop_grace_period: 15s
  healthcheck:
    test: ["CMD", "leasehold", "health", "127.0.0.1:7100"]
    interval: 2s
    timeout: 5s
    retries: 30
    start_period: 5s

services:
  lease-1:
    <<: *node
    hostname: lease-1
    command: ["server", "--config", "/etc/leasehold/node-1.toml"]
    ports: ["127.0.0.1:7101:7100"]
    volumes: ["lease-1:/data", "./compose:/etc/leasehold:ro"]
  lease-2:
    <<: *node
    hostname: lease-2
    command: ["server", "--config", "/etc/leasehold/node-2.toml"]
    ports: ["127.0.0.1:7102:7100"]
    volumes: ["lease-2:/data", "./compose:/etc/leasehold:ro"]
  lease-3:
    <<: *node
    hostname: lease-3
    command: ["server", "--config", "/etc/leasehold/node-3.toml"]
    ports: ["127.0.0.1:7103:7100"]
    volumes: ["lease-3:/data", "./compose:/etc/leasehold:ro"]
  # Initialises the cluster at the first start, and changes nothing later.
  found:
    image: leasehold:local
    command: ["cluster", "init", "--timeout", "60s", "lease-1:7100", "lease-2:7100", "lease-3:7100"]
    depends_on: ["lease-1", "lease-2", "lease-3"]
  store:
    <<: *node
    hostname: store
    command: ["store", "--config", "/etc/leasehold/store.toml"]
    ports: ["127.0.0.1:7300:7300"]
    volumes: ["store:/data", "./compose:/etc/leasehold:ro"]
    healthcheck:
      test: ["CMD", "leasehold", "health", "127.0.0.1:7300"]
      interval: 2s
      timeout: 5s
      retries: 30
      start_period: 5s
  # The page. It has no credentials of its own, and this cluster asks for none.
  ui:
    image: leasehold:local
    restart: unless-stopped
    command: ["ui", "--listen", "0.0.0.0:7600"]
    environment:
      LEASEHOLD_ENDPOINTS: lease-1:7100,lease-2:7100,lease-3:7100
      LEASEHOLD_STORE: store:7300
    ports: ["127.0.0.1:7600:7600"]
    depends_on: ["lease-1", "lease-2", "lease-3", "store"]

volumes:
  lease-1:
  lease-2:
  lease-3:
  store:
