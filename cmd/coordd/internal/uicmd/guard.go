package uicmd

import (
	"crypto/subtle"
	"net"
	"net/http"
	"strings"
)

// guard admits only requests whose path starts with the secret, and removes it. A cookie would not
// do, because browsers send it to every port of a host, including those of other users.
type guard struct {
	secret string
	next   http.Handler
}

func (g guard) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Referrer-Policy", "no-referrer")

	// A site that points its own name at this machine sends that name. A tunnel may change the port.
	host, _, _ := net.SplitHostPort(r.Host)
	isLocal := host == "127.0.0.1" || host == "localhost"

	given, _, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	hasSecret := subtle.ConstantTimeCompare([]byte(given), []byte(g.secret)) == 1

	if !isLocal || !hasSecret {
		http.Error(w, "Use the link that coordd ui printed.", http.StatusForbidden)
		return
	}

	http.StripPrefix("/"+g.secret, g.next).ServeHTTP(w, r)
}
