#!/bin/sh
# The deb and rpm packages never start or restart the service: members restart one at a time.
set -e
getent passwd coordd >/dev/null ||
	useradd --system --user-group --no-create-home --home-dir /var/lib/coordd --shell /usr/sbin/nologin coordd
# This file holds the stores' credentials, and only systemd reads it. It is not part of the package, so
# an upgrade never asks about it.
[ -e /etc/coordd/coordd.env ] || install -m 600 /dev/null /etc/coordd/coordd.env
[ ! -d /run/systemd/system ] || systemctl daemon-reload
