# Two services that call each other by mutual TLS, for development only. docs/start/develop.md is the guide.
name: countersign-example

x-workload: &workload
  build:
    context: .
    args:
      AGENT_IMAGE: ${COUNTERSIGN_REGISTRY:-countersign.io}/countersign-agent:local
  pid: service:pids
  cap_drop: [ALL]
  security_opt: [no-new-privileges] # a service that could change its user could take another's identity
  environment:
    SPIFFE_ENDPOINT_SOCKET: unix:///run/spiffe/agent.sock
  volumes:
    - socket:/run/spiffe:ro
  depends_on: [ca]

services:
  # The agent must see the processes that call it, so all services share one PID namespace. A namespace ends with its
  # first process. This idle service owns it, so that the others can restart.
  pids:
    image: docker.io/library/python:3.15-slim
    command: [sleep, infinity]
    init: true
    user: "65534:65534"
    network_mode: none

  ca:
    image: ${COUNTERSIGN_REGISTRY:-countersign.io}/countersign:local
    command: [dev, --apply, /access.yaml, --data, /data/dev, --agent-socket, /run/spiffe/agent.sock]
    pid: service:pids
    cgroup: host # to see which container a process is in
    user: "0:0"
    cap_add: [SYS_PTRACE] # to inspect the processes of other users
    network_mode: none
    environment:
      COUNTERSIGN_ADMIN_SOCKET: /data/dev/admin.sock
    volumes:
      - ./access.yaml:/access.yaml:ro,z
      - data:/data
      - socket:/run/spiffe

  web:
    <<: *workload
    user: "10001:10001"
    command: >
      /countersign-agent exec --inbound :8443=127.0.0.1:8080 --outbound 127.0.0.1:9000=api:8443,spiffe://dev.test/api
      --same-user=false -- python3 /app.py web

  api:
    <<: *workload
    user: "10002:10002"
    command: >
      /countersign-agent exec --inbound :8443=127.0.0.1:8080 --outbound 127.0.0.1:9000=web:8443,spiffe://dev.test/web
      --same-user=false -- python3 /app.py api

volumes:
  data: # the CA's keys and the admin socket
  socket: # only the agent's socket
