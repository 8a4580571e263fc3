package leasecmd

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestFenceCheckOutput(t *testing.T) {
	const token, newer = tokens.Token(1<<32 + 7), tokens.Token(1<<32 + 9)
	for _, tt := range []struct {
		check      leases.CheckResult
		text, json string
	}{
		{
			leases.CheckResult{TokenState: leases.TokenHeld, Newest: token},
			`token 4294967303 of lease "a b" is current`,
			`{"name":"a b","token":"4294967303","token_state":"held","newest":"4294967303"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenHeld, Newest: token, Broken: true},
			`token 4294967303 of lease "a b" is current, but an operator broke the lease and it cannot be renewed`,
			`{"name":"a b","token":"4294967303","token_state":"held","newest":"4294967303","broken":true}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenSuperseded, Newest: newer, Reason: leases.ReasonTransferred},
			`token 4294967303 of lease "a b" is superseded (transferred); the newest known is 4294967305`,
			`{"name":"a b","token":"4294967303","token_state":"superseded","newest":"4294967305","reason":"transferred"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenSuperseded, Newest: newer},
			`token 4294967303 of lease "a b" is superseded; the newest known is 4294967305`,
			`{"name":"a b","token":"4294967303","token_state":"superseded","newest":"4294967305"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token, Reason: leases.ReasonExpired},
			`token 4294967303 of lease "a b" has ended (expired)`,
			`{"name":"a b","token":"4294967303","token_state":"ended","newest":"4294967303","reason":"expired"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenEnded},
			`token 4294967303 of lease "a b" is not held: it has ended or was never issued`,
			`{"name":"a b","token":"4294967303","token_state":"ended"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: 5},
			`token 4294967303 of lease "a b" is not held: it has ended or was never issued; the newest known is 5`,
			`{"name":"a b","token":"4294967303","token_state":"ended","newest":"5"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenNeverIssued},
			`token 4294967303 of lease "a b" was never issued by this cluster`,
			`{"name":"a b","token":"4294967303","token_state":"never"}`,
		},
	} {
		tt.check.Name, tt.check.Token = "a b", token
		var text, indented, compact bytes.Buffer
		view := viewCheck(tt.check)
		view.WriteText(&text)
		if got := strings.TrimSuffix(text.String(), "\n"); got != tt.text {
			t.Errorf("%+v: got the text\n%s, want\n%s", tt.check, got, tt.text)
		}
		if err := json.NewEncoder(&indented).Encode(view); err != nil {
			t.Fatal(err)
		}
		if err := json.Compact(&compact, indented.Bytes()); err != nil || compact.String() != tt.json {
			t.Errorf("%+v: got the JSON\n%s (%v), want\n%s", tt.check, &compact, err, tt.json)
		}
	}
}
