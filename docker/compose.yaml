# A five-node cluster on one host, with a light workload:
#   docker compose -f docker/compose.yaml up --build
# See docs/getting-started/docker-tutorial.md for a tutorial, and README.md for the
# list of variables.
name: raftcache

x-node: &node
  image: ${RAFTCACHE_IMAGE:-raftcache}
  init: true
  # `up` shows only the workload. `docker compose logs n1` shows the log of a node.
  attach: false
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A node sizes itself to this limit, which should be at least 512m (docs/operate/sizing.md).
  mem_limit: 512m
  restart: unless-stopped
  # Must exceed recovery_grace plus shutdown_grace.
  stop_grace_period: 45s
  # The image allows an hour, for large nodes.
  healthcheck: { start_period: 30s }
  logging:
    driver: json-file
    options: { max-size: 10m, max-file: "3" }

x-environment: &environment
  # An HTTP address such as n1.localhost:8001 works both in a browser on the host, which resolves it
  # to the published port, and in a container, where it is an alias of the node.
  RAFTCACHE_MEMBERS: >-
    n1=n1.peers:7000/n1.localhost:${RAFTCACHE_HTTP_PORTS:-800}1/n1:6379,
    n2=n2.peers:7000/n2.localhost:${RAFTCACHE_HTTP_PORTS:-800}2/n2:6379,
    n3=n3.peers:7000/n3.localhost:${RAFTCACHE_HTTP_PORTS:-800}3/n3:6379,
    n4=n4.peers:7000/n4.localhost:${RAFTCACHE_HTTP_PORTS:-800}4/n4:6379,
    n5=n5.peers:7000/n5.localhost:${RAFTCACHE_HTTP_PORTS:-800}5/n5:6379
  RAFTCACHE_GROUPS: ${RAFTCACHE_GROUPS:-4}
  RAFTCACHE_REPLICATION: ${RAFTCACHE_REPLICATION:-3}
  RAFTCACHE_NO_EVICT_PREFIXES: "demo:"
  # Peer traffic uses the internal "peers" network. Set your own secret if untrusted containers can
  # join that network.
  RAFTCACHE_SECRET: ${RAFTCACHE_SECRET:-insecure-example-secret-change-me}
  # Clients connect through ports published on 127.0.0.1 or over the "clients" network. Set a
  # password if untrusted containers can join that network, or if you publish ports externally.
  RAFTCACHE_PASSWORD: ${RAFTCACHE_PASSWORD:-}
  # Without a password, a node that listens on a non-loopback address requires this setting.
  RAFTCACHE_ALLOW_UNAUTHENTICATED: "true"
  RAFTCACHE_TRACES_ENDPOINT: ${RAFTCACHE_TRACES_ENDPOINT:-}

services:
  n1:
    <<: *node
    # n1 builds the image. The other services reuse it and never pull.
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args:
        BASE: ${RAFTCACHE_BASE:-python:3.15-slim}
        EXTRAS: ${RAFTCACHE_TRACES_ENDPOINT:+traces}
        PIP_INDEX_URL: ${PIP_INDEX_URL:-}
        PIP_EXTRA_INDEX_URL: ${PIP_EXTRA_INDEX_URL:-}
        PIP_TRUSTED_HOST: ${PIP_TRUSTED_HOST:-}
    environment:
      <<: *environment
      RAFTCACHE_NODE: n1
      RAFTCACHE_HTTP_BIND: "[::]:8000,[::]:${RAFTCACHE_HTTP_PORTS:-800}1"
    ports:
      - "127.0.0.1:${RAFTCACHE_HTTP_PORTS:-800}1:8000"
      - "127.0.0.1:${RAFTCACHE_RESP_PORTS:-638}1:6379"
    networks: { clients: { aliases: [n1.localhost] }, peers: { aliases: [n1.peers] } }
    volumes: ["n1:/data"]
  n2:
    <<: *node
    pull_policy: never
    environment:
      <<: *environment
      RAFTCACHE_NODE: n2
      RAFTCACHE_HTTP_BIND: "[::]:8000,[::]:${RAFTCACHE_HTTP_PORTS:-800}2"
    ports:
      - "127.0.0.1:${RAFTCACHE_HTTP_PORTS:-800}2:8000"
      - "127.0.0.1:${RAFTCACHE_RESP_PORTS:-638}2:6379"
    networks: { clients: { aliases: [n2.localhost] }, peers: { aliases: [n2.peers] } }
    volumes: ["n2:/data"]
  n3:
    <<: *node
    pull_policy: never
    environment:
      <<: *environment
      RAFTCACHE_NODE: n3
      RAFTCACHE_HTTP_BIND: "[::]:8000,[::]:${RAFTCACHE_HTTP_PORTS:-800}3"
    ports:
      - "127.0.0.1:${RAFTCACHE_HTTP_PORTS:-800}3:8000"
      - "127.0.0.1:${RAFTCACHE_RESP_PORTS:-638}3:6379"
    networks: { clients: { aliases: [n3.localhost] }, peers: { aliases: [n3.peers] } }
    volumes: ["n3:/data"]
  n4:
    <<: *node
    pull_policy: never
    environment:
      <<: *environment
      RAFTCACHE_NODE: n4
      RAFTCACHE_HTTP_BIND: "[::]:8000,[::]:${RAFTCACHE_HTTP_PORTS:-800}4"
    ports:
      - "127.0.0.1:${RAFTCACHE_HTTP_PORTS:-800}4:8000"
      - "127.0.0.1:${RAFTCACHE_RESP_PORTS:-638}4:6379"
    networks: { clients: { aliases: [n4.localhost] }, peers: { aliases: [n4.peers] } }
    volumes: ["n4:/data"]
  n5:
    <<: *node
    pull_policy: never
    environment:
      <<: *environment
      RAFTCACHE_NODE: n5
      RAFTCACHE_HTTP_BIND: "[::]:8000,[::]:${RAFTCACHE_HTTP_PORTS:-800}5"
    ports:
      - "127.0.0.1:${RAFTCACHE_HTTP_PORTS:-800}5:8000"
      - "127.0.0.1:${RAFTCACHE_RESP_PORTS:-638}5:6379"
    networks: { clients: { aliases: [n5.localhost] }, peers: { aliases: [n5.peers] } }
    volumes: ["n5:/data"]

  # Bootstraps the cluster once. The marker file prevents a restart or a later `up` from
  # bootstrapping again. `docker compose down --volumes` deletes the marker along with the data.
  bootstrap:
    <<: *node
    pull_policy: never
    restart: "no"
    healthcheck: { disable: true }
    depends_on: [n1]
    entrypoint:
      - sh
      - -c
      - test -e /data/done || { raftcache bootstrap --url n1:8000 && touch /data/done; }
    environment:
      RAFTCACHE_PASSWORD: ${RAFTCACHE_PASSWORD:-}
    networks: [clients]
    volumes: ["bootstrap:/data"]

  # Counts acknowledged writes, lost writes and stale reads. To turn it off: --scale load=0
  load:
    <<: *node
    pull_policy: never
    attach: true
    # A restart would reset the counts.
    restart: "no"
    # The image's check is for nodes, and `up --wait` rejects a disabled one.
    healthcheck: { test: [CMD, "true"] }
    depends_on: &cluster
      n1: &started { condition: service_started }
      n2: *started
      n3: *started
      n4: *started
      n5: *started
      # Without a dependent service, `up --wait` treats the exit of bootstrap as a failure.
      bootstrap: { condition: service_completed_successfully }
    entrypoint: [python3, -m, raftcache.tools.tally]
    environment:
      RAFTCACHE_URLS: n1:8000,n2:8000,n3:8000,n4:8000,n5:8000
      RAFTCACHE_PASSWORD: ${RAFTCACHE_PASSWORD:-}
    networks: [clients]

  # Additional nodes: docker compose up --detach --scale extra=2
  # Each uses its host name as its node ID and joins the cluster. A scaled-down container never
  # returns, so it moves its replicas to other nodes before it stops.
  extra:
    <<: *node
    pull_policy: never
    scale: 0
    # Makes `docker compose down` stop these nodes first, while n1-n5 can still take their replicas.
    depends_on: *cluster
    environment:
      <<: *environment
      RAFTCACHE_LEAVE_ON_STOP: "true"
    networks: { clients: { aliases: [extra.clients] }, peers: {} }

  # docker compose --profile monitoring up
  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    # Prometheus reads the scrape password from a file.
    entrypoint:
      - sh
      - -c
      - >-
        printf %s "$$RAFTCACHE_PASSWORD" > /tmp/password && exec prometheus
        --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus
    environment:
      RAFTCACHE_PASSWORD: ${RAFTCACHE_PASSWORD:-}
    tmpfs: [/tmp]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    ports: ["127.0.0.1:${RAFTCACHE_PROMETHEUS_PORT:-9090}:9090"]
    networks: [clients]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - ./chart:/etc/chart:ro  # rules.yml is a link to this directory
      - prometheus:/prometheus
  grafana:
    profiles: [monitoring]
    image: grafana/grafana:12.1.0
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_SECURITY_ADMIN_PASSWORD: ${RAFTCACHE_GRAFANA_PASSWORD:-admin}
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/raftcache.json
    ports: ["127.0.0.1:${RAFTCACHE_GRAFANA_PORT:-3000}:3000"]
    networks: [clients]
    depends_on: [prometheus]
    tmpfs: [/tmp]
    volumes:
      - ./grafana/provisioning/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ./grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana

networks:
  clients:
  peers:
    internal: true

volumes:
  n1:
  n2:
  n3:
  n4:
  n5:
  bootstrap:
  prometheus:
  grafana:
