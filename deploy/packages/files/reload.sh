#!/bin/sh
# Runs after the files are gone: as postrm of the .deb, as %postun of the .rpm, and in install.sh --remove.
# A purge leaves the files alone if the other package, with or without PKCS#11, uses them now.
if [ "${1:-}" = purge ] && [ ! -e /usr/bin/countersign ]; then
  rm -f /etc/countersign/server.token /etc/countersign/agent.token # init stored them, so dpkg does not know them
  rm -f /etc/countersign/agent.name /etc/countersign/server.yaml.started # an earlier release wrote the latter
  rm -f /etc/systemd/system/countersign-agent.service.d/10-read-all.conf \
    /etc/systemd/system/countersign-agent.service.d/10-shared-user.conf
  rmdir /etc/systemd/system/countersign-agent.service.d 2>/dev/null || true
  for dropin in /etc/systemd/system/countersign-proxy@?*.service.d/00-users.conf; do
    grep -qs '^# Written by an upgrade' "$dropin" || continue
    rm -f "$dropin"
    rmdir "${dropin%/*}" 2>/dev/null || true
  done
fi
# After a downgrade or a removal, proxies may be set up under a release whose unit does not ask for --same-user. The next
# upgrade must then look at them again.
grep -qs -e --same-user /usr/lib/systemd/system/countersign-proxy@.service || rm -f /etc/countersign/proxies.upgraded
# After a downgrade the agent runs as the member's user again, and needs the files that its configuration names.
# systemd hands back the folders of the unit.
if grep -qsx User=countersign /usr/lib/systemd/system/countersign-agent.service; then
  sed 's/^ *#.*//; s/ #.*//' /etc/countersign/agent.yaml 2>/dev/null |
    grep -oE "\"/[^\"]*|'/[^']*|[ :]/[^/,}][^,}]*" | sed 's/^.//; s/[[:space:]/]*$//' | while read -r path; do
    for file in "$path" "${path%/*}"; do
      [ "$(stat -c %U "$file" 2>/dev/null)" != countersign-agent ] ||
        chown -hR --from=countersign-agent countersign "$file"
    done
  done
fi
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
fi
