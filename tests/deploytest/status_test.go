package deploytest

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// readStatus runs a command line that ends in status -o json. It returns an error unless the cluster
// is healthy. The response is never nil.
func readStatus(t *testing.T, args ...string) (*coorddv1.StatusResponse, error) {
	resp := &coorddv1.StatusResponse{}
	out, err := command(t.Context(), nil, args...).Output()
	return resp, errors.Join(err, protojson.Unmarshal(out, resp))
}
