package flagset

import (
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/transport"
)

// TLS holds the flags for mutual TLS.
type TLS struct{ Cert, Key, CA string }

// Register adds --cert, --key and --ca.
func (f *TLS) Register(fs *pflag.FlagSet) {
	fs.StringVar(&f.Cert, "cert", "", "PEM `file` with the certificate for mutual TLS")
	fs.StringVar(&f.Key, "key", "", "PEM `file` with the certificate's private key")
	fs.StringVar(&f.CA, "ca", "", "PEM `file` with the trusted certificate authority")
}

// Load reads the files. It returns nil, for plaintext, if none of the flags is set.
func (f *TLS) Load(style Style) (*transport.TLS, error) {
	if *f == (TLS{}) {
		return nil, nil
	}
	if f.Cert == "" || f.Key == "" || f.CA == "" {
		return nil, style.Errorf("--cert, --key and --ca must be used together; omit all three for plaintext")
	}
	tls, err := transport.LoadTLS(f.Cert, f.Key, f.CA)
	if err != nil {
		return nil, style.Errorf("%v", err)
	}
	return tls, nil
}
