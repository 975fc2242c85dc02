#!/bin/sh
# Runs after the files are gone: as postrm of the .deb, as %postun of the .rpm, and in install.sh --remove.
if [ "${1:-}" = purge ]; then
  rm -f /etc/countersign/server.token /etc/countersign/agent.token # init stored them, so dpkg does not know them
fi
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
fi
