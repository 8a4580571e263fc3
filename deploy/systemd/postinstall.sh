#!/bin/sh
# The deb and rpm packages never start or restart the service: members restart one at a time.
set -e
getent passwd coordd >/dev/null ||
	useradd --system --user-group --no-create-home --home-dir /var/lib/coordd --shell /usr/sbin/nologin coordd
[ ! -d /run/systemd/system ] || systemctl daemon-reload
