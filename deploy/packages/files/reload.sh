#!/bin/sh
# Runs after the files are gone: as postrm of the .deb, as %postun of the .rpm, and in install.sh --remove.
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
fi
