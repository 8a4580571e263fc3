package client

import (
	"cmp"
	"errors"
	"os"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// DialConfig is Dial with the settings that the coordd command uses. It reads a client's file, such
// as one from coordd init. If file is empty, it reads the one in COORDD_CONFIG, if any.
//
// The variables COORDD_ADDR, COORDD_CLUSTER_ID, COORDD_SITE, COORDD_CA, COORDD_CERT, COORDD_KEY and
// COORDD_AUTH_TOKEN_FILE override the file, and opts override both. The default is [DefaultAddr]
// without TLS.
//
// It returns [leases.ErrInvalid] if a setting or a file is unusable.
func DialConfig(file string, opts ...Option) (*Client, error) {
	s, err := loadSettings(cmp.Or(file, os.Getenv("COORDD_CONFIG")))
	if err != nil {
		return nil, errs.Errorf(leases.ErrInvalid, "%v", err)
	}

	tls, err := s.tls()
	if err != nil {
		return nil, errs.Errorf(leases.ErrInvalid, "%v", err)
	}

	var cluster leases.ID
	if id := s["cluster-id"]; id != "" {
		cluster, err = leases.ParseID(id)
		if err != nil || cluster.IsZero() {
			return nil, leases.Invalidf("cluster-id", id, "32 hexadecimal digits that are not all zero")
		}
	}

	addrs := strings.Split(cmp.Or(s["addr"], DefaultAddr), ",")
	for i := range addrs {
		addrs[i] = strings.TrimSpace(addrs[i])
	}

	loaded := []Option{WithTLS(tls), WithClusterID(cluster), WithOwner(processOwner(s["site"]))}
	return Dial(addrs, append(loaded, opts...)...)
}

// settings holds a value for each of configfile.ClientKeys.
type settings map[string]string

// loadSettings reads the environment, and then the keys of file that it does not override. file may
// be empty.
func loadSettings(file string) (settings, error) {
	s := settings{}
	for _, key := range configfile.ClientKeys {
		s[key] = os.Getenv(configfile.EnvName(key))
	}
	if file == "" {
		return s, nil
	}

	f, err := configfile.Read(file)
	if err != nil {
		return nil, err
	}

	inEnv := func(key string) bool { return os.Getenv(configfile.EnvName(key)) != "" }
	return s, f.Each(func(key, value *yaml.Node) error {
		text, err := f.ClientValue(key.Value, value)
		if !configfile.Overridden(key.Value, inEnv) {
			s[key.Value] = text
		}
		return err
	})
}

// tls loads the credentials, which are a certificate or a token. It returns nil for plaintext.
func (s settings) tls() (*transport.TLS, error) {
	ca := s["ca"]
	cert := s["cert"]
	key := s["key"]
	tokenFile := s["auth-token-file"]
	hasCert := cert != "" || key != ""

	if tokenFile == "" {
		if ca == "" && !hasCert {
			return nil, nil
		}
		return transport.LoadTLS(cert, key, ca)
	}

	if hasCert {
		return nil, errors.New("auth-token-file and cert or key are mutually exclusive; unset one")
	}
	if ca == "" {
		return nil, errors.New("auth-token-file requires ca, so that the token is sent only to members")
	}
	return transport.LoadTokenTLS(tokenFile, ca)
}
