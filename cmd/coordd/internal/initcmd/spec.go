package initcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/leases"
)

// spec is a validated cluster file.
type spec struct {
	ephemeral        bool // each of members stands for any number of replicas
	members, clients []identity
	stores           []replicated.Replica
	urls             []string // of the stores, as members see them
	settings         setup.Settings
	policy           policy
	attached         map[string][]byte // files that every member gets a copy of, by name
}

// identity is a member or a client. A client has only a name.
type identity struct {
	name, site, address string
	hosts               []string
	config              map[string]any // keys of coordd serve
}

type policy struct {
	Issuers []map[string]string `json:"issuers" yaml:"issuers,omitempty"`
	Rules   []map[string]any    `json:"rules"   yaml:"rules"`
	Revoked []string            `json:"revoked" yaml:"revoked,omitempty"`
}

// parser builds a spec, and keeps the first error.
type parser struct {
	spec
	file *configfile.File
	used map[string]int // the line of each value that must be unique
	err  error
}

// readSpec validates a cluster file without sending a request. The caller must close the stores, even after an error.
func readSpec(ctx context.Context, name string, saved state) (spec, error) {
	file, err := configfile.Read(name)
	if err != nil {
		return spec{}, err
	}

	p := parser{file: file, used: map[string]int{}, spec: spec{attached: map[string][]byte{}}}
	var members, stores, clients []yaml.Node
	var serve, extra yaml.Node
	s := &p.settings
	keys := p.decode(file.Root, "members stores", fields{
		"ephemeral": &p.ephemeral,
		"members":   &members, "stores": &stores, "clients": &clients, "serve": &serve, "policy": &extra,
		"authority-lease": &s.Lease, "min-grace-period": &s.MinGracePeriod,
		"shards": &s.Shards.Count, "shard-bytes": &s.Shards.Bytes,
	})

	invalid := flagset.Keys.Rename(cmp.Or(s.Validate(), saved.allows(*s)))
	if e, ok := errors.AsType[*leases.InvalidError](invalid); ok {
		p.check(keys[e.Field], e)
	}
	if saved.Ephemeral != nil && *saved.Ephemeral != p.ephemeral {
		p.check(cmp.Or(keys["ephemeral"], file.Root),
			fmt.Errorf("ephemeral cannot change after the first run; set it to %t", *saved.Ephemeral))
	}

	for _, n := range members {
		p.member(&n, &serve)
	}

	for i, n := range stores {
		// Members list a fourth store while it replaces another.
		if i > replicated.MaxStores || i == replicated.MaxStores && saved.ArbiterID == "" {
			p.check(&n, fmt.Errorf("an arbiter has at most %d stores", replicated.MaxStores))
		}
		p.store(ctx, &n)
	}
	if !extra.IsZero() {
		p.decode(&extra, "",
			fields{"issuers": &p.policy.Issuers, "rules": &p.policy.Rules, "revoked": &p.policy.Revoked})
	}

	for _, n := range clients {
		p.client(&n)
	}
	if len(p.policy.Rules) == 0 {
		p.check(file.Root, errors.New("clients is missing or empty"))
	}

	p.checkPolicy(&extra, p.policy)
	for _, entry := range p.policy.Revoked {
		_, name, _ := strings.Cut(entry, ":")
		if slices.ContainsFunc(p.members, func(m identity) bool { return m.name == name }) {
			p.check(&extra, fmt.Errorf("%s is both listed and revoked; remove it from members", name))
		}
	}

	for _, issuer := range p.policy.Issuers {
		if issuer["ca"] != "" {
			issuer["ca"] = p.attach(&extra, issuer["ca"])
		}
	}
	return p.spec, p.err
}

func (p *parser) check(n *yaml.Node, err error) {
	if err != nil && p.err == nil {
		p.err = fmt.Errorf("%s: line %d: %w", p.file.Name, n.Line, err)
	}
}

// unique ignores case, as host names and some file systems do.
func (p *parser) unique(n *yaml.Node, what string) {
	if first := p.used[strings.ToLower(what)]; first != 0 {
		p.check(n, fmt.Errorf("%s is already used on line %d", what, first))
	}
	p.used[strings.ToLower(what)] = n.Line
}

// fields maps each allowed key to a pointer for its value.
type fields map[string]any

// decode reads a mapping, and returns the node of each value. Its errors quote no value, which may be secret.
func (p *parser) decode(n *yaml.Node, required string, into fields) map[string]*yaml.Node {
	found := map[string]*yaml.Node{}
	allowed := strings.Join(slices.Sorted(maps.Keys(into)), ", ")
	for _, pair := range p.pairs(n) {
		key := pair[0]
		value := pair[1]
		found[key.Value] = value
		if into[key.Value] == nil {
			p.check(key, fmt.Errorf("unknown key %q; want %s", key.Value, allowed))
		} else if value.Decode(into[key.Value]) != nil {
			p.check(key, fmt.Errorf("invalid %s: want %s", key.Value, describe(into[key.Value])))
		}
	}

	for key := range strings.FieldsSeq(required) {
		if v := found[key]; v == nil || v.Tag == "!!null" || v.Value == "" && len(v.Content) == 0 {
			p.check(cmp.Or(v, n), fmt.Errorf("%s is missing or empty", key))
		}
	}
	return found
}

func describe(target any) string {
	switch target.(type) {
	case *string:
		return "a string"
	case *bool:
		return "true or false"
	case *uint32:
		return "a non-negative integer"
	case *time.Duration:
		return "a duration such as 30s"
	}
	return "a list"
}

// pairs returns the keys and values of a mapping, which may be absent.
func (p *parser) pairs(n *yaml.Node) (pairs [][]*yaml.Node) {
	n = cmp.Or(n.Alias, n)
	if n.Kind != yaml.MappingNode && n.ShortTag() != "!!null" {
		p.check(n, errors.New("want a mapping of the form key: value; see coordd init --example"))
		return nil
	}
	for pair := range slices.Chunk(n.Content, 2) {
		if slices.ContainsFunc(pairs, func(o []*yaml.Node) bool { return o[0].Value == pair[0].Value }) {
			p.check(pair[0], fmt.Errorf("duplicate key %s", pair[0].Value))
		}
		pairs = append(pairs, pair)
	}
	return pairs
}

// reservedKeys lists the keys of coordd serve that init sets, or that contradict those.
var reservedKeys = strings.Fields("name site advertise cert key ca policy arbiter arbiter-id bootstrap first-epoch")

func (p *parser) member(n, common *yaml.Node) {
	var m identity
	var own yaml.Node
	keys := p.decode(n, "name site address",
		fields{"name": &m.name, "site": &m.site, "address": &m.address, "hosts": &m.hosts, "serve": &own})
	host, port, err := flagset.SplitAddress(m.address)
	if err != nil {
		p.check(keys["address"], fmt.Errorf("invalid address %q: %w", m.address, err))
	}

	m.hosts = append(m.hosts, host)
	p.check(n, pki.Validate(m.name, m.hosts...))
	p.unique(n, "the name "+m.name)
	p.unique(n, "the address "+m.address)

	// The address may be on no interface, as behind NAT.
	m.config = map[string]any{"name": m.name, "site": m.site, "advertise": m.address, "listen": fmt.Sprint(":", port)}
	if host == "localhost" || net.ParseIP(host).IsLoopback() {
		m.config["listen"] = m.address
	}

	lines := map[string]*yaml.Node{"name": keys["name"], "site": keys["site"], "advertise": keys["address"]}
	for _, pair := range slices.Concat(p.pairs(common), p.pairs(&own)) {
		var value any
		key := pair[0]
		p.check(key, pair[1].Decode(&value))
		if slices.Contains(reservedKeys, key.Value) {
			p.check(key, fmt.Errorf("coordd init decides %s; remove it from serve", key.Value))
		}
		if key.Value == "ephemeral" {
			p.check(key, errors.New("ephemeral applies to the whole cluster; move it to the top level"))
		}
		m.config[key.Value], lines[key.Value] = value, key
	}
	if p.ephemeral {
		m.config["ephemeral"] = true
	} else if m.config["data-dir"] == nil && m.config["memory"] != true {
		m.config["data-dir"] = "/var/lib/coordd" // the only one that the systemd unit may write
	}
	if dir, _ := m.config["data-dir"].(string); filepath.IsAbs(dir) && m.config["listen"] == m.address {
		p.unique(n, "data-dir "+dir+" on "+host)
	}
	if m.config["http"] == nil {
		p.unique(n, "the address "+net.JoinHostPort(host, fmt.Sprint(port+1)))
	}

	key, err := memberconfig.CheckKeys(m.config)
	p.check(cmp.Or(lines[key], n), err)

	// Each replica chooses these itself. They stay until here, or the check would look for this machine's address.
	if p.ephemeral {
		delete(m.config, "name")
		delete(m.config, "advertise")
		m.hosts = append(m.hosts, pki.EphemeralHost)
	}

	p.members = append(p.members, m)
}

func (p *parser) store(ctx context.Context, n *yaml.Node) {
	if len(strings.Fields(n.Value)) != 1 {
		p.check(n, errors.New("want a store's URL, without spaces"))
	}
	p.urls = append(p.urls, storeurl.ReplaceFiles(n.Value, func(path string) string { return p.attach(n, path) }))
	r, err := cli.OpenReplica(ctx, storeurl.ReplaceFiles(n.Value, p.file.Resolve), nil)
	p.check(n, err)
	if err == nil {
		p.unique(n, r.Name)
		p.stores = append(p.stores, r)
	}
}

// attach gives every member a copy of a file, if its path is relative. It returns the path for members.
func (p *parser) attach(n *yaml.Node, path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	data, err := os.ReadFile(p.file.Resolve(path))
	p.check(n, err)
	name := filepath.Base(path)
	if old, ok := p.attached[name]; ok && !slices.Equal(old, data) || slices.Contains(memberFiles, name) {
		p.check(n, fmt.Errorf("members already get a file named %s; rename %s", name, path))
	}
	p.attached[name] = data
	return name
}

func (p *parser) client(n *yaml.Node) {
	var (
		name    string
		names   []string
		verbs   = []string{string(auth.Acquire)}
		ttl     time.Duration
		percent uint32
	)

	keys := p.decode(n, "name names",
		fields{"name": &name, "names": &names, "verbs": &verbs, "max-ttl": &ttl, "max-percent": &percent})
	p.check(n, pki.Validate(name))
	p.unique(n, "the name "+name)
	rule := map[string]any{
		"subjects": []string{"cert:" + name}, "names": names, "verbs": verbs,
		"max-ttl": ttl.String(), "max-percent": percent,
	}

	maps.DeleteFunc(rule, func(key string, _ any) bool { return strings.HasPrefix(key, "max-") && keys[key] == nil })
	p.checkPolicy(n, policy{Rules: []map[string]any{rule}})
	p.clients, p.policy.Rules = append(p.clients, identity{name: name}), append(p.policy.Rules, rule)
}

func (p *parser) checkPolicy(n *yaml.Node, policy policy) {
	text, err := json.Marshal(policy)
	padding := strings.Repeat("\n", max(n.Line-1, 0)) // so that the decoder's errors have the line of n
	p.check(n, cmp.Or(err, auth.CheckPolicy(append([]byte(padding), text...), filepath.Dir(p.file.Path))))
}
