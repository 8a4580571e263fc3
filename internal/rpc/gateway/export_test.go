package gateway

import "net/http"

var (
	Statuses = statuses
	OpenAPI  = openAPI
)

// PublicPaths returns the paths that need no credentials.
func (s *Server) PublicPaths() (paths []string) {
	for path, r := range s.routes {
		if r.public {
			paths = append(paths, path)
		}
	}
	return paths
}

const (
	MaxBody         = maxBody
	MaxHeader       = maxHeader
	ReadTimeout     = readTimeout
	WriteTimeout    = writeTimeout
	ShutdownTimeout = shutdownTimeout
)

// ServeHTTP serves a request without a connection.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) { s.serve(w, r) }
