# A cluster of three nodes on this machine (docs/containers.md):
#   docker compose up --wait
#   docker pull 127.0.0.1:5000/docker-hub/library/nginx
name: flotilla

x-confined: &confined
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *confined
  read_only: true
  image: flotilla:0.4.0${IMAGE_VARIANT:+-}${IMAGE_VARIANT:-}
  # n1 builds the image if it is missing. Docker Hub must not be asked for this name.
  pull_policy: never
  # The script generates the secrets in their volume, and adds the cache rules.
  entrypoint: [flotilla-quickstart]
  env_file: [{path: node.env, required: false}]
  healthcheck:
    test: [CMD-SHELL, "flotilla admin ready && test -e /var/lib/flotilla/default-rules"]
    interval: 2s
    retries: 5
  # A node lets responses finish for 30 s, and then serves other nodes for up to 10 s.
  stop_grace_period: 1m
  # Encrypted images are scanned in /dev/shm. Only the part in use takes memory.
  shm_size: 2gb

x-environment: &environment
  FLOTILLA_CLUSTER_SEEDS: n1:5100,n2:5100,n3:5100
  FLOTILLA_PEER_LISTEN: 0.0.0.0:5100
  # The delay is for load balancers, and there is none.
  FLOTILLA_HTTP_DRAIN_DELAY_SECONDS: "0"

services:
  n1:
    <<: *node
    build:
      context: ../..
      dockerfile: deploy/container/Dockerfile
      target: ${IMAGE_VARIANT:-default}
      args: [BASE_IMAGE, BUILDER_IMAGE, TRIVY_IMAGE, BINARY, FLOTILLA_COMMIT]
    hostname: n1
    environment:
      <<: *environment
      FLOTILLA_HTTP_ADVERTISE: https://127.0.0.1:${N1_PORT:-5000}
    ports: ["127.0.0.1:${N1_PORT:-5000}:5000"]
    volumes: ["n1:/var/lib/flotilla", "secrets:/var/lib/flotilla-secrets"]

  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *environment
      FLOTILLA_HTTP_ADVERTISE: https://127.0.0.1:${N2_PORT:-5001}
    ports: ["127.0.0.1:${N2_PORT:-5001}:5000"]
    volumes: ["n2:/var/lib/flotilla", "secrets:/var/lib/flotilla-secrets"]

  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *environment
      FLOTILLA_HTTP_ADVERTISE: https://127.0.0.1:${N3_PORT:-5002}
    ports: ["127.0.0.1:${N3_PORT:-5002}:5000"]
    volumes: ["n3:/var/lib/flotilla", "secrets:/var/lib/flotilla-secrets"]

  prometheus:
    <<: *confined
    profiles: [monitoring]
    image: docker.io/prom/prometheus:v3.5.0
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro,z
      - ../monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro,z
      - prometheus:/prometheus

  # Grafana has no account and keeps no data: every visitor may look at the provisioned dashboard.
  grafana:
    <<: *confined
    profiles: [monitoring]
    image: docker.io/grafana/grafana:12.4.3
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/flotilla.json
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./grafana/datasources.yaml:/etc/grafana/provisioning/datasources/flotilla.yaml:ro,z
      - ./grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/flotilla.yaml:ro,z
      - ../monitoring/dashboard.json:/etc/grafana/dashboards/flotilla.json:ro,z

volumes:
  n1:
  n2:
  n3:
  secrets:
  prometheus:
