# A trial cluster: two members at each of two sites, with DynamoDB Local as the arbiter. Start it
# with `make compose`. It has no TLS and keeps everything in memory.
#
# All containers share one network namespace, so that the loopback addresses that members advertise
# work both inside it and on the host.
name: coordd

x-coordd: &coordd
  image: ${IMAGE:-coordd}
  pull_policy: never
  network_mode: service:dynamodb
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-member: &member
  <<: *coordd
  depends_on:
    create-table: {condition: service_completed_successfully}
  stop_grace_period: 15s
  environment:
    AWS_ACCESS_KEY_ID: local
    AWS_SECRET_ACCESS_KEY: local
    COORDD_ARBITER: dynamodb
    COORDD_ARBITER_ENDPOINT: http://127.0.0.1:8000
    COORDD_ARBITER_REGION: local
    COORDD_ADMIN_SOCKET: /var/lib/coordd/admin.sock
    COORDD_INSECURE: "true"

services:
  dynamodb:
    image: amazon/dynamodb-local:2.5.2
    command: -jar DynamoDBLocal.jar -inMemory -sharedDb -disableTelemetry
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8000"]
      interval: 2s
      retries: 30
    # Each member has a port for gRPC, the JSON API, and metrics.
    ports:
      - 127.0.0.1:7420-7421:7420-7421
      - 127.0.0.1:7423:7423
      - 127.0.0.1:7430-7431:7430-7431
      - 127.0.0.1:7433:7433
      - 127.0.0.1:7440-7441:7440-7441
      - 127.0.0.1:7443:7443
      - 127.0.0.1:7450-7451:7450-7451
      - 127.0.0.1:7453:7453

  create-table:
    <<: *coordd
    depends_on:
      dynamodb: {condition: service_healthy}
    environment: {AWS_ACCESS_KEY_ID: local, AWS_SECRET_ACCESS_KEY: local}
    command: arbiter create-table --endpoint http://127.0.0.1:8000 --region local --emulator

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
