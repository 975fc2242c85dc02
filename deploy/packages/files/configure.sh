#!/bin/sh
# Runs after the files are in place: as postinst of the .deb, as %post of the .rpm, and at the end of install.sh.
# It enables and starts nothing, because a member's first start begins a cluster.
set -e
case "${1:-}" in abort-*) exit 0 ;; esac

getent group countersign >/dev/null || groupadd --system countersign
getent passwd countersign >/dev/null ||
  useradd --system --gid countersign --home-dir /var/lib/countersign --no-create-home \
    --shell "$(command -v nologin || echo /bin/false)" --comment Countersign countersign

bin=${COUNTERSIGN_BINDIR:-/usr/bin}
if [ "$bin" = /usr/bin ] && [ -e /usr/local/bin/countersign ]; then
  echo "countersign: /usr/local/bin/countersign hides the program of this package: remove it" >&2
fi

[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload

# restart takes a program, whose unit has the same name, and the name of its configuration file.
restart() {
  # try-restart would skip a service that waits for its cluster.
  case $(systemctl is-active "$1.service" || true) in active | activating) ;; *) return 0 ;; esac
  # A unit of the administrator's may have the same name, and run another program or read another file.
  start=$(systemctl show -p ExecStart "$1.service")
  case $start in *"path=$bin/$1 "*) ;; *) return 0 ;; esac
  policy=0
  [ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d "$1" restart || policy=$?
  if [ "$policy" = 101 ]; then
    echo "countersign: policy-rc.d forbids a restart, so $1 still runs the old release: systemctl restart $1" >&2
  elif [ -z "${start##*" /etc/countersign/$2 "*}" ] && ! "$bin/$1" config check "/etc/countersign/$2" >/dev/null; then
    echo "countersign: $1 still runs the old release: mend /etc/countersign/$2, then: systemctl restart $1" >&2
  else
    systemctl restart --no-block "$1.service" # a wait for the cluster must not hold up the package manager
  fi
}
restart countersign server.yaml
restart countersign-agent agent.yaml
