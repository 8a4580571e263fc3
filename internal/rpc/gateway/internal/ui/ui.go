// Package ui serves the status page. Its files hold no cluster data and need no credentials. The
// page reads everything from the JSON API.
package ui

import (
	"embed"
	"net/http"
)

//go:embed static
var static embed.FS

// policy allows only this origin's files and API. Trusted Types make the browser reject any
// attempt to parse a string as HTML.
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"

// Routes returns the handlers for GET requests, by exact path.
func Routes() map[string]http.Handler {
	return map[string]http.Handler{
		"/":             http.HandlerFunc(redirect),
		"/ui":           http.HandlerFunc(redirect),
		"/ui/":          file("index.html", "text/html"),
		"/ui/app.js":    file("app.js", "text/javascript"),
		"/ui/style.css": file("style.css", "text/css"),
		"/ui/icon.svg":  file("icon.svg", "image/svg+xml"),
	}
}

// redirect avoids http.Redirect, which makes the location absolute and so drops a proxy's prefix.
func redirect(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Location", "ui/")
	w.WriteHeader(http.StatusFound)
}

// file takes the content type, because the system's MIME table may be wrong for scripts.
func file(name, contentType string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", contentType+"; charset=utf-8")
		w.Header().Set("Content-Security-Policy", policy)
		http.ServeFileFS(w, r, static, "static/"+name)
	}
}
