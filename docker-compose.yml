# The pipeline on one machine: Apache Kafka, the topics, the processor, the publisher and the backup.
#
#   docker compose up                         then, on this machine: EPOCHFENCE_BOOTSTRAP_SERVERS=127.0.0.1:9092
#   docker compose --profile monitoring up    adds the console (port 9470), Prometheus (9090) and Grafana (3000)
#   docker compose --profile serve up         adds `epochfence serve` on port 8080
#   docker compose run --rm demo              the story of the ghost write, on this broker
#   docker compose --profile monitoring down --volumes    ends it all and forgets the data
#
# EPOCHFENCE_CONSOLE_TOKEN   the console's password, of 16 characters or more. Without it the console does not start
# EPOCHFENCE_HTTP_TOKEN      the token of `serve`, which does not start without it
# SERVE_CONFIG               its config, if not docker/tools.toml
# BACKUP_LOCATION            an s3:// URL for the backup, if not a volume on this machine. Set the AWS_ variables below too
# EPOCHFENCE_KAFKA_IMAGE     another image with the contract of apache/kafka
# EPOCHFENCE_KAFKA_PORT      the port on 127.0.0.1, if not 9092
# EPOCHFENCE_BASE_IMAGE      what the processor's image is built on, if not python:3.11-slim

x-epochfence: &epochfence
  image: epochfence/processor:local
  # Otherwise Compose first asks Docker Hub for this name, which is not ours there.
  pull_policy: never
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  environment: &environment
    EPOCHFENCE_BOOTSTRAP_SERVERS: kafka:19092
  depends_on:
    topics:
      condition: service_completed_successfully

x-healthcheck: &healthcheck
  test: [CMD, /usr/local/bin/processor-health]
  interval: 10s
  timeout: 15s
  retries: 12
  start_period: 10s

services:
  kafka:
    image: ${EPOCHFENCE_KAFKA_IMAGE:-apache/kafka:4.4.0}
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@127.0.0.1:29093
      # Two listeners, since a client goes where the broker says it is: `kafka` for the containers beside it, the
      # loopback address for programs on this machine.
      KAFKA_LISTENERS: PLAINTEXT://:19092,HOST://:9092,CONTROLLER://127.0.0.1:29093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:19092,HOST://127.0.0.1:${EPOCHFENCE_KAFKA_PORT:-9092}
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,HOST:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      # One node cannot hold the three copies that are the defaults of the internal topics.
      KAFKA_DEFAULT_REPLICATION_FACTOR: 1
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: 1
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: 0
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      KAFKA_HEAP_OPTS: -Xms256m -Xmx512m
    volumes:
      - kafka-data:/var/lib/kafka/data
    ports:
      - "127.0.0.1:${EPOCHFENCE_KAFKA_PORT:-9092}:9092"
    healthcheck:
      test: [CMD, /opt/kafka/bin/kafka-topics.sh, --bootstrap-server, "localhost:9092", --list]
      interval: 5s
      timeout: 15s
      retries: 24
    # Killed in the middle of a commit, a broker without replicas may leave a transaction that never ends.
    stop_grace_period: 30s

  topics:
    <<: *epochfence
    # Only this service builds the image, because parallel builds of one tag can fail.
    build:
      context: .
      args:
        BASE_IMAGE: ${EPOCHFENCE_BASE_IMAGE:-python:3.11-slim}
        # The same Python with a C compiler, which makes the processor several times as fast.
        BUILD_IMAGE: ${EPOCHFENCE_BASE_IMAGE:-python:3.11}
    command: [topics, apply]
    depends_on:
      kafka:
        condition: service_healthy

  processor:
    <<: *epochfence
    command: [run, --metrics-address, "0.0.0.0:9464"]
    restart: on-failure
    # SIGTERM: it commits what is decided, then leaves the group.
    stop_grace_period: 30s
    healthcheck: *healthcheck

  publisher:
    <<: *epochfence
    command: [publish, --decisions, --state, /var/lib/epochfence/publisher.db, --metrics-address, "0.0.0.0:9464"]
    restart: on-failure
    volumes:
      - publisher-state:/var/lib/epochfence
    healthcheck: *healthcheck

  backup:
    <<: *epochfence
    command: [backup, "${BACKUP_LOCATION:-/var/lib/epochfence/backup}", --every, 1m, --metrics-address, "0.0.0.0:9464"]
    restart: on-failure
    environment:
      <<: *environment
      # Passed on only if they are set.
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_SESSION_TOKEN:
      AWS_REGION:
      AWS_ENDPOINT_URL:
      AWS_ALLOW_HTTP:
    volumes:
      - backup-data:/var/lib/epochfence
    healthcheck: *healthcheck

  console:
    <<: *epochfence
    command: [console, --listen, "0.0.0.0:9470"]
    profiles: [monitoring]
    environment:
      <<: *environment
      EPOCHFENCE_CONSOLE_TOKEN: ${EPOCHFENCE_CONSOLE_TOKEN:-}
    ports:
      - "127.0.0.1:9470:9470"

  serve:
    <<: *epochfence
    command: [serve, /etc/epochfence/tools.toml, --listen, "0.0.0.0:8080", --name, serve, --metrics-address, "0.0.0.0:9464"]
    profiles: [serve]
    restart: on-failure
    environment:
      <<: *environment
      EPOCHFENCE_HTTP_TOKEN: ${EPOCHFENCE_HTTP_TOKEN:-}
    volumes:
      - ${SERVE_CONFIG:-./docker/tools.toml}:/etc/epochfence/tools.toml:ro
      - serve-journal:/var/lib/epochfence
    extra_hosts: ["host.docker.internal:host-gateway"]
    ports:
      - "127.0.0.1:8080:8080"
    healthcheck: *healthcheck
    stop_grace_period: 40s

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    volumes:
      - ./docker/monitoring/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./examples/alerts.yaml:/etc/prometheus/alerts.yaml:ro
    extra_hosts: ["host.docker.internal:host-gateway"]
    ports:
      - "127.0.0.1:9090:9090"

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    environment:
      # Anyone on this machine may view, and password logins are off.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/epochfence.json
    volumes:
      - ./docker/monitoring/grafana-datasource.yaml:/etc/grafana/provisioning/datasources/epochfence.yaml:ro
      - ./docker/monitoring/grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/epochfence.yaml:ro
      - ./docker/monitoring/dashboard.json:/etc/grafana/dashboards/epochfence.json:ro
    ports:
      - "127.0.0.1:3000:3000"

  demo:
    <<: *epochfence
    command: [demo]
    profiles: [demo]

volumes:
  serve-journal:
  kafka-data:
  publisher-state:
  backup-data:
