#!/bin/sh
# Runs before the files go: as prerm of the .deb ("remove"), as %preun of the .rpm ("0"), and in install.sh --remove.
# An upgrade calls it with other arguments. The data and the users that own it always stay.
set -e
case "${1:-}" in remove | 0) ;; *) exit 0 ;; esac
[ "${2:-}" != in-favour ] || exit 0 # countersign-pkcs11 takes this package's place, and restarts the services

for program in countersign countersign-agent; do
  if [ -d /run/systemd/system ]; then
    case $(systemctl show -p ExecStart "$program.service") in
      *"path=${COUNTERSIGN_BINDIR:-/usr/bin}/$program "*) systemctl stop "$program.service" ;;
      *path=*) continue ;; # a unit of the administrator's, which runs another program
    esac
  fi
  link=/etc/systemd/system/multi-user.target.wants/$program.service
  # apt and dnf also come here when they exchange the packages with and without PKCS#11.
  [ ! -L "$link" ] || echo "countersign: $program is stopped and disabled." \
    "If another package takes this one's place, run: systemctl enable --now $program" >&2
  rm -f "$link"
done
