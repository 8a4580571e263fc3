# The archives and packages of `make release`. GoReleaser only builds them, as a snapshot, so that they
# can be tested before they are published.
version: 2
project_name: coordd
dist: dist/build

snapshot:
  version_template: "{{ .Env.VERSION }}"

builds:
  - main: ./cmd/coordd
    env: [CGO_ENABLED=0]
    targets: [linux_amd64, linux_arm64, darwin_amd64, darwin_arm64]
    flags: [-trimpath]
    ldflags: [-s -w]
    mod_timestamp: "{{ .CommitTimestamp }}"

archives:
  - files:
      - LICENSE
      - README.md
      - CHANGELOG.md
      - deploy/coordd.yaml
      - deploy/systemd/*.service
      - deploy/systemd/*.timer
      - {src: bin/man/*.1.gz, dst: man/man1, strip_parent: true}

nfpms:
  - formats: [deb, rpm]
    description: Lease service with fencing tokens that survives the loss of a site
    homepage: https://github.com/coordd/coordd
    maintainer: The coordd authors
    license: Apache-2.0
    section: net
    overrides:
      deb: {dependencies: [ca-certificates, passwd]}
      rpm: {dependencies: [ca-certificates, /usr/sbin/useradd]}
    contents:
      - {src: deploy/systemd/coordd.service, dst: /usr/lib/systemd/system/coordd.service}
      - {src: deploy/systemd/coordd-cron@.service, dst: /usr/lib/systemd/system/coordd-cron@.service}
      # No file goes into /etc, where a change would make an upgrade ask which version to keep.
      - {dst: /etc/coordd, type: dir, file_info: {mode: 0755}}
      - {src: deploy/coordd.yaml, dst: /usr/share/coordd/coordd.yaml, file_info: {mode: 0644}}
      - {src: bin/man/*.1.gz, dst: /usr/share/man/man1/, file_info: {mode: 0644}}
      - {src: LICENSE, dst: /usr/share/doc/coordd/copyright}
    scripts:
      postinstall: deploy/systemd/postinstall.sh
      preremove: deploy/systemd/preremove.sh
