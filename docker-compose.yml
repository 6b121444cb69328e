# The whole job on one machine: Apache Kafka, the topics, the processor.
#
#   docker compose up                      then, on this machine: EPOCHFENCE_BOOTSTRAP_SERVERS=127.0.0.1:9092
#   docker compose run --rm demo           the story of the ghost write, on this broker
#   docker compose down --volumes          ends it and forgets the data
#
# EPOCHFENCE_KAFKA_IMAGE   another image with the contract of apache/kafka
# EPOCHFENCE_KAFKA_PORT    the port on 127.0.0.1, if not 9092
# EPOCHFENCE_BASE_IMAGE    what the processor's image is built on, if not python:3.11-slim

x-epochfence: &epochfence
  image: epochfence/processor:local
  # Otherwise Compose first asks Docker Hub for this name, which is not ours there.
  pull_policy: never
  build:
    context: .
    args:
      BASE_IMAGE: ${EPOCHFENCE_BASE_IMAGE:-python:3.11-slim}
      # The same Python with a C compiler, which makes the processor three times as fast.
      BUILD_IMAGE: ${EPOCHFENCE_BASE_IMAGE:-python:3.11}
  environment:
    EPOCHFENCE_BOOTSTRAP_SERVERS: kafka:19092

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
      test: [CMD, /opt/kafka/bin/kafka-broker-api-versions.sh, --bootstrap-server, "localhost:9092"]
      interval: 5s
      timeout: 15s
      retries: 24
    # Killed in the middle of a commit, a broker without replicas may leave a transaction that never ends.
    stop_grace_period: 30s

  topics:
    <<: *epochfence
    command: [topics, apply]
    restart: "no"
    depends_on:
      kafka:
        condition: service_healthy

  processor:
    <<: *epochfence
    command: [run]
    restart: on-failure
    # SIGTERM: it commits what is decided, then leaves the group.
    stop_grace_period: 30s
    healthcheck:
      test: [CMD, /usr/local/bin/processor-health]
      interval: 5s
      timeout: 15s
      retries: 12
      start_period: 10s
    depends_on:
      kafka:
        condition: service_healthy
      topics:
        condition: service_completed_successfully

  demo:
    <<: *epochfence
    command: [demo]
    restart: "no"
    profiles: [demo]
    depends_on:
      kafka:
        condition: service_healthy

volumes:
  kafka-data:
