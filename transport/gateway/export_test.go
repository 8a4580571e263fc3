package gateway

var (
	Statuses = statuses
	OpenAPI  = openAPI
)

const (
	MaxBody         = maxBody
	MaxHeader       = maxHeader
	ReadTimeout     = readTimeout
	WriteTimeout    = writeTimeout
	ShutdownTimeout = shutdownTimeout
)
