package gateway

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

const (
	typeJSON   = "application/json"
	typeLines  = "application/x-ndjson"
	typeEvents = "text/event-stream"
)

// format uses the .proto field names and includes empty fields, which simplifies scripts.
var format = protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}

// codec translates between messages and JSON, for grpc-gateway.
type codec struct{}

var (
	_ runtime.Delimited         = codec{}
	_ runtime.StreamContentType = codec{}
)

// Marshal encodes a message, or grpc-gateway's envelope for a stream element, on one line.
func (codec) Marshal(v any) ([]byte, error) {
	switch v := v.(type) {
	case proto.Message:
		b, err := marshal(v)
		return append(b, '\n'), err
	case map[string]any: // a stream element
		m, ok := v["result"].(proto.Message)
		if !ok {
			break
		}
		b, err := marshal(m)
		if err != nil {
			return nil, err
		}
		return append(append([]byte(`{"result":`), b...), '}'), nil
	case map[string]proto.Message: // a stream's final error
		if s, ok := v["error"].(*spb.Status); ok {
			return errorBody(toStatus(status.FromProto(s))), nil
		}
	}
	return nil, fmt.Errorf("%T is not a protobuf message", v)
}

// marshal removes the whitespace that protojson inserts at random.
func marshal(m proto.Message) ([]byte, error) {
	b, err := format.Marshal(m)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	err = json.Compact(&out, b)
	return out.Bytes(), err
}

// Unmarshal rejects unknown fields, duplicate fields and trailing data.
func (codec) Unmarshal(b []byte, v any) error {
	m, ok := v.(proto.Message)
	if !ok {
		return fmt.Errorf("%T is not a protobuf message", v)
	}
	if err := protojson.Unmarshal(b, m); err != nil {
		text := strings.TrimPrefix(err.Error(), "proto:") //arch:error-text for wording only
		return errors.New(strings.TrimLeft(text, " \u00a0"))
	}
	return nil
}

func (c codec) NewDecoder(r io.Reader) runtime.Decoder {
	return runtime.DecoderFunc(func(v any) error {
		b, err := io.ReadAll(r)
		if err != nil {
			return err
		}
		return c.Unmarshal(b, v)
	})
}

func (c codec) NewEncoder(w io.Writer) runtime.Encoder {
	return runtime.EncoderFunc(func(v any) error {
		b, err := c.Marshal(v)
		if err != nil {
			return err
		}
		_, err = w.Write(b)
		return err
	})
}

func (codec) ContentType(any) string       { return typeJSON }
func (codec) StreamContentType(any) string { return typeLines }
func (codec) Delimiter() []byte            { return []byte("\n") }

// writeJSON responds with b and a newline. It does not write to b, which requests may share.
func writeJSON(w http.ResponseWriter, status int, b []byte) {
	w.Header().Set("Content-Type", typeJSON)
	w.WriteHeader(status)
	w.Write(append(slices.Clip(bytes.TrimRight(b, "\n")), '\n'))
}
