package sqllocal

import (
	"strings"
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/emulator/localstore"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(Main(m)) }

func TestServersRespond(t *testing.T) {
	for _, tt := range []struct {
		store     *localstore.Store
		dsn       func(testing.TB) string
		hello     string
		firstByte func(byte) bool
	}{
		{postgres, Postgres, startup, func(b byte) bool { return b == 'R' }},
		{mariadb, MariaDB, "", func(b byte) bool { return b > 0 }}, // the length of its greeting
	} {
		t.Run(tt.store.Name, func(t *testing.T) {
			t.Parallel()
			dsn, address := tt.dsn(t), tt.store.Address(t)
			if !strings.Contains(dsn, address) {
				t.Errorf("got %s, want it to contain %s", dsn, address)
			}
			if got, err := firstByte(address, tt.hello); err != nil || !tt.firstByte(got) {
				t.Errorf("got %q, %v", got, err)
			}
		})
	}
}
