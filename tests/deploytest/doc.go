// Package deploytest tests the files under deploy with the real tools that consume them, and the
// status page in a browser. Run it with make test-deploy, which also installs the tools.
package deploytest
