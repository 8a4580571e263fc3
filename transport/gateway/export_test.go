package gateway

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
