#!/bin/sh
# Runs before the files go: as prerm of the .deb ("remove"), as %preun of the .rpm ("0"), and in install.sh --remove.
# An upgrade calls it with other arguments. The data and the user that owns it always stay.
set -e
case "${1:-}" in remove | 0) ;; *) exit 0 ;; esac

if [ -d /run/systemd/system ]; then
  systemctl stop countersign-agent.service countersign.service
fi
rm -f /etc/systemd/system/multi-user.target.wants/countersign.service \
  /etc/systemd/system/multi-user.target.wants/countersign-agent.service
