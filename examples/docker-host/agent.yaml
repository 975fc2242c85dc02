# The agent's settings (docs/reference/settings.md). After a change, run: docker compose restart agent
version: 1
attest:
  join_token_file: /var/lib/countersign-agent/token
workload:
  docker:
    socket: /run/docker.sock
    labels: [org.example.service]
