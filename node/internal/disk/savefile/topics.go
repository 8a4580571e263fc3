package savefile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/node/internal/disk/boltfile"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// A topic's header has the key ownerKey, name. Its value is the version, the first retained index
// and the floor. A message's key adds its big-endian index. Its value is the version, the Unix
// milliseconds from which its age counts, and the message. Only the wall clock spans restarts.

func headerKey(topic string) []byte { return binenc.AppendBytes(bytes.Clone(ownerKey), topic) }

func messageKey(topic string, index uint64) []byte {
	return binary.BigEndian.AppendUint64(headerKey(topic), index)
}

func writeEntry(tx *boltfile.Tx, e topicsync.Entry, now time.Time) error {
	end := messageKey(e.Topic, e.Index)
	if e.Message != nil {
		value := binary.AppendUvarint([]byte{version}, uint64(max(now.Add(-e.Age).UnixMilli(), 0)))
		return tx.Put(end, topicsync.AppendMessage(value, e.Message))
	}

	header := headerKey(e.Topic)
	for key, _ := tx.Seek(header); key != nil && bytes.Compare(key, end) < 0; key, _ = after(tx, key) {
		if err := tx.Delete(key); err != nil {
			return err
		}
	}
	if e.Floor.IsEmpty() {
		return nil
	}
	return tx.Put(header, e.Floor.AppendBinary(binary.AppendUvarint([]byte{version}, e.Index)))
}

// decodeEntry parses a topic's record. The result does not alias the input.
func decodeEntry(key, value []byte, now time.Time) (e topicsync.Entry, err error) {
	if err := checkVersion(key, value); err != nil {
		return e, err
	}

	k := binenc.NewReader(key[len(ownerKey):], topicsync.ErrMalformed)
	v := binenc.NewReader(value[1:], topicsync.ErrMalformed)
	e.Topic = k.String("topic", topics.MaxTopic)
	if k.Len() == 8 {
		e.Index = binary.BigEndian.Uint64(k.Fixed("index", 8))
		e.Age = max(now.Sub(time.UnixMilli(int64(v.Uvarint("time", vclock.MaxCounter)))), 0)
		e.Message, err = topicsync.ParseMessage(e.Topic, v.Rest())
	} else {
		e.Index = v.Uvarint("index", vclock.MaxCounter)
		e.Floor = binenc.Read(&v, func(b []byte) (vclock.Context, []byte, error) {
			return vclock.ReadContext(b, math.MaxInt)
		})
		err = v.Finish()
	}
	if err = errors.Join(k.Finish(), v.Err(), err); err != nil {
		return e, fmt.Errorf("record %.200q: %w", key, err)
	}
	return e, nil
}
