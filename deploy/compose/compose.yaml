# A trial cluster: two members at each of two sites, and an arbiter of three stores. Start it with
# `make compose`. It has no TLS and keeps everything in memory. In this directory:
#
#   docker compose pause aws-1 aws-2 dynamodb       # AWS goes silent, together with its store
#   docker compose unpause aws-1 aws-2 dynamodb     # it returns
#   docker compose pause azure-1 azure-2 azurite    # the same for Azure
#
# A store that is killed comes back empty, and has no vote until you add it again:
#
#   docker compose kill aws-1 aws-2 dynamodb
#   docker compose start aws-1 aws-2 dynamodb
#   docker compose run --rm init arbiter add 'dynamodb://coordd?region=local&endpoint=http://127.0.0.1:8000&site=aws'
#
# All containers share one network namespace, so that the loopback addresses that members advertise
# work both inside it and on the host.
name: coordd

x-environment: &environment
  COORDD_ARBITER: >-
    dynamodb://coordd?region=local&endpoint=http://127.0.0.1:8000&site=aws
    azblob://devstoreaccount1/coordd?endpoint=http://127.0.0.1:10000/devstoreaccount1&site=azure
    postgres://coordd@127.0.0.1:5432/coordd?sslmode=disable&site=third
  # Only for a trial. Real members need the ID that init prints; see docs/guides/arbiter.md.
  COORDD_ARBITER_ID: any
  AWS_ACCESS_KEY_ID: local
  AWS_SECRET_ACCESS_KEY: local
  # Azurite's documented default key.
  AZURE_STORAGE_KEY: Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==
  PGPASSWORD: local

x-coordd: &coordd
  image: ${IMAGE:-coordd}
  pull_policy: never
  network_mode: service:network
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# Members wait for init on their own. With depends_on, they could not restart while a store is down.
x-member: &member
  <<: *coordd
  stop_grace_period: 35s
  environment:
    <<: *environment
    COORDD_ADMIN_SOCKET: /var/lib/coordd/admin.sock
    COORDD_INSECURE: "true"

services:
  # This container only holds the network namespace, so that any other can be stopped.
  network:
    image: &postgres postgres:17-alpine
    command: sleep infinity
    init: true
  dynamodb:
    image: amazon/dynamodb-local:2.5.2
    network_mode: service:network
    command: -jar DynamoDBLocal.jar -inMemory -sharedDb -disableTelemetry
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8000"]
      interval: 2s
      retries: 30

  azurite:
    image: mcr.microsoft.com/azure-storage/azurite:3.35.0
    network_mode: service:network
    command: azurite-blob --inMemoryPersistence --silent --disableTelemetry --skipApiVersionCheck
    healthcheck:
      test: [CMD, node, -e, "net.connect(10000, '127.0.0.1', () => process.exit())"]
      interval: 2s
      retries: 30

  postgres:
    image: *postgres
    network_mode: service:network
    environment: {POSTGRES_USER: coordd, POSTGRES_PASSWORD: local}
    # Like the other stores, it starts empty. Otherwise init would refuse after a restart of all three.
    tmpfs: [/var/lib/postgresql/data]
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, coordd]
      interval: 2s
      retries: 30

  init:
    <<: *coordd
    depends_on:
      dynamodb: {condition: service_healthy}
      azurite: {condition: service_healthy}
      postgres: {condition: service_healthy}
    environment: *environment
    command: arbiter init

  aws-1:
    <<: *member
    command: >-
      serve --name aws-1 --site aws --advertise 127.0.0.1:7420
      --listen 0.0.0.0:7420 --http 0.0.0.0:7421 --metrics 0.0.0.0:7423

  aws-2:
    <<: *member
    command: >-
      serve --name aws-2 --site aws --advertise 127.0.0.1:7430
      --listen 0.0.0.0:7430 --http 0.0.0.0:7431 --metrics 0.0.0.0:7433

  azure-1:
    <<: *member
    command: >-
      serve --name azure-1 --site azure --advertise 127.0.0.1:7440
      --listen 0.0.0.0:7440 --http 0.0.0.0:7441 --metrics 0.0.0.0:7443

  azure-2:
    <<: *member
    command: >-
      serve --name azure-2 --site azure --advertise 127.0.0.1:7450
      --listen 0.0.0.0:7450 --http 0.0.0.0:7451 --metrics 0.0.0.0:7453
