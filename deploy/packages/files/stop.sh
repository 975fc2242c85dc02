#!/bin/sh
# Runs before the files go: as prerm of the .deb ("remove"), as %preun of the .rpm ("0"), and in install.sh --remove.
# An upgrade calls it with other arguments. The data and the users that own it always stay.
set -e
case "${1:-}" in remove | 0) ;; *) exit 0 ;; esac
[ "${2:-}" != in-favour ] || exit 0 # countersign-pkcs11 takes this package's place, and restarts the services

for job in countersign-check countersign-rehearse; do
  [ ! -e /etc/systemd/system/$job.timer ] || continue # a timer of the administrator's with the same name
  [ ! -d /run/systemd/system ] || systemctl stop $job.timer $job.service || true
  link=/etc/systemd/system/timers.target.wants/$job.timer
  [ ! -L $link ] || echo "countersign: $job.timer is stopped and disabled." \
    "If another package takes this one's place, run: systemctl enable --now $job.timer" >&2
  rm -f $link
done

wants=/etc/systemd/system/multi-user.target.wants
# instances lists the proxies and file writers that are enabled or running.
instances() {
  { ls $wants || true; systemctl list-units --plain --no-legend --full 'countersign-*@*' || true; } 2>/dev/null |
    sed -nE 's/^ *(countersign-(proxy|files)@[^ ]+)\.service.*/\1/p' | sort -u
}

for unit in $(instances) countersign countersign-agent; do
  program=countersign-agent
  [ "$unit" != countersign ] || program=countersign
  if [ -d /run/systemd/system ]; then
    case $(systemctl show -p ExecStart "$unit.service") in
      *"path=${COUNTERSIGN_BINDIR:-/usr/bin}/$program "*) systemctl stop "$unit.service" ;;
      *path=*) continue ;; # a unit of the administrator's, which runs another program
    esac
  fi
  link=$wants/$unit.service
  # apt and dnf also come here when they exchange the packages with and without PKCS#11.
  [ ! -L "$link" ] || echo "countersign: $unit is stopped and disabled." \
    "If another package takes this one's place, run: systemctl enable --now $unit" >&2
  rm -f "$link"
done
