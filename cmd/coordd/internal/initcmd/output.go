package initcmd

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	datadir "github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/leases"
)

const (
	stateFile, configFile, policyFile = "ids.yaml", "coordd.yaml", "policy.yaml"

	day        = 24 * time.Hour
	caLifetime = 3650 * day
)

// memberFiles lists what init generates for each member.
var memberFiles = []string{configFile, policyFile, "ca.pem", "member.pem", "member.key"}

// state records the arbiter that the first run initialized.
type state struct {
	ArbiterID      string            `yaml:"arbiter-id"`
	ClusterID      string            `yaml:"cluster-id"`
	Lease          time.Duration     `yaml:"authority-lease"`
	MinGracePeriod time.Duration     `yaml:"min-grace-period"`
	Shards         uint32            `yaml:"shards"`
	ShardBytes     uint32            `yaml:"shard-bytes"`
	Ephemeral      *bool             `yaml:"ephemeral"` // nil if unknown
	Holders        []string          `yaml:"holders"`   // of keys at the last run; see spec.holders
	Stores         map[string]string `yaml:"stores"`    // the URL of each store that was ever listed, by name
}

// allows returns a *leases.InvalidError if a setting differs from the arbiter's.
func (s state) allows(wanted setup.Settings) error {
	return wanted.Match(setup.Settings{
		Lease: s.Lease, MinGracePeriod: s.MinGracePeriod, Shards: leases.Shards{Count: s.Shards, Bytes: s.ShardBytes},
	})
}

// outputDir is the directory that init writes: first the CA, then the state, and then the rest. Each step is atomic.
// So a missing part means an interrupted run if no later part exists, and a loss otherwise.
type outputDir string

func (d outputDir) path(parts ...string) string {
	return filepath.Join(string(d), filepath.Join(parts...))
}

func (d outputDir) has(parts ...string) bool {
	_, err := os.Lstat(d.path(parts...))
	return !errors.Is(err, fs.ErrNotExist)
}

// load returns the zero state before the first run.
func (d outputDir) load() (s state, _ error) {
	if !d.has(stateFile) && !d.has("members") && !d.has("clients") {
		return s, nil
	}
	if err := d.completeSwitch(); err != nil {
		return s, err
	}

	text, err := os.ReadFile(d.path(stateFile))
	if err = cmp.Or(err, yaml.Unmarshal(text, &s)); err == nil {
		if _, bad := leases.ParseID(s.ClusterID); bad != nil || !replicated.ValidID(s.ArbiterID) {
			err = errors.New("an ID is invalid")
		}
	}
	if err != nil {
		return s, fmt.Errorf("%s: %w; restore it, or write it with a member's arbiter-id and a client's cluster-id",
			d.path(stateFile), cli.WithoutPath(err))
	} else if !d.has(currentCA, "ca.pem") {
		return s, fmt.Errorf("%s is missing, and members would not trust a new CA; restore it",
			d.path(currentCA, "ca.pem"))
	}
	return s, nil
}

// create writes the CA, unless it exists, and the state.
func (d outputDir) create(info setup.Info, ephemeral bool) (state, error) {
	set := info.Settings
	s := state{
		ArbiterID: info.ID, ClusterID: info.Cluster.String(), Ephemeral: &ephemeral,
		Lease: set.Lease, MinGracePeriod: set.MinGracePeriod, Shards: set.Shards.Count, ShardBytes: set.Shards.Bytes,
	}

	needsCA := !d.has(currentCA)
	if needsCA && info.Claimed {
		return s, cli.Usagef("cluster %s already uses these stores, and would not trust a new CA; "+
			"pass its directory as --output-dir, or put its ca.pem and ca.key in %s", s.ClusterID, d.path(currentCA))
	}

	if err := d.hideFromGit(); err != nil {
		return s, err
	}

	if needsCA {
		if err := d.createCA(currentCA); err != nil {
			return s, err
		}
	}

	return s, d.save(s)
}

func (d outputDir) save(s state) error {
	_, err := update(d.path(stateFile), render("Keep it: with it, init never initializes stores again.", s))
	return err
}

// hideFromGit writes a .gitignore, unless the user has one there.
func (d outputDir) hideFromGit() error {
	if d.has(".gitignore") {
		return nil
	}

	_, err := update(
		d.path(".gitignore"),
		[]byte("# Written by coordd init. This directory has keys and passwords.\n*\n"),
	)
	return err
}

// directory describes the files of a member or a client.
type directory struct {
	Name    string    `json:"name"`
	Path    string    `json:"path"`
	Address string    `json:"address,omitempty"`
	Changed []string  `json:"changed"` // the files that this run wrote
	Expires time.Time `json:"expires"` // of the certificate
	isNew   bool
}

const generated = "Edit the cluster file instead, and run it again."

// writeAll updates the directories of the members and the clients.
func (o *options) writeAll(s spec, ids state) (members, clients []directory, _ error) {
	revoked, err := o.dir.revokedKeys()
	if err != nil {
		return nil, nil, err
	}

	s.policy.Revoked = slices.Concat(s.policy.Revoked, revoked)

	var addrs []string
	for _, m := range s.members {
		files := maps.Clone(s.attached)
		files[policyFile] = render(generated, s.policy)
		maps.Copy(m.config, map[string]any{"arbiter": s.urls, "arbiter-id": ids.ArbiterID, "policy": policyFile})
		dir, err := o.write("member", m, files)
		if err != nil {
			return nil, nil, err
		}
		members, addrs = append(members, dir), append(addrs, m.address)
	}

	for _, c := range s.clients {
		c.config = map[string]any{"addr": addrs, "cluster-id": ids.ClusterID}
		dir, err := o.write("client", c, map[string][]byte{})
		if err != nil {
			return nil, nil, err
		}
		clients = append(clients, dir)
	}
	return members, clients, nil
}

// write updates a directory with files, the configuration and the credentials.
func (o *options) write(role string, id identity, files map[string][]byte) (directory, error) {
	cert, err := pki.Ensure(o.dir.path(currentCA), id.name, time.Duration(o.days)*day, o.renew, id.hosts...)
	if err != nil {
		return directory{}, err
	}
	if files["ca.pem"], err = o.dir.trustedCAs(); err != nil {
		return directory{}, err
	}

	for name, source := range map[string]string{role + ".pem": cert.Cert, role + ".key": cert.Key} {
		if files[name], err = os.ReadFile(source); err != nil {
			return directory{}, err
		}
	}

	maps.Copy(id.config, map[string]any{"ca": "ca.pem", "cert": role + ".pem", "key": role + ".key"})
	files[configFile] = render(generated, id.config)
	dir := directory{
		Name: id.name, Path: o.dir.path(role+"s", id.name), Address: id.address, Expires: cert.Expires,
		Changed: []string{},
	}

	for _, name := range slices.Sorted(maps.Keys(files)) {
		if changed, err := update(filepath.Join(dir.Path, name), files[name]); err != nil {
			return dir, err
		} else if changed {
			dir.Changed = append(dir.Changed, name)
		}
	}

	dir.isNew = len(dir.Changed) == len(files)
	return dir, nil
}

func render(advice string, value any) []byte {
	text, _ := yaml.Marshal(value) // it holds only values that YAML can express
	return fmt.Appendf(nil, "# Written by coordd init. %s\n%s", advice, text)
}

// update atomically replaces a file that differs. Only the user can read it.
func update(path string, data []byte) (changed bool, _ error) {
	if old, err := os.ReadFile(path); err == nil && bytes.Equal(old, data) {
		return false, nil
	} else if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return false, err
	}
	return true, datadir.WriteFile(filepath.Dir(path), filepath.Base(path), data)
}

// unlisted returns the directories of a role that the cluster file no longer has.
func (d outputDir) unlisted(role string, listed []identity) (names []string) {
	entries, _ := os.ReadDir(d.path(role + "s")) // it may not exist
	for _, e := range entries {
		if e.IsDir() && !slices.ContainsFunc(listed, func(id identity) bool { return id.name == e.Name() }) {
			names = append(names, e.Name())
		}
	}
	return names
}
