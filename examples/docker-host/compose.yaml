# A lasting installation on one Docker host. docs/install/compose.md is the guide.
name: countersign

x-confined: &confined
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  read_only: true

# Root without any capability, because new volumes belong to root.
x-countersign: &countersign
  <<: *confined
  image: ${COUNTERSIGN_REGISTRY:-countersign.io}/countersign:${COUNTERSIGN_VERSION:-local}
  user: "0:0"

x-step: &step
  <<: *countersign
  network_mode: none

x-admin-step: &admin-step
  <<: *step
  depends_on:
    member: {condition: service_healthy}

x-agent-image: &agent-image ${COUNTERSIGN_REGISTRY:-countersign.io}/countersign-agent:${COUNTERSIGN_VERSION:-local}

x-workload: &workload
  <<: *confined
  build:
    context: ../compose
    args: {AGENT_IMAGE: *agent-image}
  restart: unless-stopped
  user: "10001:10001"
  tmpfs: [/tmp]
  volumes:
    - socket:/run/countersign:ro
  depends_on: [agent]

services:
  # "up" never runs these two services, so lost volumes cannot lead to a second CA. Both read the backup key from their
  # standard input. Run the first once, with: docker compose run --rm -T init < backup.key
  init: &setup
    <<: *step
    profiles: [setup]
    command: init first --ensure --name member --advertise member --shared-file /member.yaml --backup-key-file -
    volumes:
      - ./member.yaml:/member.yaml:ro
      - settings:/etc/countersign
      - data:/data
      - ./backups:/backups:ro

  restore:
    <<: *setup
    command: >
      init restore /backups/member --ensure --name member --advertise member
      --shared-file /member.yaml --backup-key-file -

  member:
    <<: *countersign
    command: server run
    restart: unless-stopped
    networks: [ca]
    volumes:
      - ./member.yaml:/member.yaml:ro
      - settings:/etc/countersign
      - data:/data
      - ./backups:/backups
      - admin:/run/countersign-member
    healthcheck:
      test: [CMD, /countersign, status]
      start_period: 1m

  # The services token, join and apply each run one command at every "up". Each is safe to repeat.
  token:
    <<: *admin-step
    command: token create --agent --name docker --label host=docker --write /token/token
    volumes:
      - admin:/run/countersign-member:ro
      - token:/token

  # An agent that has joined keeps its identity, and the new token expires unused.
  join:
    <<: *step
    command: init agent --ensure --token-file /token/token
    volumes:
      - ./agent.yaml:/etc/countersign/agent.yaml:ro
      - token:/token:ro
      - agent:/var/lib/countersign-agent
    depends_on:
      token: {condition: service_completed_successfully}

  apply:
    <<: *admin-step
    command: apply -f /access.yaml --owner compose --prune
    volumes:
      - ./access.yaml:/access.yaml:ro
      - admin:/run/countersign-member:ro

  agent:
    <<: *confined
    image: *agent-image
    command: run
    restart: unless-stopped
    # The agent identifies a caller by its process and its cgroup, so it must see both.
    pid: host
    cgroup: host
    cap_add: [SYS_PTRACE]
    networks: [ca]
    tmpfs: [/run/countersign-agent]
    volumes:
      - ./agent.yaml:/etc/countersign/agent.yaml:ro
      - agent:/var/lib/countersign-agent
      - socket:/run/countersign
      - /run/docker.sock:/run/docker.sock # this equals root on the host
    depends_on:
      join: {condition: service_completed_successfully}
      # If apply is refused, "up" warns, and the agent starts with the records that the member already has.
      apply: {condition: service_completed_successfully, required: false}

  web:
    <<: *workload
    labels: {org.example.service: web}
    command: >
      /countersign-agent exec --inbound :8443=127.0.0.1:8080 --outbound 127.0.0.1:9000=api:8443,spiffe://example.org/api
      --same-user=false -- python3 /app.py web

  api:
    <<: *workload
    labels: {org.example.service: api}
    command: >
      /countersign-agent exec --inbound :8443=127.0.0.1:8080 --outbound 127.0.0.1:9000=web:8443,spiffe://example.org/web
      --same-user=false -- python3 /app.py api

networks:
  ca: {internal: true} # only the agent reaches the member

volumes:
  settings: # server.yaml, the seal key, and the backup key in encrypted form
  data: # the CA, the secrets and the audit log
  admin: # the admin socket
  token: # the newest join token
  agent: # the key by which the agent is admitted again
  socket: # the Workload API; the only volume that services mount
