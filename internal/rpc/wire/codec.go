package wire

import (
	"fmt"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// Codec is the gRPC codec of all connections. They cannot use the registered one, because an application may have
// replaced it with one that accepts only its own messages.
type Codec struct{}

// Name is empty, which keeps the content type application/grpc.
func (Codec) Name() string { return "" }

// Marshal implements encoding.CodecV2.
func (Codec) Marshal(v any) (mem.BufferSlice, error) {
	message, ok := v.(proto.Message)
	if !ok {
		return nil, fmt.Errorf("cannot marshal %T: not a protobuf message", v)
	}

	buffer := allocate(proto.Size(message))

	// The message fits exactly, and nothing else has the buffer yet, so it is filled in place.
	_, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(buffer.ReadOnlyData()[:0], message)
	if err != nil {
		buffer.Free()
		return nil, err
	}

	return mem.BufferSlice{buffer}, nil
}

// allocate reuses large buffers, so that checkpoints leave little garbage.
func allocate(size int) mem.Buffer {
	if mem.IsBelowBufferPoolingThreshold(size) {
		return make(mem.SliceBuffer, size)
	}

	pool := mem.DefaultBufferPool()

	return mem.NewBuffer(pool.Get(size), pool)
}

// Unmarshal implements encoding.CodecV2.
func (Codec) Unmarshal(parts mem.BufferSlice, v any) error {
	message, ok := v.(proto.Message)
	if !ok {
		return fmt.Errorf("cannot unmarshal %T: not a protobuf message", v)
	}

	encoded := parts.MaterializeToBuffer(mem.DefaultBufferPool())
	defer encoded.Free()

	return proto.Unmarshal(encoded.ReadOnlyData(), message)
}
