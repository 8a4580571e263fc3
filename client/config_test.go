package client

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
)

func writeConfig(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "coordd.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func TestVariablesOverrideConfig(t *testing.T) {
	file := writeConfig(t, "addr: [a:1, b:2]\nsite: file\nca: ca.pem\ncert: c\nkey: k\n")
	t.Setenv("COORDD_SITE", "env")
	t.Setenv("COORDD_AUTH_TOKEN_FILE", "token")
	want := settings{
		"addr": "a:1,b:2", "site": "env", "ca": filepath.Join(filepath.Dir(file), "ca.pem"), "auth-token-file": "token",
		"cert": "", "key": "", "cluster-id": "",
	}
	if got, err := loadSettings(file); err != nil || !maps.Equal(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

func TestDialConfigRejectsBadSettings(t *testing.T) {
	for text, want := range map[string]string{
		"site: a\nname: n1":           `line 2: unknown key "name"`,
		"addr: nowhere":               "nowhere",
		"cluster-id: 7":               "32 hexadecimal digits",
		"ca: ca.pem":                  "no certificate file",
		"auth-token-file: t":          "requires ca",
		"auth-token-file: t\ncert: c": "mutually exclusive",
	} {
		t.Setenv("COORDD_CONFIG", writeConfig(t, text))
		if _, err := DialConfig(""); !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want ErrInvalid with %q", text, err, want)
		}
	}
}
