#!/bin/sh
# Runs after the files are in place: as postinst of the .deb, as %post of the .rpm, and at the end of install.sh.
# It enables and starts nothing, because a member's first start begins a cluster.
set -e
case "${1:-}" in abort-*) exit 0 ;; esac

getent group countersign >/dev/null || groupadd --system countersign
getent passwd countersign >/dev/null ||
  useradd --system --gid countersign --home-dir /var/lib/countersign --no-create-home \
    --shell "$(command -v nologin || echo /bin/false)" --comment Countersign countersign

[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload
for unit in countersign.service countersign-agent.service; do
  # try-restart would skip a service that waits for its cluster. That wait must not hold up the package manager either.
  case "$(systemctl is-active "$unit" || true)" in
    active | activating) systemctl restart --no-block "$unit" ;;
  esac
done
