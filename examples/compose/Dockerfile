ARG AGENT_IMAGE=countersign.io/countersign-agent:local
FROM ${AGENT_IMAGE} AS agent

FROM docker.io/library/python:3.15-slim
COPY --from=agent /countersign-agent /countersign-agent
COPY app.py /app.py
