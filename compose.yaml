# Three servers that keep their data: `docker compose up --wait`.
# docs/integrate/containers.md shows how to break them.
name: nodestate

x-server: &server
  build: .
  command: [agent]
  depends_on:
    key:
      condition: service_completed_successfully

x-settings: &settings
  NODESTATE_SERVERS: >-
    [{"name": "server1", "peer": "server1:4647", "http": "server1:4646"},
    {"name": "server2", "peer": "server2:4647", "http": "server2:4646"},
    {"name": "server3", "peer": "server3:4647", "http": "server3:4646"}]
  # On every address: a container may get another one when it is connected again.
  NODESTATE_HTTP: 0.0.0.0:4646
  NODESTATE_PEER: 0.0.0.0:4647
  NODESTATE_DATA_DIR: /var/lib/nodestate/data
  NODESTATE_CLUSTER_KEY_FILE: /etc/nodestate/cluster.key
  # Without ACLs anybody can submit a job, so no job may really run.
  NODESTATE_ACL_ENABLED: "false"
  NODESTATE_REAL_AGENTS_REFUSED: "true"

services:
  # Runs before the servers, and makes the key by which they know each other, unless it exists.
  key:
    build: .
    # Else `up --exit-code-from` stops everything when this service ends. Needs Compose 2.20.
    # If this service fails, `docker compose logs key` says why.
    attach: false
    entrypoint: [sh, -ec]
    command:
      - |
        cd /etc/nodestate
        [ ! -s cluster.key ] || exit 0
        umask 077
        nodestate tls key create > new.key
        mv new.key cluster.key
    healthcheck:
      disable: true
    network_mode: none
    volumes: ["key:/etc/nodestate"]

  server1:
    <<: *server
    environment: { <<: *settings, NODESTATE_NAME: server1 }
    ports: ["127.0.0.1:4646:4646"]
    volumes: ["server1:/var/lib/nodestate", "key:/etc/nodestate:ro"]

  server2:
    <<: *server
    environment: { <<: *settings, NODESTATE_NAME: server2 }
    ports: ["127.0.0.1:5646:4646"]
    volumes: ["server2:/var/lib/nodestate", "key:/etc/nodestate:ro"]

  server3:
    <<: *server
    environment: { <<: *settings, NODESTATE_NAME: server3 }
    ports: ["127.0.0.1:6646:4646"]
    volumes: ["server3:/var/lib/nodestate", "key:/etc/nodestate:ro"]

volumes:
  key:
  server1:
  server2:
  server3:
