# A three-node cluster on one machine, for development. All connections use TLS with client certificates.
# See "Docker Compose" in server/docs/deployment.md.
#
# Containers in this project connect to node1:9092. Programs on the host connect to localhost:19092.
name: corelog

x-container: &container
  image: ${CORELOG_IMAGE:-corelog:latest}
  read_only: true
  cap_drop: [ALL]
  security_opt:
    - no-new-privileges:true
    - seccomp=./seccomp.json

x-node: &node
  <<: *container
  depends_on:
    certificates:
      condition: service_completed_successfully
  # The node runs one shard per CPU of this quota.
  cpus: 1
  ulimits:
    nofile: 65536
    memlock: 8388608
    core: 0
  restart: on-failure
  stop_grace_period: 2m
  healthcheck:
    test: [CMD, curl, --fail, --silent, --show-error, "http://127.0.0.1:9644/ready?in-sync=1"]
    interval: 5s
    start_period: 1m

x-environment: &environment
  CORELOG_CONTROLLERS: 1@node1:9093,2@node2:9093,3@node3:9093
  CORELOG_CLUSTER_LISTEN: 0.0.0.0:9093
  CORELOG_LISTEN: SSL://0.0.0.0:9092,HOST://0.0.0.0:9094
  CORELOG_TLS_CA: /etc/corelog/tls/ca.pem
  CORELOG_MEMORY: 512MiB
  CORELOG_SET: |
    listener.security.protocol.map=SSL:SSL,HOST:SSL
    default.replication.factor=3
  # For `docker compose exec node1 corelog cluster status`.
  CORELOG_BOOTSTRAP_SERVER: localhost:9092
  CORELOG_COMMAND_CONFIG: /etc/corelog/tls/client-admin.properties

services:
  # Creates the CA at the first start, and renews the other certificates at every start.
  certificates:
    <<: *container
    command: [cert, /var/lib/corelog, --client, admin,
              --node, "node1,localhost", --node, "node2,localhost", --node, "node3,localhost"]
    volumes: ["certificates:/var/lib/corelog"]

  node1:
    <<: *node
    environment:
      <<: *environment
      CORELOG_NODE_ID: "1"
      CORELOG_ADVERTISE: SSL://node1:9092,HOST://localhost:19092
      CORELOG_TLS_CERT: /etc/corelog/tls/node-node1.pem
    ports: ["127.0.0.1:19092:9094"]
    volumes: ["data1:/var/lib/corelog", "certificates:/etc/corelog/tls:ro"]

  node2:
    <<: *node
    environment:
      <<: *environment
      CORELOG_NODE_ID: "2"
      CORELOG_ADVERTISE: SSL://node2:9092,HOST://localhost:29092
      CORELOG_TLS_CERT: /etc/corelog/tls/node-node2.pem
    ports: ["127.0.0.1:29092:9094"]
    volumes: ["data2:/var/lib/corelog", "certificates:/etc/corelog/tls:ro"]

  node3:
    <<: *node
    environment:
      <<: *environment
      CORELOG_NODE_ID: "3"
      CORELOG_ADVERTISE: SSL://node3:9092,HOST://localhost:39092
      CORELOG_TLS_CERT: /etc/corelog/tls/node-node3.pem
    ports: ["127.0.0.1:39092:9094"]
    volumes: ["data3:/var/lib/corelog", "certificates:/etc/corelog/tls:ro"]

volumes:
  certificates:
  data1:
  data2:
  data3:
